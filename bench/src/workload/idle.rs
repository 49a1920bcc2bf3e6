//! Holds leases or watchers open without any traffic, and measures the server's memory for each and
//! the CPU time for all.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use tenure_proto::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::duration::duration;
use crate::failure::Failure;
use crate::grpc::{Connection, decode};
use crate::outcome::{MIB, Metric, Outcome};
use crate::paths::LEASE_TIME_TO_LIVE;
use crate::process::Sample;
use crate::run::Measured;
use crate::session::Session;
use crate::tally::Counts;
use crate::usage::{Meter, Usage};
use crate::workload::lease;
use crate::workload::watch::Stream;

/// TTL in seconds. It is longer than any run, so that no lease needs a renewal.
const TTL_S: i64 = 7 * 24 * 3600;

#[derive(Args, Clone, Debug)]
pub(crate) struct Idle {
    /// Objects to hold open
    #[arg(long = "what", value_name = "KIND", value_enum, default_value_t = ObjectKind::Leases)]
    pub(crate) kind: ObjectKind,

    /// Number of objects
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) count: u32,

    /// Number of watch streams [default: one per connection]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) streams: Option<u32>,

    /// Time to hold the objects before measuring memory
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub(crate) hold: Duration,
}

/// Objects that an idle client may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ObjectKind {
    Leases,
    Watchers,
}

impl Idle {
    /// Holds the leases or watchers, and reports the memory and CPU time that they cost the server.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let before = Sample::of(&session.server_pids)?;
        let usage = match self.kind {
            ObjectKind::Leases => self.hold_leases(session, &connections).await?,
            ObjectKind::Watchers => self.hold_watchers(session, &connections).await?,
        };

        let name = if self.kind == ObjectKind::Leases { "idle-leases" } else { "idle-watchers" };
        let mut outcome =
            Outcome::from_requests(session, name, Measured { counts: Counts::default(), usage });
        outcome.operations = u64::from(self.count);
        outcome.unit = "held";
        outcome.has_throughput = false;

        if let Some(server) = usage.server {
            let growth = server.rss_bytes as f64 - before.rss_bytes as f64;
            let cores = server.cpu.as_secs_f64() / usage.elapsed.as_secs_f64();
            outcome.extra_metrics = vec![
                Metric::lower("RSS before", "MiB", before.rss_bytes as f64 / MIB),
                Metric::lower("RSS held", "MiB", server.rss_bytes as f64 / MIB),
                Metric::lower("RSS for each", "bytes", growth / f64::from(self.count)),
                Metric::lower("CPU held", "% of a core", cores * 100.0),
            ];
        }
        Ok(outcome)
    }

    /// Grants the leases, measures the server while they are idle, and revokes them.
    async fn hold_leases(&self, session: &Session, connections: &[Connection]) -> Result<Usage, Failure> {
        let ids = lease::grant_many(session, connections, self.count as usize, TTL_S).await?;
        let usage = self.hold(session, JoinSet::new()).await?;

        // The measurement is valid only if the leases still exist. Check the first and the last.
        let mut time_to_live = connections[0].method(LEASE_TIME_TO_LIVE);
        for id in [ids.first(), ids.last()].into_iter().flatten() {
            let request = LeaseTimeToLiveRequest { id: *id, keys: false };
            let response: LeaseTimeToLiveResponse = decode(time_to_live.call(&request).await?)?;
            if response.ttl <= 0 {
                return Err(Failure::wrong_response(format!("lease {id:x} expired early")));
            }
        }

        lease::revoke_many(session, connections, ids).await?;
        Ok(usage)
    }

    /// Creates the watchers, spread over the streams, and measures the server while they are idle.
    async fn hold_watchers(&self, session: &Session, connections: &[Connection]) -> Result<Usage, Failure> {
        let watcher_count = self.count as usize;
        let streams = self.streams.map_or(connections.len(), |streams| streams as usize).min(watcher_count);

        let mut tasks = JoinSet::new();
        for index in 0..streams {
            let keys = (index..watcher_count)
                .step_by(streams)
                .map(|number| (session.keys.key(number as u64), Bytes::new()));
            let mut stream = Stream::open(&connections[index % connections.len()], keys).await?;

            // No events are expected. The stream is read only to notice a failure.
            tasks.spawn(async move {
                loop {
                    if let Err(failure) = stream.next().await {
                        return failure;
                    }
                }
            });
        }

        self.hold(session, tasks).await
    }

    /// Measures resource usage for the duration of `--hold`. Fails if any of the watch `streams`
    /// ends.
    async fn hold(&self, session: &Session, mut streams: JoinSet<Failure>) -> Result<Usage, Failure> {
        let bar = session.progress.start("holding", None, self.hold);
        let meter = Meter::begin(Instant::now(), &session.server_pids)?;

        tokio::select! {
            () = sleep(self.hold) => {}
            () = session.stop.wait() => {}
            Some(ended) = streams.join_next() => return Err(ended.unwrap_or_else(|error| Failure::setup(error.to_string()))),
        }
        drop(bar);
        meter.end()
    }
}
