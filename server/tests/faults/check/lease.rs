//! Checks leases against the final history. No lease ends before the time its holder was promised,
//! counted on the holder's clock from the start of the request. All its keys are removed in one
//! revision, and a removed lease is never reported as alive.
//!
//! How late leases end is measured but not asserted, because a cluster without a leader removes
//! nothing.

use std::collections::BTreeMap;
use std::fmt;

use super::watch::deleted;
use super::{Finding, Law};
use crate::chronicle::Chronicle;
use crate::history::{Action, Answer, Moment, Operation, Outcome, Recording, SECOND, Sighting};

/// Statistics of expired leases.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseReport {
    /// Number of leases that expired and were seen to be gone.
    pub ended: usize,
    /// Longest time in milliseconds between the promised end of a lease and the first observation
    /// of its removal.
    pub latest_ms: u64,
    /// Shortest such time in milliseconds.
    pub earliest_ms: u64,
}

impl fmt::Display for LeaseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} leases expired, {} to {} ms late", self.ended, self.earliest_ms, self.latest_ms)
    }
}

pub fn check(recording: &Recording, history: &Chronicle) -> (Vec<Finding>, LeaseReport) {
    let mut timelines: BTreeMap<i64, Timeline> = BTreeMap::new();
    for operation in &recording.operations {
        if let Some(lease) = lease_of(&operation.action) {
            timelines.entry(lease).or_default().follow(operation);
        }
    }

    let mut findings = Vec::new();
    remove(history, &mut timelines, &mut findings);

    let observations = Sightings::new(recording);
    let mut report = LeaseReport { earliest_ms: u64::MAX, ..LeaseReport::default() };
    for (lease, timeline) in &timelines {
        let observed_at = timeline.removed_at.and_then(|revision| observations.first(revision));
        let gone_at = [observed_at, timeline.said_gone].into_iter().flatten().min();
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
            report.ended += 1;
            report.latest_ms = report.latest_ms.max(late_ms);
            report.earliest_ms = report.earliest_ms.min(late_ms);
        }
    }

    report.earliest_ms = if report.ended == 0 { 0 } else { report.earliest_ms };
    (findings, report)
}

/// Returns the leases that still have keys at the end of the history.
pub fn left(recording: &Recording, history: &Chronicle) -> Vec<i64> {
    let mut leases: Vec<i64> =
        recording.operations.iter().filter_map(|operation| lease_of(&operation.action)).collect();
    leases.sort_unstable();
    leases.dedup();
    leases.retain(|lease| !history.keys_of(*lease, history.last()).is_empty());
    leases
}

/// Observations of one lease.
#[derive(Default)]
struct Timeline {
    /// Earliest time at which the lease may end, and the time of the request that led to it.
    promise: Option<(Moment, Moment)>,
    /// Time of the first response that said that the lease does not exist.
    said_gone: Option<Moment>,
    revoked_from: Option<Moment>,
    removed_at: Option<i64>,
}

impl Timeline {
    fn follow(&mut self, operation: &Operation) {
        if matches!(operation.action, Action::Revoke { .. }) {
            self.revoked_from.get_or_insert(operation.asked);
            return;
        }

        match &operation.outcome {
            Outcome::Done(_, Answer::Granted(ttl_s) | Answer::Renewed(ttl_s)) if *ttl_s > 0 => {
                let until = operation.asked + *ttl_s as Moment * SECOND;
                self.promise = self.promise.max(Some((until, operation.asked)));
            }
            Outcome::Done(_, Answer::Renewed(_) | Answer::Left(-1)) => self.gone(operation.answered),
            Outcome::Refused(reason) if reason.contains("lease not found") => self.gone(operation.answered),
            _ => {}
        }
    }

    fn gone(&mut self, at: Moment) {
        self.said_gone = Some(self.said_gone.map_or(at, |before| before.min(at)));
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
fn remove(history: &Chronicle, timelines: &mut BTreeMap<i64, Timeline>, findings: &mut Vec<Finding>) {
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
struct Sightings(Vec<Sighting>);

impl Sightings {
    fn new(recording: &Recording) -> Sightings {
        let mut highest = Vec::<Sighting>::new();
        for observation in recording.sightings() {
            if highest.last().is_none_or(|last| last.revision < observation.revision) {
                highest.push(observation);
            }
        }
        Sightings(highest)
    }

    fn first(&self, revision: i64) -> Option<Moment> {
        let index = self.0.partition_point(|observation| observation.revision < revision);
        self.0.get(index).map(|observation| observation.at)
    }
}

fn finding(message: String) -> Finding {
    Finding { law: Law::Lease, what: message }
}

#[cfg(test)]
mod tests {
    use super::super::made_up::{Story, text};
    use super::*;
    use crate::history::Header;

    const LEASE: i64 = 7;

    fn at(seconds: f64) -> Moment {
        (seconds * SECOND as f64) as Moment
    }

    fn answer(scenario: &mut Story, invoked_at: f64, action: Action, revision: i64, response: Answer) {
        let header = Header { revision, term: 1 };
        scenario.ask(at(invoked_at), at(invoked_at) + 1_000_000, action, Outcome::Done(header, response));
    }

    /// A lease of 5 s with two keys, granted at 1 s and renewed at 4 s.
    fn held() -> Story {
        let mut scenario = Story::default();
        answer(&mut scenario, 1.0, Action::Grant { lease: LEASE, ttl_s: 5 }, 1, Answer::Granted(5));
        for (key, revision) in [("a", 2), ("b", 3)] {
            let put = Action::Put { key: text(key), value: text(key), lease: LEASE };
            answer(&mut scenario, 2.0, put, revision, Answer::Put);
            scenario.happened_with(revision, key, Some(key), LEASE);
        }
        answer(&mut scenario, 4.0, Action::Renew { lease: LEASE }, 3, Answer::Renewed(5));
        scenario
    }

    fn removed(mut scenario: Story, observed_at: f64) -> Story {
        scenario.happened(4, "a", None);
        scenario.happened(4, "b", None);
        scenario.get(at(observed_at) - 1, at(observed_at), "a", true, 4, None);
        scenario
    }

    fn verdict(scenario: &Story) -> Vec<String> {
        check(&scenario.recording, &scenario.chronicle()).0.into_iter().map(|finding| finding.what).collect()
    }

    fn must_find(scenario: &Story, expected: &str) {
        let found = verdict(scenario);
        assert!(
            found.iter().any(|finding| finding.contains(expected)),
            "looked for {expected:?} in {found:#?}"
        );
    }

    #[test]
    fn late_expiry_is_accepted_and_measured() {
        let scenario = removed(held(), 9.4);
        assert_eq!(verdict(&scenario), Vec::<String>::new());
        let (_, report) = check(&scenario.recording, &scenario.chronicle());
        assert_eq!((report.ended, report.latest_ms, report.earliest_ms), (1, 400, 400));
    }

    #[test]
    fn early_expiry_is_detected() {
        must_find(&removed(held(), 8.9), "100 ms before the end");
    }

    #[test]
    fn revoked_lease_may_end_early() {
        let mut scenario = held();
        scenario.ask(at(5.0), at(5.1), Action::Revoke { lease: LEASE }, Outcome::Unknown("time out".into()));
        assert_eq!(verdict(&removed(scenario, 6.0)), Vec::<String>::new());
    }

    #[test]
    fn renewal_of_expired_lease_is_detected() {
        let mut scenario = removed(held(), 9.4);
        answer(&mut scenario, 10.0, Action::Renew { lease: LEASE }, 4, Answer::Renewed(5));
        must_find(&scenario, "5600 ms before the end");
    }

    #[test]
    fn live_lease_reported_as_expired_is_detected() {
        let mut scenario = held();
        answer(&mut scenario, 5.0, Action::TimeToLive { lease: LEASE }, 3, Answer::Left(-1));
        must_find(&scenario, "before the end");

        let mut scenario = held();
        answer(&mut scenario, 5.0, Action::Renew { lease: LEASE }, 3, Answer::Renewed(0));
        must_find(&scenario, "before the end");
    }

    #[test]
    fn key_outliving_its_lease_is_detected() {
        let mut scenario = held();
        scenario.happened(4, "a", None);
        scenario.happened(5, "b", None);
        scenario.get(at(20.0), at(20.1), "a", true, 5, None);
        must_find(&scenario, "stayed behind");
    }

    #[test]
    fn key_attached_to_expired_lease_is_detected() {
        let mut scenario = removed(held(), 9.4);
        scenario.happened_with(5, "c", Some("c"), LEASE);
        must_find(&scenario, "which had been removed at 4");
    }
}
