//! Measures how long a server with much data is unavailable during a restart. It loads the data,
//! stops the servers, starts them on the same data, and waits for the first linearizable read.
//!
//! By default the servers are killed, as in a crash. All acknowledged writes must still exist
//! afterwards.

use std::time::Duration;

use clap::ValueEnum;
use rustix::process::Signal;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::grpc::{Connection, decode};
use crate::outcome::{MIB, Metric, Outcome};
use crate::paths::RANGE;
use crate::process::Sample;
use crate::session::Session;
use crate::workload::load::Load;

/// Interval between two attempts to read. It is short because it limits the precision of the
/// result.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Ways to end the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StopSignal {
    /// SIGKILL, to simulate a crash
    Kill,
    /// SIGTERM, for a graceful shutdown
    Term,
}

/// Loads the data, restarts the servers, and checks that no key was lost. Returns the results of
/// the load phase, with the restart's duration and resource usage as extra metrics.
pub(crate) async fn measure(
    cluster: &mut Cluster,
    session: &Session,
    load: &Load,
    stop_signal: StopSignal,
) -> Result<Outcome, Failure> {
    let mut outcome = load.run(session).await?;
    let loaded = Sample::of(&cluster.process_ids())?;
    let signal = if stop_signal == StopSignal::Kill { Signal::KILL } else { Signal::TERM };

    // The downtime lasts from the start of the processes to the first successful read.
    let started = cluster.restart(signal).await?;
    let endpoint = session.endpoints[0].clone();
    let last_key = session.keys.key(outcome.operations.saturating_sub(1));
    let read = RangeRequest { key: last_key, ..Default::default() };

    let connection = cluster
        .retry(POLL_INTERVAL, async || {
            let connection = Connection::open(&endpoint).await?;
            connection.method(RANGE).call(&read).await.map(|_| connection)
        })
        .await?;
    let downtime = started.elapsed();
    let restarted = Sample::of(&cluster.process_ids())?;

    // Every acknowledged write must have survived the restart.
    let (key, range_end) = session.keys.all();
    let count_request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let response = connection.method(RANGE).call(&count_request).await?;
    let key_count = decode::<RangeResponse>(response)?.count.unsigned_abs();
    if key_count < outcome.operations {
        outcome.violations.push(format!(
            "{} of {} keys were lost in the restart",
            outcome.operations - key_count,
            outcome.operations
        ));
    }

    outcome.workload = "restart".to_owned();
    outcome.extra_metrics = vec![
        Metric::lower("restart", "ms", downtime.as_secs_f64() * 1000.0),
        Metric::lower("RSS loaded", "MiB", loaded.rss_bytes as f64 / MIB),
        Metric::lower("RSS restarted", "MiB", restarted.rss_bytes as f64 / MIB),
        Metric::lower("CPU to restart", "ms", restarted.cpu.as_secs_f64() * 1000.0),
    ];
    Ok(outcome)
}
