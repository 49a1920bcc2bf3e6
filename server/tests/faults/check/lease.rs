//! Checks leases against the final history. No lease ends before the time its holder was promised,
//! counted on the holder's clock from the start of the request. All its keys are removed in one
//! revision, and a removed lease is never reported as alive.
//!
//! Expiry delay is measured but not asserted, because a cluster without a leader removes
//! nothing.

use std::collections::BTreeMap;
use std::fmt;

use super::watch::deleted;
use super::{Finding, Guarantee};
use crate::final_history::FinalHistory;
use crate::history::{Action, Observation, Operation, Outcome, Recording, Response, SECOND, Timestamp};

/// Statistics of expired leases.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseReport {
    /// Number of leases that expired and were seen to be gone.
    pub expired: usize,
    /// Longest time in milliseconds between the promised end of a lease and the first observation
    /// of its removal.
    pub max_delay_ms: u64,
    /// Shortest such time in milliseconds.
    pub min_delay_ms: u64,
}

impl fmt::Display for LeaseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} leases expired, {} to {} ms late", self.expired, self.min_delay_ms, self.max_delay_ms)
    }
}

pub fn check(recording: &Recording, history: &FinalHistory) -> (Vec<Finding>, LeaseReport) {
    let mut timelines: BTreeMap<i64, Timeline> = BTreeMap::new();
    for operation in &recording.operations {
        if let Some(lease) = lease_of(&operation.action) {
            timelines.entry(lease).or_default().record(operation);
        }
    }

    let mut findings = Vec::new();
    record_removals(history, &mut timelines, &mut findings);

    let observations = Observations::new(recording);
    let mut report = LeaseReport { min_delay_ms: u64::MAX, ..LeaseReport::default() };
    for (lease, timeline) in &timelines {
        let observed_at = timeline.removed_at.and_then(|revision| observations.first(revision));
        let gone_at = [observed_at, timeline.reported_gone_at].into_iter().flatten().min();
        let (Some((promised, invoked_at)), Some(gone_at)) = (timeline.promise, gone_at) else { continue };
        if timeline.revoked_from.is_some_and(|from| from <= gone_at) {
            continue;
        }

        if gone_at < promised {
            let early_ms = (promised - gone_at) / 1_000_000;
            let revision = timeline.removed_at;
            findings.push(finding(format!(
                "lease {lease:x} was gone {early_ms} ms before the end of its TTL \
                 (requested at {invoked_at}, promised until {promised}, gone at {gone_at}, removed in revision {revision:?})"
            )));
        } else if timeline.removed_at.is_some() {
            let late_ms = (gone_at - promised) / 1_000_000;
            report.expired += 1;
            report.max_delay_ms = report.max_delay_ms.max(late_ms);
            report.min_delay_ms = report.min_delay_ms.min(late_ms);
        }
    }

    report.min_delay_ms = if report.expired == 0 { 0 } else { report.min_delay_ms };
    (findings, report)
}

/// Returns the leases that still have keys at the end of the history.
pub fn with_remaining_keys(recording: &Recording, history: &FinalHistory) -> Vec<i64> {
    let mut leases: Vec<i64> =
        recording.operations.iter().filter_map(|operation| lease_of(&operation.action)).collect();
    leases.sort_unstable();
    leases.dedup();
    leases.retain(|lease| !history.keys_of(*lease, history.last_revision()).is_empty());
    leases
}

/// Observations of one lease.
#[derive(Default)]
struct Timeline {
    /// Earliest time at which the lease may end, and the time of the request that led to it.
    promise: Option<(Timestamp, Timestamp)>,
    /// Time of the first response that said that the lease does not exist.
    reported_gone_at: Option<Timestamp>,
    revoked_from: Option<Timestamp>,
    removed_at: Option<i64>,
}

impl Timeline {
    fn record(&mut self, operation: &Operation) {
        if matches!(operation.action, Action::Revoke { .. }) {
            self.revoked_from.get_or_insert(operation.invoked_at);
            return;
        }

        match &operation.outcome {
            Outcome::Done(_, Response::Granted(ttl_s) | Response::Renewed(ttl_s)) if *ttl_s > 0 => {
                let until = operation.invoked_at + *ttl_s as Timestamp * SECOND;
                self.promise = self.promise.max(Some((until, operation.invoked_at)));
            }
            Outcome::Done(_, Response::Renewed(_) | Response::RemainingTtl(-1)) => {
                self.record_gone(operation.completed_at)
            }
            Outcome::Refused(reason) if reason.contains("lease not found") => {
                self.record_gone(operation.completed_at)
            }
            _ => {}
        }
    }

    fn record_gone(&mut self, at: Timestamp) {
        self.reported_gone_at = Some(self.reported_gone_at.map_or(at, |before| before.min(at)));
    }
}

fn lease_of(action: &Action) -> Option<i64> {
    match action {
        Action::Put { lease, .. } => (*lease != 0).then_some(*lease),
        Action::Grant { lease, .. }
        | Action::Renew { lease }
        | Action::Revoke { lease }
        | Action::TimeToLive { lease } => Some(*lease),
        Action::Delete { .. } | Action::Swap { .. } | Action::Get { .. } => None,
    }
}

/// Records the revision in which each lease was removed. Reports keys that were left behind or
/// attached later.
fn record_removals(
    history: &FinalHistory,
    timelines: &mut BTreeMap<i64, Timeline>,
    findings: &mut Vec<Finding>,
) {
    for (revision, events) in history.changes() {
        for event in events {
            let Some(kv) = event.kv.as_ref().filter(|kv| kv.lease != 0) else { continue };
            let removed = timelines.get(&kv.lease).and_then(|timeline| timeline.removed_at);
            if let Some(removed) = removed {
                findings.push(finding(format!(
                    "a key was attached to lease {:x} at {revision}, which had been removed at {removed}: {kv:?}",
                    kv.lease
                )));
            }
        }

        let previous_lease = |key| history.at(key, revision - 1).map_or(0, |kv| kv.lease);
        let mut ended: Vec<i64> =
            deleted(events).map(|key| previous_lease(key)).filter(|lease| *lease != 0).collect();
        ended.sort_unstable();
        ended.dedup();
        for lease in ended {
            let remaining = history.keys_of(lease, *revision);
            if !remaining.is_empty() {
                findings.push(finding(format!(
                    "lease {lease:x} ended at {revision}, but {remaining:?} stayed behind"
                )));
            }
            timelines.entry(lease).or_default().removed_at.get_or_insert(*revision);
        }
    }
}

/// First time at which any client saw each revision.
struct Observations(Vec<Observation>);

impl Observations {
    fn new(recording: &Recording) -> Observations {
        let mut highest = Vec::<Observation>::new();
        for observation in recording.observations() {
            if highest.last().is_none_or(|last| last.revision < observation.revision) {
                highest.push(observation);
            }
        }
        Observations(highest)
    }

    fn first(&self, revision: i64) -> Option<Timestamp> {
        let index = self.0.partition_point(|observation| observation.revision < revision);
        self.0.get(index).map(|observation| observation.at)
    }
}

fn finding(message: String) -> Finding {
    Finding { guarantee: Guarantee::Lease, message }
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, text};
    use super::*;
    use crate::history::Header;

    const LEASE: i64 = 7;

    fn at(seconds: f64) -> Timestamp {
        (seconds * SECOND as f64) as Timestamp
    }

    fn respond(scenario: &mut Scenario, invoked_at: f64, action: Action, revision: i64, response: Response) {
        let header = Header { revision, term: 1 };
        scenario.record(at(invoked_at), at(invoked_at) + 1_000_000, action, Outcome::Done(header, response));
    }

    /// A lease of 5 s with two keys, granted at 1 s and renewed at 4 s.
    fn renewed_lease() -> Scenario {
        let mut scenario = Scenario::default();
        respond(&mut scenario, 1.0, Action::Grant { lease: LEASE, ttl_s: 5 }, 1, Response::Granted(5));
        for (key, revision) in [("a", 2), ("b", 3)] {
            let put = Action::Put { key: text(key), value: text(key), lease: LEASE };
            respond(&mut scenario, 2.0, put, revision, Response::Put);
            scenario.event_with_lease(revision, key, Some(key), LEASE);
        }
        respond(&mut scenario, 4.0, Action::Renew { lease: LEASE }, 3, Response::Renewed(5));
        scenario
    }

    fn with_removal(mut scenario: Scenario, observed_at: f64) -> Scenario {
        scenario.event(4, "a", None);
        scenario.event(4, "b", None);
        scenario.get(at(observed_at) - 1, at(observed_at), "a", true, 4, None);
        scenario
    }

    fn findings(scenario: &Scenario) -> Vec<String> {
        check(&scenario.recording, &scenario.history()).0.into_iter().map(|finding| finding.message).collect()
    }

    fn assert_detects(scenario: &Scenario, expected: &str) {
        let found = findings(scenario);
        assert!(
            found.iter().any(|finding| finding.contains(expected)),
            "looked for {expected:?} in {found:#?}"
        );
    }

    #[test]
    fn late_expiry_is_accepted_and_measured() {
        let scenario = with_removal(renewed_lease(), 9.4);
        assert_eq!(findings(&scenario), Vec::<String>::new());
        let (_, report) = check(&scenario.recording, &scenario.history());
        assert_eq!((report.expired, report.max_delay_ms, report.min_delay_ms), (1, 400, 400));
    }

    #[test]
    fn early_expiry_is_detected() {
        assert_detects(&with_removal(renewed_lease(), 8.9), "100 ms before the end");
    }

    #[test]
    fn revoked_lease_may_end_early() {
        let mut scenario = renewed_lease();
        scenario.record(
            at(5.0),
            at(5.1),
            Action::Revoke { lease: LEASE },
            Outcome::Unknown("time out".into()),
        );
        assert_eq!(findings(&with_removal(scenario, 6.0)), Vec::<String>::new());
    }

    #[test]
    fn renewal_of_expired_lease_is_detected() {
        let mut scenario = with_removal(renewed_lease(), 9.4);
        respond(&mut scenario, 10.0, Action::Renew { lease: LEASE }, 4, Response::Renewed(5));
        assert_detects(&scenario, "5600 ms before the end");
    }

    #[test]
    fn live_lease_reported_as_expired_is_detected() {
        let mut scenario = renewed_lease();
        respond(&mut scenario, 5.0, Action::TimeToLive { lease: LEASE }, 3, Response::RemainingTtl(-1));
        assert_detects(&scenario, "before the end");

        let mut scenario = renewed_lease();
        respond(&mut scenario, 5.0, Action::Renew { lease: LEASE }, 3, Response::Renewed(0));
        assert_detects(&scenario, "before the end");
    }

    #[test]
    fn key_outliving_its_lease_is_detected() {
        let mut scenario = renewed_lease();
        scenario.event(4, "a", None);
        scenario.event(5, "b", None);
        scenario.get(at(20.0), at(20.1), "a", true, 5, None);
        assert_detects(&scenario, "stayed behind");
    }

    #[test]
    fn key_attached_to_expired_lease_is_detected() {
        let mut scenario = with_removal(renewed_lease(), 9.4);
        scenario.event_with_lease(5, "c", Some("c"), LEASE);
        assert_detects(&scenario, "which had been removed at 4");
    }
}
