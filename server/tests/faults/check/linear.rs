//! Checks linearizability in O(n log n) by the revision that every response carries. The revisions
//! give the order, with a write before the reads at its revision, so no order has to be searched
//! for. Three conditions remain: the order agrees with the clients' clocks, each response is true
//! at its place in the order, and each write that happened was requested and happened once.

use std::collections::{BTreeMap, HashMap};

use prost::bytes::Bytes;
use tenure_proto::mvccpb::{KeyValue, event::EventType};

use super::{Finding, Guarantee};
use crate::final_history::FinalHistory;
use crate::history::{Action, Operation, Outcome, Recording, Response, Timestamp};

/// Returns the findings, and the number of writes that happened although their outcome was unknown.
pub fn check(recording: &Recording, history: &FinalHistory) -> (Vec<Finding>, usize) {
    let operations = &recording.operations;
    let mut findings = Findings(Vec::new());

    let applied = attribute_events(operations, history, &mut findings);
    for operation in operations {
        if let Some((header, response)) = operation.response() {
            check_response(operation, header.revision, response, history, &mut findings);
        }
    }
    check_order(recording, &applied, &mut findings);

    let unknown = applied.iter().filter(|(index, _)| operations[**index].response().is_none()).count();
    (findings.0, unknown)
}

struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, message: String) {
        self.0.push(Finding { guarantee: Guarantee::Linearizability, message });
    }
}

/// Finds the operation behind each event, and returns the revision of each operation that happened.
/// Deletions of keys attached to a lease are skipped: the cluster makes them itself, and the lease
/// check covers them.
fn attribute_events(
    operations: &[Operation],
    history: &FinalHistory,
    findings: &mut Findings,
) -> BTreeMap<usize, i64> {
    // Index the writes by their unique values, and the acknowledged ones by revision.
    let mut writers: HashMap<&Bytes, usize> = HashMap::new();
    let mut acknowledged: HashMap<i64, usize> = HashMap::new();
    for (index, operation) in operations.iter().enumerate() {
        if let Action::Put { value, .. } | Action::Swap { value, .. } = &operation.action {
            writers.insert(value, index);
        }
        if let Some((header, response)) = operation.response()
            && matches!(response, Response::Put | Response::Swapped | Response::Deleted(true))
            && let Some(other) = acknowledged.insert(header.revision, index)
        {
            let other = &operations[other];
            findings.add(format!("two writes got revision {}: {operation:?} and {other:?}", header.revision));
        }
    }

    // Match each event with its write.
    let mut applied = BTreeMap::new();
    let mut unclaimed: Vec<(i64, &KeyValue)> = Vec::new();
    for (revision, events) in history.changes() {
        for event in events {
            let kv = event.kv.as_ref().expect("every event has a key-value pair");
            let leased = history.at(&kv.key, revision - 1).is_some_and(|before| before.lease != 0);
            let writer = match event.r#type() {
                EventType::Put => writers.get(&kv.value).copied(),
                EventType::Delete if leased => continue,
                EventType::Delete => acknowledged.get(revision).copied().filter(
                    |index| matches!(&operations[*index].action, Action::Delete { key } if *key == kv.key),
                ),
            };
            match writer {
                Some(index) => claim(index, *revision, kv, operations, &mut applied, findings),
                None if event.r#type() == EventType::Put => {
                    findings.add(format!("no request explains the put at {revision}: {kv:?}"));
                }
                None => unclaimed.push((*revision, kv)),
            }
        }
    }
    claim_deletions(&unclaimed, operations, &mut applied, findings);

    // Every acknowledged write must have an event.
    for (index, operation) in operations.iter().enumerate() {
        let written = operation.response().is_some_and(|(_, response)| {
            matches!(response, Response::Put | Response::Swapped | Response::Deleted(true))
        });
        if written && !applied.contains_key(&index) {
            findings.add(format!("an acknowledged write is lost: {operation:?}"));
        }
    }
    applied
}

/// Records that the operation happened at `revision`, and checks that the event matches the
/// request.
fn claim(
    index: usize,
    revision: i64,
    kv: &KeyValue,
    operations: &[Operation],
    applied: &mut BTreeMap<usize, i64>,
    findings: &mut Findings,
) {
    let operation = &operations[index];
    if let Some(before) = applied.insert(index, revision) {
        findings.add(format!("happened twice, at {before} and {revision}: {operation:?}"));
    }

    match &operation.outcome {
        Outcome::Refused(reason) => {
            findings.add(format!("refused ({reason}), yet it happened at {revision}: {operation:?}"));
        }
        Outcome::Done(header, _) if header.revision != revision => {
            findings
                .add(format!("applied at {revision}, but acknowledged with another revision: {operation:?}"));
        }
        Outcome::Done(..) | Outcome::Unknown(_) => {}
    }

    let (key, lease) = match &operation.action {
        Action::Put { key, lease, .. } => (key, *lease),
        Action::Swap { key, .. } | Action::Delete { key } => (key, 0),
        Action::Get { .. }
        | Action::Grant { .. }
        | Action::Renew { .. }
        | Action::Revoke { .. }
        | Action::TimeToLive { .. } => return,
    };
    if *key != kv.key || lease != kv.lease {
        findings.add(format!("the event {kv:?} does not match its request: {operation:?}"));
    }
}

/// Assigns deletions that were not acknowledged to deletes of unknown outcome. Any delete that was
/// requested early enough can explain a deletion. The earliest is taken, which leaves the best
/// choice for later deletions; `check_order` then checks the times.
fn claim_deletions(
    unclaimed: &[(i64, &KeyValue)],
    operations: &[Operation],
    applied: &mut BTreeMap<usize, i64>,
    findings: &mut Findings,
) {
    let mut unknown_deletes: HashMap<&Bytes, std::collections::VecDeque<usize>> = HashMap::new();
    for (index, operation) in operations.iter().enumerate() {
        if let (Action::Delete { key }, Outcome::Unknown(_)) = (&operation.action, &operation.outcome) {
            unknown_deletes.entry(key).or_default().push_back(index);
        }
    }

    for (revision, kv) in unclaimed {
        match unknown_deletes.get_mut(&kv.key).and_then(std::collections::VecDeque::pop_front) {
            Some(index) => {
                applied.insert(index, *revision);
            }
            None => findings.add(format!("no request explains the deletion at {revision} of {:?}", kv.key)),
        }
    }
}

/// Checks that a response matches the key's state at its revision.
fn check_response(
    operation: &Operation,
    revision: i64,
    response: &Response,
    history: &FinalHistory,
    findings: &mut Findings,
) {
    let last = history.last_revision();
    if revision > last {
        findings.add(format!(
            "a response is from revision {revision}, but history ends at {last}: {operation:?}"
        ));
        return;
    }

    let (Action::Put { key, .. }
    | Action::Delete { key }
    | Action::Swap { key, .. }
    | Action::Get { key, .. }) = &operation.action
    else {
        return;
    };

    let current = history.at(key, revision);
    let is_wrong = match (response, &operation.action) {
        (Response::Got(kv), _) => current != kv.as_ref(),
        (Response::Deleted(false), _) => current.is_some(),
        (Response::NotSwapped(kv), Action::Swap { unchanged_since, .. }) => {
            current != kv.as_ref() || current.map_or(0, |kv| kv.mod_revision) == *unchanged_since
        }
        (Response::Swapped, Action::Swap { unchanged_since, .. }) => {
            history.at(key, revision - 1).map_or(0, |kv| kv.mod_revision) != *unchanged_since
        }
        _ => false,
    };
    if is_wrong {
        let before = history.at(key, revision - 1);
        findings.add(format!(
            "not true at revision {revision}, where the key was {current:?} and before it {before:?}: {operation:?}"
        ));
    }
}

/// Checks that the order of revisions agrees with the clients' clocks. Once any client has seen a
/// revision, later linearizable requests must not return an older one, and later writes must get a
/// higher one.
fn check_order(recording: &Recording, applied: &BTreeMap<usize, i64>, findings: &mut Findings) {
    let mut invocations: Vec<(Timestamp, usize)> = recording
        .operations
        .iter()
        .enumerate()
        .map(|(index, operation)| (operation.invoked_at, index))
        .collect();
    invocations.sort_unstable();

    let mut observations = recording.observations().into_iter().peekable();
    let mut max_observed = 0;
    for (invoked_at, index) in invocations {
        while let Some(observation) = observations.next_if(|observation| observation.at < invoked_at) {
            max_observed = max_observed.max(observation.revision);
        }

        let operation = &recording.operations[index];
        let (revision, is_write) = match (applied.get(&index), operation.response()) {
            (Some(revision), _) => (*revision, true),
            (None, Some((header, _))) if is_linearizable(&operation.action) => (header.revision, false),
            _ => continue,
        };
        if revision < max_observed || is_write && revision == max_observed {
            findings.add(format!(
                "revision {max_observed} had been seen before this request, which got {revision}: {operation:?}"
            ));
        }
    }
}

/// Returns true if the response's revision must be at least as new as any seen before the request.
/// This does not hold for the headers of lease responses.
fn is_linearizable(action: &Action) -> bool {
    match action {
        Action::Put { .. } | Action::Delete { .. } | Action::Swap { .. } => true,
        Action::Get { serializable, .. } => !serializable,
        Action::Grant { .. } | Action::Renew { .. } | Action::Revoke { .. } | Action::TimeToLive { .. } => {
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, pair};
    use super::*;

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

    /// `a` is set to 1 at revision 2, swapped to 2 at revision 3, and deleted at revision 4.
    fn valid_scenario() -> Scenario {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        scenario.get(30, 40, "a", false, 2, Some(pair("a", "1", 2, 2, 1)));
        scenario.swap(50, 60, "a", 2, "2", Some(3));
        scenario.delete(70, 80, "a", Some(4));
        scenario.get(90, 95, "a", false, 4, None);
        scenario.event(2, "a", Some("1"));
        scenario.event(3, "a", Some("2"));
        scenario.event(4, "a", None);
        scenario
    }

    #[test]
    fn valid_history_is_accepted() {
        assert_eq!(findings(&valid_scenario()), Vec::<String>::new());
    }

    #[test]
    fn lost_write_is_detected() {
        let mut scenario = valid_scenario();
        scenario.put(100, 110, "b", "lost", Some(5));
        scenario.put(100, 110, "c", "kept", Some(6));
        scenario.event(6, "c", Some("kept"));
        assert_detects(&scenario, "an acknowledged write is lost");
    }

    #[test]
    fn stale_read_is_detected() {
        let mut scenario = valid_scenario();
        scenario.get(100, 110, "a", false, 3, Some(pair("a", "2", 2, 3, 2)));
        assert_detects(&scenario, "revision 4 had been seen before");

        let mut scenario = valid_scenario();
        scenario.get(100, 110, "a", true, 3, Some(pair("a", "2", 2, 3, 2)));
        assert_eq!(findings(&scenario), Vec::<String>::new(), "a serializable read may be old");
    }

    #[test]
    fn read_concurrent_with_write_may_see_either_value() {
        let mut scenario = valid_scenario();
        scenario.put(100, 200, "a", "3", Some(5));
        scenario.event(5, "a", Some("3"));
        scenario.get(110, 120, "a", false, 4, None);
        scenario.get(130, 140, "a", false, 5, Some(pair("a", "3", 5, 5, 1)));
        assert_eq!(findings(&scenario), Vec::<String>::new());

        scenario.get(150, 160, "a", false, 4, None);
        assert_detects(&scenario, "revision 5 had been seen before");
    }

    #[test]
    fn wrong_read_value_is_detected() {
        let mut scenario = valid_scenario();
        scenario.get(100, 110, "a", false, 4, Some(pair("a", "2", 2, 3, 2)));
        assert_detects(&scenario, "not true at revision 4");

        let mut scenario = valid_scenario();
        scenario.get(100, 110, "a", true, 3, Some(pair("a", "1", 2, 2, 1)));
        assert_detects(&scenario, "not true at revision 3");
    }

    #[test]
    fn response_beyond_last_revision_is_detected() {
        let mut scenario = valid_scenario();
        scenario.get(100, 110, "a", true, 9, None);
        assert_detects(&scenario, "history ends at 4");
    }

    #[test]
    fn write_observed_before_its_request_is_detected() {
        let mut scenario = valid_scenario();
        scenario.get(100, 110, "z", true, 5, None);
        scenario.put(120, 130, "a", "3", Some(5));
        scenario.event(5, "a", Some("3"));
        assert_detects(&scenario, "revision 5 had been seen before");
    }

    #[test]
    fn write_of_unknown_outcome_may_apply_at_most_once() {
        let mut scenario = valid_scenario();
        scenario.put(100, 110, "a", "maybe", None);
        assert_eq!(findings(&scenario), Vec::<String>::new());

        scenario.put(200, 210, "a", "other", Some(5));
        scenario.event(5, "a", Some("other"));
        scenario.event(6, "a", Some("maybe"));
        assert_eq!(findings(&scenario), Vec::<String>::new());
        assert_eq!(check(&scenario.recording, &scenario.history()).1, 1);

        scenario.event(7, "a", Some("maybe"));
        assert_detects(&scenario, "happened twice, at 6 and 7");
    }

    #[test]
    fn applied_write_that_was_rejected_is_detected() {
        let mut scenario = valid_scenario();
        scenario.refused_put(100, 110, "a", "no");
        scenario.event(5, "a", Some("no"));
        assert_detects(&scenario, "refused (no), yet it happened");
    }

    #[test]
    fn event_without_request_is_detected() {
        let mut scenario = valid_scenario();
        scenario.event(5, "a", Some("ghost"));
        assert_detects(&scenario, "no request explains the put at 5");

        let mut scenario = valid_scenario();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.event(5, "a", Some("3"));
        scenario.event(6, "a", None);
        assert_detects(&scenario, "no request explains the deletion at 6");

        scenario.delete(120, 130, "a", None);
        assert_eq!(findings(&scenario), Vec::<String>::new(), "a delete of unknown outcome explains it");
    }

    #[test]
    fn swap_despite_failed_comparison_is_detected() {
        let mut scenario = valid_scenario();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.event(5, "a", Some("3"));
        scenario.swap(120, 130, "a", 3, "4", Some(6));
        scenario.event(6, "a", Some("4"));
        assert_detects(&scenario, "not true at revision 6");
    }

    #[test]
    fn two_writes_at_one_revision_are_detected() {
        let mut scenario = valid_scenario();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.put(100, 110, "a", "4", Some(5));
        scenario.event(5, "a", Some("3"));
        assert_detects(&scenario, "two writes got revision 5");
        assert_detects(&scenario, "an acknowledged write is lost");
    }
}
