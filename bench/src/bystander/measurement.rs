//! Runs one job on one server, and observes a bystander and the server's memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use tenure_proto::etcdserverpb::PutRequest;
use tokio::time::{sleep, timeout};

use super::job::Job;
use crate::cluster::Cluster;
use crate::data::Keys;
use crate::duration::duration;
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint};
use crate::outcome::{MIB, Metric};
use crate::paths::{LEASE_GRANT, PUT};
use crate::probe::{self, Probes};
use crate::process::anonymous_bytes;
use crate::workload::lease;

const KEY_BYTES: usize = 13;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between the bystander's renewals, and between its puts.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit for loading the data, and for the job.
const TIME_LIMIT: Duration = Duration::from_mins(10);

#[derive(Args)]
pub(super) struct Settings {
    /// Number of 1 KiB keys that the jobs work on
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(10..=100_000_000))]
    keys: u64,

    /// TTL of the bystander's lease in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(i64).range(1..=3600))]
    ttl: i64,

    /// Pause after loading, and time for which the measurement continues after the job
    #[arg(long, default_value = "2s", value_parser = duration)]
    settle: Duration,
}

pub(super) struct Measurement {
    pub(super) metrics: Vec<Metric>,
    pub(super) is_lease_lost: bool,
}

/// Loads the job's data into a cluster of one member, and runs the job next to the bystander.
pub(super) async fn measure(
    job: Job,
    cluster: &Cluster,
    settings: &Settings,
) -> Result<Measurement, Failure> {
    let server = &cluster.endpoints()[0];
    let pid = cluster.process_ids()[0];
    let keys = Keys::new("big/", KEY_BYTES, settings.keys).map_err(Failure::setup)?;
    observe_memory(pid, job.prepare(server, &keys)).await?;
    sleep(settings.settle).await;

    let initial_bytes = anonymous_bytes(pid)?;
    let is_lease_lost = Arc::new(AtomicBool::new(false));
    let bystander = start_bystander(server, settings.ttl, is_lease_lost.clone()).await?;
    let timed_job = async {
        let started = Instant::now();
        job.run(server, &keys).await?;
        let elapsed = started.elapsed();

        // Servers may do a part of the work after they have responded.
        sleep(settings.settle).await;
        // A last renewal detects an expired lease.
        bystander.wait_until_serving(None, TIME_LIMIT).await?;
        Ok(elapsed)
    };
    let (elapsed, peak_bytes) = observe_memory(pid, timed_job).await?;

    let is_lease_lost = is_lease_lost.load(Ordering::Relaxed);
    let longest_ms = |kind| bystander.stats().longest_wait(kind, Instant::now()).as_secs_f64() * 1e3;
    let metrics = vec![
        Metric::lower("job time", "ms", elapsed.as_secs_f64() * 1e3),
        Metric::lower("longest renewal", "ms", longest_ms("renewal")),
        Metric::lower("longest put", "ms", longest_ms("put")),
        Metric::lower("lease lost", "", f64::from(is_lease_lost)),
        Metric::lower("added memory", "MiB", peak_bytes.saturating_sub(initial_bytes) as f64 / MIB),
        Metric::lower("peak memory", "MiB", peak_bytes as f64 / MIB),
    ];
    Ok(Measurement { metrics, is_lease_lost })
}

/// Starts a client that renews a lease and writes a key.
async fn start_bystander(server: &Endpoint, ttl: i64, is_lost: Arc<AtomicBool>) -> Result<Probes, Failure> {
    let lease = lease::grant(&mut Connection::open(server).await?.method(LEASE_GRANT), ttl).await?.id;
    let probes = Probes::new(vec![server.clone()], PROBE_INTERVAL)?;
    probes.start("renewal", 0, move |connection| {
        let is_lost = is_lost.clone();
        async move { Ok(is_lost.fetch_or(!probe::renew(&connection, lease).await?, Ordering::Relaxed)) }
    });
    probes.start("put", 0, |connection: Connection| async move {
        let put = PutRequest { key: "bystander".into(), value: "x".into(), ..Default::default() };
        connection.method(PUT).call(&put).await
    });

    // The time to connect does not count.
    probes.wait_until_serving(None, TIME_LIMIT).await?;
    probes.stats().reset(Instant::now());
    Ok(probes)
}

/// Runs `work`, and also returns the peak of the server's anonymous memory meanwhile. Fails if the
/// server exits or [`TIME_LIMIT`] passes.
async fn observe_memory<T>(
    pid: u32,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, u64), Failure> {
    let started = Instant::now();
    let mut work = std::pin::pin!(work);
    let mut peak_bytes = 0;

    while started.elapsed() < TIME_LIMIT {
        peak_bytes = peak_bytes.max(anonymous_bytes(pid)?);
        if let Ok(result) = timeout(SAMPLE_INTERVAL, &mut work).await {
            return Ok((result?, peak_bytes));
        }
    }
    Err(Failure::timed_out(format!("not finished after {TIME_LIMIT:?}")))
}
