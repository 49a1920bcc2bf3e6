//! Checks leases against the final history. No lease ends before the time its holder was promised,
//! counted on the holder's clock from the start of the request. All its keys are removed in one
//! revision, and a removed lease is never reported as alive. An ID is granted once.
//!
//! Expiry delay is measured but not asserted, because a cluster without a leader removes
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::maximum::Maximum;
use super::writes::Writes;
use super::{Finding, Guarantee};
use crate::history::{Change, FinalHistory, LEASE_NOT_FOUND, Moment, Operation, Outcome, Request, Response};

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

pub fn check(
    operations: &[Operation],
    history: &FinalHistory,
    writes: &Writes,
    observed: &Maximum<i64>,
    findings: &mut Vec<Finding>,
) -> LeaseReport {
    check_grants(operations, findings);
    let removals = check_removals(operations, history, writes, findings);

    let mut timelines: BTreeMap<i64, Timeline<'_>> = BTreeMap::new();
    for operation in operations {
        if let Some(lease) = lease_of(operation) {
            timelines.entry(lease).or_default().record(operation);
        }
    }

    let mut delays_ms = Vec::new();
    for (lease, timeline) in timelines {
        let removal = removals.get(&lease);
        let observed_at = removal.and_then(|revision| observed.reached_at(*revision));
        let gone_at = timeline.reported_gone_at.into_iter().chain(observed_at).min();
        let (Some((promised_ms, operation)), Some(gone_at)) = (timeline.promise, gone_at) else { continue };
        if timeline.revoked_from.is_some_and(|from| from <= gone_at) {
            continue;
        }

        if gone_at.ms < promised_ms {
            let early_ms = promised_ms - gone_at.ms;
            findings.push(Guarantee::Lease.finding(format!(
                "lease {lease:x} was gone {early_ms} ms before the end of its TTL, \
                 and was removed in revision {removal:?}: {operation}"
            )));
        } else if removal.is_some() {
            delays_ms.push(gone_at.ms - promised_ms);
        }
    }

    LeaseReport {
        expired: delays_ms.len(),
        max_delay_ms: delays_ms.iter().copied().max().unwrap_or(0),
        min_delay_ms: delays_ms.iter().copied().min().unwrap_or(0),
    }
}

/// Returns the leases that still have keys at the end of the history.
pub fn with_remaining_keys(history: &FinalHistory) -> BTreeSet<i64> {
    let pairs = history.range(b"\0", b"\0", history.last_revision());
    pairs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect()
}

/// Observations of one lease.
#[derive(Default)]
struct Timeline<'a> {
    /// Earliest time in milliseconds at which the lease may end, and the operation that promised
    /// it.
    promise: Option<(u64, &'a Operation)>,
    /// Times of the responses that said that the lease does not exist.
    reported_gone_at: Vec<Moment>,
    revoked_from: Option<Moment>,
}

impl<'a> Timeline<'a> {
    fn record(&mut self, operation: &'a Operation) {
        if matches!(operation.request, Request::Revoke { .. }) {
            self.revoked_from.get_or_insert(operation.sent_at);
            return;
        }

        match &operation.outcome {
            Outcome::Done(_, Response::Granted { ttl_s, .. } | Response::Renewed { ttl_s }) if *ttl_s > 0 => {
                let until_ms = operation.sent_at.ms + ttl_s.unsigned_abs() * 1_000;
                if self.promise.is_none_or(|(promised_ms, _)| promised_ms < until_ms) {
                    self.promise = Some((until_ms, operation));
                }
            }
            Outcome::Done(_, Response::Renewed { .. } | Response::TimeToLive { exists: false }) => {
                self.reported_gone_at.extend(operation.completed_at);
            }
            Outcome::Refused(reason) if reason.contains(LEASE_NOT_FOUND) => {
                self.reported_gone_at.extend(operation.completed_at);
            }
            _ => {}
        }
    }
}

fn lease_of(operation: &Operation) -> Option<i64> {
    if let Some(Response::Granted { lease, .. }) = operation.response() {
        return Some(*lease);
    }

    match operation.request {
        Request::Put { lease, .. }
        | Request::Renew { lease }
        | Request::Revoke { lease }
        | Request::TimeToLive { lease } => (lease != 0).then_some(lease),
        _ => None,
    }
}

/// Checks that each grant returned the requested ID, and that no ID was granted twice.
fn check_grants(operations: &[Operation], findings: &mut Vec<Finding>) {
    let mut granted = BTreeSet::new();
    for operation in operations {
        let Request::Grant { lease: requested, .. } = operation.request else { continue };
        let Some(Response::Granted { lease, .. }) = operation.response() else { continue };

        if requested != 0 && requested != *lease {
            findings.push(Guarantee::Lease.finding(format!("another ID was granted: {operation}")));
        }
        if !granted.insert(*lease) {
            findings
                .push(Guarantee::Lease.finding(format!("lease {lease:x} was granted twice: {operation}")));
        }
    }
}

/// Returns the revision in which each lease was removed. Reports keys that were left behind or
/// attached later.
fn check_removals(
    operations: &[Operation],
    history: &FinalHistory,
    writes: &Writes,
    findings: &mut Vec<Finding>,
) -> BTreeMap<i64, i64> {
    let mut removing_revisions: BTreeSet<i64> = writes.expiries.iter().copied().collect();
    for (index, revision) in &writes.revisions {
        if matches!(operations[*index].request, Request::Revoke { .. }) {
            removing_revisions.insert(*revision);
        }
    }

    let mut removals = BTreeMap::new();
    for Change { revision, events } in history.changes() {
        for kv in events.iter().map(|event| &event.kv) {
            if let Some(removal) = removals.get(&kv.lease) {
                findings.push(Guarantee::Lease.finding(format!(
                    "a key was attached to lease {:x} at {revision}, which had been removed at {removal}: {kv:?}",
                    kv.lease
                )));
            }
        }
        if !removing_revisions.contains(revision) {
            continue;
        }

        let deleted = events.iter().filter_map(|event| history.at(&event.kv.key, revision - 1));
        let ended: BTreeSet<i64> = deleted.map(|kv| kv.lease).collect();
        for lease in ended {
            let remaining = history.keys_of(lease, *revision);
            if !remaining.is_empty() {
                let message = format!("lease {lease:x} ended at {revision}, but {remaining:?} stayed behind");
                findings.push(Guarantee::Lease.finding(message));
            }
            removals.entry(lease).or_insert(*revision);
        }
    }
    removals
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, done, put, unknown};
    use super::super::unfinished;
    use super::*;

    const LEASE: i64 = 7;

    fn respond(scenario: &mut Scenario, sent: u64, request: Request, revision: i64, response: Response) {
        scenario.record(sent, sent + 1, request, done(revision, response));
    }

    fn grant(scenario: &mut Scenario, sent: u64, requested: i64, revision: i64) {
        let response = Response::Granted { lease: LEASE, ttl_s: 5 };
        respond(scenario, sent, Request::Grant { lease: requested, ttl_s: 5 }, revision, response);
    }

    fn attach(scenario: &mut Scenario, sent: u64, key: &str, revision: i64) {
        respond(scenario, sent, put(key, key, LEASE), revision, Response::Put);
        scenario.change(revision, &[(key, Some(key))]);
        scenario.changes.last_mut().unwrap().events[0].kv.lease = LEASE;
    }

    /// Returns a lease of 5 s with two keys, granted at 1 s and renewed at 4 s.
    fn renewed_lease() -> Scenario {
        let mut scenario = Scenario::default();
        grant(&mut scenario, 1_000, 0, 1);
        attach(&mut scenario, 2_000, "a", 2);
        attach(&mut scenario, 2_100, "b", 3);
        respond(&mut scenario, 4_000, Request::Renew { lease: LEASE }, 3, Response::Renewed { ttl_s: 5 });
        scenario
    }

    fn with_removal(mut scenario: Scenario, observed: u64) -> Scenario {
        scenario.change(4, &[("a", None), ("b", None)]);
        scenario.get(observed - 1, observed, "a", true, 4, None);
        scenario
    }

    #[test]
    fn late_expiry_is_accepted_and_measured() {
        let scenario = with_removal(renewed_lease(), 9_400);
        scenario.assert_accepted();

        let verdict = scenario.verdict();
        let report = verdict.leases;
        assert_eq!((report.expired, report.max_delay_ms, report.min_delay_ms), (1, 400, 400));
        assert_eq!(verdict.expiries, [4]);
    }

    #[test]
    fn early_expiry_is_detected() {
        with_removal(renewed_lease(), 8_900).assert_detects("100 ms before the end");
    }

    #[test]
    fn revoked_lease_may_end_early() {
        for outcome in [done(4, Response::Revoked), unknown()] {
            let mut scenario = renewed_lease();
            scenario.record(5_000, 5_100, Request::Revoke { lease: LEASE }, outcome);

            let scenario = with_removal(scenario, 6_000);
            scenario.assert_accepted();
            assert!(scenario.verdict().expiries.is_empty());
        }
    }

    #[test]
    fn deletion_of_a_key_does_not_end_its_lease() {
        let mut scenario = renewed_lease();
        scenario.delete(5_000, 5_100, "a", "", done(4, Response::Deleted { count: 1 }));
        scenario.change(4, &[("a", None)]);
        scenario.assert_accepted();
    }

    #[test]
    fn renewal_of_expired_lease_is_detected() {
        let mut scenario = with_removal(renewed_lease(), 9_400);
        respond(&mut scenario, 10_000, Request::Renew { lease: LEASE }, 4, Response::Renewed { ttl_s: 5 });
        scenario.assert_detects("5600 ms before the end");
    }

    #[test]
    fn live_lease_reported_as_expired_is_detected() {
        let reports = [
            (Request::TimeToLive { lease: LEASE }, done(3, Response::TimeToLive { exists: false })),
            (Request::Renew { lease: LEASE }, done(3, Response::Renewed { ttl_s: 0 })),
            (put("c", "c", LEASE), Outcome::Refused(LEASE_NOT_FOUND.into())),
        ];

        for (request, outcome) in reports {
            let mut scenario = renewed_lease();
            scenario.record(5_000, 5_100, request, outcome);
            scenario.assert_detects("before the end");
        }
    }

    #[test]
    fn key_outliving_its_lease_is_detected() {
        let mut scenario = renewed_lease();
        scenario.change(4, &[("a", None)]);
        scenario.change(5, &[("b", None)]);
        scenario.get(20_000, 20_100, "a", true, 5, None);
        scenario.assert_detects("stayed behind");
    }

    #[test]
    fn key_attached_to_expired_lease_is_detected() {
        let mut scenario = with_removal(renewed_lease(), 9_400);
        attach(&mut scenario, 10_000, "c", 5);
        scenario.assert_detects("which had been removed at 4");
    }

    #[test]
    fn wrong_or_repeated_id_is_detected() {
        let mut scenario = renewed_lease();
        grant(&mut scenario, 5_000, LEASE + 1, 3);
        scenario.assert_detects("another ID was granted");
        scenario.assert_detects("lease 7 was granted twice");
    }

    #[test]
    fn lease_that_never_expires_is_reported() {
        let scenario = renewed_lease();
        let findings = unfinished(&scenario.recording, &scenario.history());
        assert!(findings[0].message.contains("lease 7 still has keys"), "{findings:?}");
    }
}
