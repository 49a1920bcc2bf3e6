//! Lets very many leases expire together, as when a site with many holders fails, while other
//! clients send puts and gets at a constant rate. It measures the latency increase of those
//! requests, the delay of the last lease, and the number of log entries for the removal.
//!
//! Granting takes long, so all leases are renewed in one burst afterwards, and their time counts
//! from there. The constant load is measured from the burst until the first lease is due
//! (*before*), and from then until the last one is gone (*during*). Between the two phases no
//! request is in flight, so the log's growth minus the puts is caused by the cluster itself.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest};
use tokio::task::JoinSet;

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Method, decode};
use crate::outcome::{Metric, Outcome};
use crate::paths::{LEASE_KEEP_ALIVE, PUT, RANGE};
use crate::run::{Caller, Limit, Measured, Ticket};
use crate::session::Session;
use crate::status;
use crate::workload::expiry::{ExpiryStats, Granted, grant_with_keys, record_deletions};
use crate::workload::watch::Stream;

/// Default rate of the other clients' requests per second, without `--rate`.
const RATE_DEFAULT: f64 = 2000.0;
/// Maximum number of renewals in flight per stream in the burst.
const WINDOW: usize = 256;
/// Minimum time for measuring the constant load before the first lease is due.
const MIN_BASELINE: Duration = Duration::from_secs(2);
/// Time before the first lease is due at which the *before* phase ends and the log's end is read.
const BASELINE_MARGIN: Duration = Duration::from_millis(200);
/// Prefix of the other clients' keys, which separates them from the leases' keys.
const BACKGROUND_PREFIX: &str = "~others/";

/// The names of a phase in the progress bar, and of its requests in the report.
struct PhaseLabels {
    progress: &'static str,
    put: &'static str,
    get: &'static str,
}

const BASELINE: PhaseLabels = PhaseLabels { progress: "before", put: "put before", get: "get before" };
const EXPIRING: PhaseLabels = PhaseLabels { progress: "during", put: "put", get: "get" };

/// The results of one phase.
struct Phase {
    load: Measured,
    /// Number of log entries other than the background puts, which the cluster wrote by itself.
    extra_entries: f64,
}

impl Phase {
    /// Creates the results of a phase in which the log grew from `start_index` to `end_index`.
    fn new(labels: &PhaseLabels, load: Measured, start_index: u64, end_index: u64) -> Self {
        let puts = load.counts.count(labels.put);
        Self { load, extra_entries: end_index as f64 - start_index as f64 - puts as f64 }
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MassExpiry {
    /// Number of leases, each with a key
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) leases: u64,

    /// Lease TTL in seconds; must exceed the time to grant all leases
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(i64).range(5..=3600))]
    pub(crate) ttl: i64,

    /// Seconds to wait after the last lease is due before reporting leases as never expired
    #[arg(long = "patience", value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout_s: u64,
}

impl MassExpiry {
    /// Measures the background load before and while the leases expire.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let keys = session.keys.resized(self.leases).map_err(Failure::setup)?;
        let key_bytes = session.keys.key(0).len();
        let background_keys =
            Keys::new(BACKGROUND_PREFIX, key_bytes, session.keys.count).map_err(Failure::setup)?;

        // Watch before granting, so that no deletion is missed.
        let stream = Stream::open(&connections[0], std::iter::once(keys.all())).await?;
        let deletions = Arc::new(Mutex::new(vec![None; self.leases as usize]));
        let mut recorder = JoinSet::new();
        recorder.spawn(record_deletions(stream, keys.clone(), deletions.clone()));

        // Granting takes long. Renewing all leases in one burst aligns their expiry times.
        let granted = grant_with_keys(session, &connections, &keys, self.ttl).await?;
        let renewed = renew_all(&connections, &granted).await?;
        let expiry = |granted: &Granted| granted.sent + granted.ttl;
        let first_expiry = renewed.iter().map(expiry).min().unwrap_or_else(Instant::now);
        let last_expiry = renewed.iter().map(expiry).max().unwrap_or_else(Instant::now);

        // First phase: the baseline, until shortly before the first lease is due.
        let start_index = status::log_end(&session.endpoints).await?.index;
        let baseline_end = first_expiry - BASELINE_MARGIN;
        let baseline_time = baseline_end.saturating_duration_since(Instant::now());
        if baseline_time < MIN_BASELINE {
            return Err(Failure::setup(
                "the leases expire too soon to measure a baseline; use a longer --ttl",
            ));
        }
        let load = BackgroundLoad { session, connections: &connections, keys: &background_keys };
        let measured = load.drive(&BASELINE, baseline_time, std::future::pending::<()>()).await?;
        let middle_index = status::log_end(&session.endpoints).await?.index;
        let baseline = Phase::new(&BASELINE, measured, start_index, middle_index);

        // Second phase: until all keys are deleted.
        let timeout =
            last_expiry.saturating_duration_since(Instant::now()) + Duration::from_secs(self.timeout_s);
        let all_deleted = async { recorder.join_next().await };
        let measured = load.drive(&EXPIRING, timeout, all_deleted).await?;
        let end_index = status::log_end(&session.endpoints).await?.index;
        let expiring = Phase::new(&EXPIRING, measured, middle_index, end_index);

        let deletions = deletions.lock().expect("the mutex is not poisoned").clone();
        let stats = ExpiryStats::of(&renewed, &deletions);
        let last_deletion = deletions.iter().flatten().max();
        let expiry_time = last_deletion.map(|last| last.saturating_duration_since(first_expiry));
        Ok(self.outcome(session, baseline, expiring, stats, expiry_time.unwrap_or_default()))
    }

    /// Combines both phases into one outcome, whose overall latency is that of the second phase.
    /// `expiry_time` lasts from the first lease's due time to the last deletion.
    fn outcome(
        &self,
        session: &Session,
        baseline: Phase,
        expiring: Phase,
        stats: ExpiryStats,
        expiry_time: Duration,
    ) -> Outcome {
        let mut outcome = Outcome::from_requests(session, "mass-expiry", expiring.load);
        // The load has a fixed rate, so only its latency is meaningful.
        outcome.has_throughput = false;

        // The histograms count microseconds.
        let p99_before_ms = baseline.load.counts.all().value_at_quantile(0.99) as f64 / 1000.0;
        let p99_during_ms = outcome.latency.value_at_quantile(0.99) as f64 / 1000.0;
        let max_delay_ms = stats.lateness.all().max() as f64 / 1000.0;
        outcome.extra_metrics = vec![
            Metric::neutral("leases", "", self.leases as f64),
            Metric::lower("p99 before", "ms", p99_before_ms),
            Metric::lower("p99 during", "ms", p99_during_ms),
            Metric::lower("first due to last gone", "ms", expiry_time.as_secs_f64() * 1000.0),
            Metric::lower("last late", "ms", max_delay_ms),
            Metric::lower("log entries to remove them", "", expiring.extra_entries),
            Metric::lower("log entries to count them", "", baseline.extra_entries),
        ];

        outcome.errors.merge(baseline.load.counts.errors.clone());
        outcome.kinds.extend(baseline.load.counts.kinds);
        stats.add_violations(session, self.timeout_s, &mut outcome);
        outcome
    }
}

/// Renews every lease once, in parallel over all connections. Returns the leases in their original
/// order, with the send and receive times of the renewals.
async fn renew_all(connections: &[Connection], granted: &[Granted]) -> Result<Vec<Granted>, Failure> {
    let mut streams = JoinSet::new();
    for (offset, connection) in connections.iter().enumerate() {
        let assigned: Vec<_> =
            granted.iter().copied().enumerate().skip(offset).step_by(connections.len()).collect();
        streams.spawn(renew(connection.method(LEASE_KEEP_ALIVE), assigned));
    }

    let mut renewed = granted.to_vec();
    while let Some(joined) = streams.join_next().await {
        let leases = joined.map_err(|error| Failure::setup(error.to_string()))??;
        for (position, lease) in leases {
            renewed[position] = lease;
        }
    }
    Ok(renewed)
}

/// Renews each lease once on a single stream, with up to [`WINDOW`] renewals in flight. Each lease
/// is paired with its position in the caller's list.
async fn renew(
    mut method: Method,
    assigned: Vec<(usize, Granted)>,
) -> Result<Vec<(usize, Granted)>, Failure> {
    if assigned.is_empty() {
        return Ok(assigned);
    }

    let (mut outgoing, mut incoming) = method.open().await?;
    let mut in_flight = HashMap::new();
    let mut renewed = Vec::with_capacity(assigned.len());
    let mut waiting = assigned.iter();

    while renewed.len() < assigned.len() {
        while in_flight.len() < WINDOW {
            let Some((position, lease)) = waiting.next() else { break };
            outgoing.send(&LeaseKeepAliveRequest { id: lease.id })?;
            in_flight.insert(lease.id, (*position, Instant::now()));
        }

        let ended = || Failure::disconnected("the server ended the keepalive stream");
        let response: LeaseKeepAliveResponse = decode(incoming.next().await?.ok_or_else(ended)?)?;
        let Some((position, sent)) = in_flight.remove(&response.id) else {
            return Err(Failure::wrong_response(format!(
                "unexpected keepalive response for lease {:x}",
                response.id
            )));
        };
        if response.ttl <= 0 {
            return Err(Failure::setup("a lease expired before all were granted; use a longer --ttl"));
        }

        let received = Instant::now();
        let ttl = Duration::from_secs(response.ttl.unsigned_abs());
        renewed.push((position, Granted { id: response.id, sent, received, ttl }));
    }
    Ok(renewed)
}

/// The puts and gets of other clients.
struct BackgroundLoad<'a> {
    session: &'a Session,
    connections: &'a [Connection],
    keys: &'a Keys,
}

impl BackgroundLoad<'_> {
    /// Generates the load for `duration`, or until `done` completes.
    async fn drive<T>(
        &self,
        labels: &PhaseLabels,
        duration: Duration,
        done: impl Future<Output = T>,
    ) -> Result<Measured, Failure> {
        let rate = self.session.load.limit.rate.or(Some(RATE_DEFAULT));
        let limit = Limit { total: None, duration, warmup: Duration::ZERO, rate };
        let values = self.session.values();

        let run = self.session.begin(labels.progress, limit);
        let tasks = run.spawn(self.session.callers(self.connections, |connection, index| BackgroundCaller {
            put: connection.method(PUT),
            range: connection.method(RANGE),
            keys: self.keys.clone(),
            values: values.clone(),
            rng: self.session.rng(index),
            put_kind: labels.put,
            get_kind: labels.get,
        }));

        let finishing = run.finish(tasks, async {});
        tokio::pin!(finishing);
        tokio::select! {
            measured = &mut finishing => measured,
            _ = done => {
                run.end();
                finishing.await
            }
        }
    }
}

/// A caller that alternates between puts and gets.
struct BackgroundCaller {
    put: Method,
    range: Method,
    keys: Keys,
    values: Values,
    rng: SmallRng,
    put_kind: &'static str,
    get_kind: &'static str,
}

impl Caller for BackgroundCaller {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        let key = self.keys.random(&mut self.rng);
        if ticket.number.is_multiple_of(2) {
            let value = self.values.random(&mut self.rng);
            self.put.call(&PutRequest { key, value, ..Default::default() }).await?;
            Ok(self.put_kind)
        } else {
            self.range.call(&RangeRequest { key, ..Default::default() }).await?;
            Ok(self.get_kind)
        }
    }
}
