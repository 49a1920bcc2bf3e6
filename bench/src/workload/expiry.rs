//! Lets leases expire. No lease may expire early, and the last one should not expire much too late.
//! Each lease has a key, and a watcher records when the keys are deleted.
//!
//! A lease's time starts between the moment its grant was sent and the moment it was confirmed.
//! *Early* is measured from the first and *late* from the second, so neither is ever overstated.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;
use tenure_proto::etcdserverpb::PutRequest;
use tenure_proto::mvccpb::event::EventType;
use tokio::time::sleep_until;

use crate::data::Keys;
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::outcome::{Metric, Outcome};
use crate::paths::{LEASE_GRANT, PUT};
use crate::run::Measured;
use crate::session::Session;
use crate::tally::Counts;
use crate::usage::{Meter, Usage};
use crate::workload::lease;
use crate::workload::watch::Stream;

#[derive(Args, Clone, Debug)]
pub(crate) struct Expiry {
    /// Number of leases, each with a key
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) leases: u64,

    /// Lease TTL in seconds; must exceed the time to grant all leases
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(i64).range(1..=3600))]
    pub(crate) ttl: i64,

    /// Seconds to wait after the last lease is due before reporting leases as never expired
    #[arg(long = "patience", value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout_s: u64,
}

/// A lease, and the interval in which it was granted or last renewed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Granted {
    pub(super) id: i64,
    pub(super) sent: Instant,
    pub(super) received: Instant,
    pub(super) ttl: Duration,
}

/// Time at which each key was seen deleted, by key number.
pub(super) type Deletions = Vec<Option<Instant>>;

impl Expiry {
    /// Grants the leases, waits until their keys are deleted, and reports early and late expiries.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        let keys = session.keys.resized(self.leases).map_err(Failure::setup)?;
        // Watch before granting, so that no deletion is missed.
        let stream = Stream::open(&connections[0], std::iter::once(keys.all())).await?;
        let deletions = Arc::new(Mutex::new(vec![None; self.leases as usize]));
        let recorder = tokio::spawn(record_deletions(stream, keys.clone(), deletions.clone()));

        let meter = Meter::begin(Instant::now(), &session.server_pids)?;
        let grants = grant_with_keys(session, &connections, &keys, self.ttl).await?;

        let last_expiry =
            grants.iter().map(|granted| granted.received + granted.ttl).max().unwrap_or_else(Instant::now);
        let deadline = last_expiry + Duration::from_secs(self.timeout_s);
        let bar =
            session.progress.start("expiring", None, deadline.saturating_duration_since(Instant::now()));

        let abort = recorder.abort_handle();
        tokio::select! {
            result = recorder => result.map_err(|error| Failure::setup(error.to_string()))??,
            () = sleep_until(deadline.into()) => {}
            () = session.stop.wait() => {}
        }
        abort.abort();
        drop(bar);

        let deletions = deletions.lock().expect("the mutex is not poisoned").clone();
        Ok(self.outcome(session, ExpiryStats::of(&grants, &deletions), meter.end()?))
    }

    fn outcome(&self, session: &Session, stats: ExpiryStats, usage: Usage) -> Outcome {
        let early = stats.early;
        let unexpired = stats.unexpired;
        let counts = stats.lateness.clone();

        let mut outcome = Outcome::from_requests(session, "expiry", Measured { counts, usage });
        outcome.unit = "leases";
        outcome.has_throughput = false;
        outcome.extra_metrics = vec![
            Metric::lower("last late", "ms", outcome.latency.max() as f64 / 1000.0),
            Metric::lower("early", "leases", early as f64),
            Metric::lower("never", "leases", unexpired as f64),
        ];
        stats.add_violations(session, self.timeout_s, &mut outcome);
        outcome
    }
}

/// Grants a lease for each key, and puts the key with it.
pub(super) async fn grant_with_keys(
    session: &Session,
    connections: &[Connection],
    keys: &Keys,
    ttl: i64,
) -> Result<Vec<Granted>, Failure> {
    let values = session.values();
    let grant_with_key = async |connection: &Connection, number| {
        let sent = Instant::now();
        let granted = lease::grant(&mut connection.method(LEASE_GRANT), ttl).await?;
        let received = Instant::now();

        let value = values.random(&mut session.rng(number as usize));
        let put = PutRequest { key: keys.key(number), value, lease: granted.id, ..Default::default() };
        connection.method(PUT).call(&put).await?;
        Ok(Granted { id: granted.id, sent, received, ttl: Duration::from_secs(granted.ttl.unsigned_abs()) })
    };
    session.prepare("granting", keys.count, connections, grant_with_key).await
}

/// Records the time at which the watch reports each key's deletion, until all keys are deleted.
pub(super) async fn record_deletions(
    mut stream: Stream,
    keys: Keys,
    deletions: Arc<Mutex<Deletions>>,
) -> Result<(), Failure> {
    let mut missing = keys.count;
    while missing > 0 {
        let response = stream.next().await?;
        let now = Instant::now();

        let mut deletions = deletions.lock().expect("the mutex is not poisoned");
        let deleted = response.events.iter().filter(|event| event.r#type() == EventType::Delete);
        for number in deleted.filter_map(|event| keys.number_of(&event.kv.as_ref()?.key)) {
            let is_first_deletion = deletions[number as usize].replace(now).is_none();
            if is_first_deletion {
                missing -= 1;
            }
        }
    }
    Ok(())
}

/// The result of comparing deletions with grants.
pub(super) struct ExpiryStats {
    pub(super) lateness: Counts,
    pub(super) early: u64,
    pub(super) unexpired: u64,
}

impl ExpiryStats {
    /// Compares each lease's deletion time with its TTL. Both slices are indexed by key number.
    pub(super) fn of(grants: &[Granted], deletions: &[Option<Instant>]) -> Self {
        let mut stats = Self { lateness: Counts::default(), early: 0, unexpired: 0 };
        for (granted, deleted) in grants.iter().zip(deletions) {
            let Some(deleted) = deleted else {
                stats.unexpired += 1;
                continue;
            };

            // The TTL started between `sent` and `received`. Use the bound that favours the server.
            let earliest_expiry = granted.sent + granted.ttl;
            let latest_expiry = granted.received + granted.ttl;
            if *deleted < earliest_expiry {
                stats.early += 1;
            }
            stats.lateness.record("late", deleted.saturating_duration_since(latest_expiry));
        }
        stats
    }

    /// Adds a violation to `outcome` if any leases expired early or never expired.
    pub(super) fn add_violations(&self, session: &Session, timeout_s: u64, outcome: &mut Outcome) {
        let early = self.early;
        let unexpired = self.unexpired;
        if early > 0 {
            outcome.violations.push(format!("{early} leases expired before their time"));
        }
        // After an interrupted run, leases may simply not have been due yet.
        if unexpired > 0 && !session.stop.is_set() {
            outcome
                .violations
                .push(format!("{unexpired} leases still existed {timeout_s} s after their TTL had elapsed"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_expiry_is_measured_from_request_and_lateness_from_response() {
        let sent = Instant::now();
        let at = |ms| sent + Duration::from_millis(ms);
        let granted = Granted { id: 1, sent, received: at(100), ttl: Duration::from_secs(1) };
        let deletions = [Some(at(999)), Some(at(1000)), Some(at(1050)), Some(at(1600)), None];

        let stats = ExpiryStats::of(&[granted; 5], &deletions);
        assert_eq!((stats.early, stats.unexpired, stats.lateness.all().len()), (1, 1, 4));
        assert!((499_000..=501_000).contains(&stats.lateness.all().max()));
        assert_eq!(stats.lateness.all().value_at_quantile(0.5), 1);
    }
}
