//! Attributes each revision to its cause. A revision must contain exactly the events of one
//! request, or delete keys of expired leases. An acknowledged write happened at the revision in its
//! response, a refused one never, and one of unknown outcome completely or not at all.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::maximum::Maximum;
use super::{Finding, Guarantee, model};
use crate::history::{Change, Event, FinalHistory, Operation, Outcome, Request};

/// The causes of the revisions.
#[derive(Default)]
pub struct Writes {
    /// Revision that each write created, by the index of its operation.
    pub revisions: BTreeMap<usize, i64>,
    /// Revisions that deleted only keys of leases, and that no request explains.
    pub expiries: Vec<i64>,
}

pub fn attribute(
    operations: &[Operation],
    history: &FinalHistory,
    observed: &Maximum<i64>,
    findings: &mut Vec<Finding>,
) -> Writes {
    let mut attribution = Attribution { operations, history, writes: Writes::default(), findings };
    attribution.check_revisions_increase();

    let deletions = attribution.claim_identified();
    attribution.claim_deletions(&deletions, observed);

    for (index, operation) in operations.iter().enumerate() {
        if operation.acknowledged_revision().is_some() && !attribution.writes.revisions.contains_key(&index) {
            attribution.report(format!("an acknowledged write is lost: {operation}"));
        }
    }
    attribution.writes
}

struct Attribution<'a> {
    operations: &'a [Operation],
    history: &'a FinalHistory,
    writes: Writes,
    findings: &'a mut Vec<Finding>,
}

impl<'a> Attribution<'a> {
    fn report(&mut self, message: String) {
        self.findings.push(Guarantee::Linearizability.finding(message));
    }

    fn check_revisions_increase(&mut self) {
        let mut last = self.history.first_revision();
        for Change { revision, .. } in self.history.changes() {
            if *revision <= last {
                self.report(format!("revision {revision} follows {last}"));
            }
            last = *revision;
        }
    }

    /// Attributes the revisions that a unique value or an acknowledged deletion identifies. Returns
    /// the remaining ones, which contain only deletions.
    fn claim_identified(&mut self) -> Vec<&'a Change> {
        let operations = self.operations;
        let mut by_value: BTreeMap<&Bytes, usize> = BTreeMap::new();
        let mut by_revision: BTreeMap<i64, usize> = BTreeMap::new();
        for (index, operation) in operations.iter().enumerate() {
            by_value.extend(values(&operation.request).into_iter().map(|value| (value, index)));
            if let Some(revision) = operation.acknowledged_revision()
                && let Some(other) = by_revision.insert(revision, index)
            {
                self.report(format!(
                    "two writes got revision {revision}: {operation} and {}",
                    operations[other]
                ));
            }
        }

        let mut deletions = Vec::new();
        for change in self.history.changes().iter().filter(|change| !change.events.is_empty()) {
            let revision = change.revision;
            if let Some(put) = change.events.iter().find(|event| !event.is_deletion) {
                match by_value.get(&put.kv.value) {
                    Some(index) => self.claim(*index, change),
                    None => self.report(format!("no request explains the put at {revision}: {:?}", put.kv)),
                }
            } else if let Some(index) = by_revision.get(&revision)
                && matches!(operations[*index].request, Request::Delete { .. })
            {
                self.claim(*index, change);
            } else {
                deletions.push(change);
            }
        }
        deletions
    }

    /// Records that an operation caused a change, and checks that its outcome and request agree.
    fn claim(&mut self, index: usize, Change { revision, events }: &Change) {
        let operation = &self.operations[index];
        if let Some(earlier) = self.writes.revisions.insert(index, *revision) {
            let message = format!("happened twice, at {earlier} and {revision}: {operation}");
            self.findings.push(Guarantee::AtMostOnce.finding(message));
        }

        match &operation.outcome {
            Outcome::Refused(_) => {
                self.report(format!("refused, yet it happened at {revision}: {operation}"))
            }
            Outcome::Done(..) if operation.acknowledged_revision() != Some(*revision) => {
                self.report(format!("happened at {revision}, contrary to its response: {operation}"));
            }
            Outcome::Done(..) | Outcome::Unknown(_) => {}
        }

        let expected = model::events(&operation.request, self.history, *revision);
        if *events != expected {
            self.report(format!("revision {revision} is {events:?} instead of {expected:?}: {operation}"));
        }
    }

    /// Attributes deletions to revocations, to deletions of unknown outcome, or else to expiry.
    fn claim_deletions(&mut self, deletions: &[&Change], observed: &Maximum<i64>) {
        let operations = self.operations.iter().enumerate();
        let possible_causes: Vec<(usize, &Operation)> =
            operations.filter(|(_, operation)| may_delete_at_any_revision(operation)).collect();

        // A request can explain a revision only if it was sent before that revision was seen.
        let mut matching = Matching::default();
        for Change { revision, events } in deletions {
            let explaining = possible_causes.iter().filter(|(_, operation)| {
                observed.before(operation.sent_at) < *revision
                    && model::events(&operation.request, self.history, *revision) == *events
            });
            matching.candidates.insert(*revision, explaining.map(|(index, _)| *index).collect());
        }

        for Change { revision, events } in deletions {
            if matching.assign(*revision, &mut BTreeSet::new()) {
                continue;
            }
            if events.iter().all(|event| self.is_leased_key_deletion(event, *revision)) {
                self.writes.expiries.push(*revision);
            } else {
                self.report(format!("no request explains the deletion at {revision}: {events:?}"));
            }
        }
        self.writes.revisions.extend(matching.revisions);
    }

    fn is_leased_key_deletion(&self, event: &Event, revision: i64) -> bool {
        let previous = self.history.at(&event.kv.key, revision - 1);
        previous.is_some_and(|kv| kv.lease != 0 && *event == Event::deletion(kv.key.clone(), revision))
    }
}

/// Returns all values that a request may put.
fn values(request: &Request) -> Vec<&Bytes> {
    match request {
        Request::Put { value, .. } => vec![value],
        Request::Txn { then, otherwise, .. } => then.iter().chain(otherwise).flat_map(values).collect(),
        _ => Vec::new(),
    }
}

/// Returns true if the operation may have deleted keys at a revision that its client does not know.
fn may_delete_at_any_revision(operation: &Operation) -> bool {
    match operation.request {
        Request::Delete { .. } => matches!(operation.outcome, Outcome::Unknown(_)),
        Request::Revoke { .. } => !matches!(operation.outcome, Outcome::Refused(_)),
        _ => false,
    }
}

/// A maximum bipartite matching of revisions and operations. A greedy choice is not enough: it
/// could use a range deletion for a revision that the deletion of a single key explains too.
#[derive(Default)]
struct Matching {
    /// Indexes of the operations that can explain each revision.
    candidates: BTreeMap<i64, Vec<usize>>,
    /// Revision that is assigned to each operation.
    revisions: BTreeMap<usize, i64>,
}

impl Matching {
    /// Assigns a revision to an operation that is not in `tried`, and moves other revisions if
    /// necessary. Returns false if that is impossible.
    fn assign(&mut self, revision: i64, tried: &mut BTreeSet<usize>) -> bool {
        for index in self.candidates[&revision].clone() {
            if !tried.insert(index) {
                continue;
            }

            let occupant = self.revisions.get(&index).copied();
            if occupant.is_none_or(|occupant| self.assign(occupant, tried)) {
                self.revisions.insert(index, revision);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, done, pair, put, text, unknown};
    use super::*;
    use crate::history::Response;

    #[test]
    fn valid_history_is_accepted() {
        Scenario::valid().assert_accepted();
    }

    #[test]
    fn lost_write_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "b", "lost", Some(5));
        scenario.put(100, 110, "c", "kept", Some(6));
        scenario.change(6, &[("c", Some("kept"))]);
        scenario.assert_detects("an acknowledged write is lost");
    }

    #[test]
    fn lost_deletion_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.changes.pop();
        scenario.assert_detects("an acknowledged write is lost");
    }

    #[test]
    fn write_of_unknown_outcome_may_apply_at_most_once() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "maybe", None);
        scenario.assert_accepted();

        scenario.put(200, 210, "a", "other", Some(5));
        scenario.change(5, &[("a", Some("other"))]);
        scenario.change(6, &[("a", Some("maybe"))]);
        scenario.assert_accepted();
        assert_eq!(scenario.verdict().unknown_applied, 1);

        scenario.change(7, &[("a", Some("maybe"))]);
        scenario.assert_detects("AtMostOnce: happened twice, at 6 and 7");
    }

    #[test]
    fn applied_write_that_was_rejected_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.record(100, 110, put("a", "no", 0), Outcome::Refused("no".into()));
        scenario.change(5, &[("a", Some("no"))]);
        scenario.assert_detects("refused, yet it happened at 5");
    }

    #[test]
    fn applied_swap_that_was_reported_as_failed_is_detected() {
        let mut scenario = Scenario::valid();
        let responses = vec![Response::Got(Some(pair("a", "3", 5, 5, 1)))];
        let outcome = done(5, Response::Txn { succeeded: false, responses });
        scenario.record(100, 110, Request::swap(text("a"), 0, text("3")), outcome);
        scenario.change(5, &[("a", Some("3"))]);
        scenario.assert_detects("happened at 5, contrary to its response");
    }

    #[test]
    fn write_acknowledged_with_another_revision_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "3", Some(6));
        scenario.change(5, &[("a", Some("3"))]);
        scenario.assert_detects("happened at 5, contrary to its response");
    }

    #[test]
    fn two_writes_at_one_revision_are_detected() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.put(100, 110, "a", "4", Some(5));
        scenario.change(5, &[("a", Some("3"))]);
        scenario.assert_detects("two writes got revision 5");
        scenario.assert_detects("an acknowledged write is lost");
    }

    #[test]
    fn event_without_request_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.change(5, &[("a", Some("ghost"))]);
        scenario.assert_detects("no request explains the put at 5");

        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.change(5, &[("a", Some("3"))]);
        scenario.change(6, &[("a", None)]);
        scenario.assert_detects("no request explains the deletion at 6");

        scenario.delete(120, 130, "a", "", unknown());
        scenario.assert_accepted();
    }

    #[test]
    fn deletion_of_missing_key_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.delete(100, 110, "a", "", unknown());
        scenario.change(5, &[("a", None)]);
        scenario.assert_detects("no request explains the deletion at 5");
    }

    #[test]
    fn deletion_observed_before_its_request_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "a", "3", Some(5));
        scenario.change(5, &[("a", Some("3"))]);
        scenario.change(6, &[("a", None)]);
        scenario.get(120, 130, "a", true, 6, None);
        scenario.delete(140, 150, "a", "", unknown());
        scenario.assert_detects("no request explains the deletion at 6");
    }

    #[test]
    fn event_that_differs_from_its_request_is_detected() {
        let alterations: [fn(&mut Event); 5] = [
            |event| event.kv.key = text("b"),
            |event| event.kv.lease = 7,
            |event| event.kv.version += 1,
            |event| event.kv.create_revision += 1,
            |event| event.kv.mod_revision += 1,
        ];

        for alter in alterations {
            let mut scenario = Scenario::valid();
            alter(&mut scenario.changes[1].events[0]);
            scenario.assert_detects("revision 3 is");
        }
    }

    #[test]
    fn revision_that_does_not_increase_is_detected() {
        let mut scenario = Scenario::valid();
        scenario.change(4, &[]);
        scenario.assert_detects("revision 4 follows 4");
    }

    #[test]
    fn revision_without_checked_keys_is_accepted() {
        let mut scenario = Scenario::valid();
        scenario.change(5, &[]);
        scenario.get(100, 110, "a", false, 5, None);
        scenario.assert_accepted();
    }

    #[test]
    fn partly_applied_transaction_is_detected() {
        let applying = |events: &[(&str, Option<&str>)]| {
            let then = vec![put("b", "3", 0), put("c", "4", 0)];
            let otherwise = vec![put("d", "5", 0)];
            let mut scenario = Scenario::valid();
            scenario.record(
                100,
                110,
                Request::Txn { key: text("a"), mod_revision: 0, then, otherwise },
                unknown(),
            );
            scenario.change(5, events);
            scenario
        };

        applying(&[("b", Some("3")), ("c", Some("4"))]).assert_accepted();
        applying(&[("b", Some("3"))]).assert_detects("revision 5 is");
        applying(&[("d", Some("5"))]).assert_detects("revision 5 is");
    }

    /// Returns a scenario in which `b` and `c` exist at revision 6.
    fn two_keys() -> Scenario {
        let mut scenario = Scenario::valid();
        scenario.put(100, 110, "b", "3", Some(5));
        scenario.change(5, &[("b", Some("3"))]);
        scenario.put(120, 130, "c", "4", Some(6));
        scenario.change(6, &[("c", Some("4"))]);
        scenario
    }

    #[test]
    fn incomplete_range_deletion_is_detected() {
        let deleting = |outcome: Outcome, events: &[(&str, Option<&str>)]| {
            let mut scenario = two_keys();
            scenario.delete(140, 150, "a", "z", outcome);
            scenario.change(7, events);
            scenario
        };
        let acknowledged = |count| done(7, Response::Deleted { count });

        deleting(acknowledged(2), &[("b", None), ("c", None)]).assert_accepted();
        deleting(acknowledged(1), &[("b", None), ("c", None)]).assert_detects("not true at revision 7");
        deleting(acknowledged(2), &[("b", None)]).assert_detects("revision 7 is");
        deleting(unknown(), &[("b", None)]).assert_detects("no request explains the deletion at 7");
    }

    #[test]
    fn overlapping_deletions_of_unknown_outcome_explain_one_revision_each() {
        let mut scenario = two_keys();
        scenario.delete(140, 150, "b", "", done(7, Response::Deleted { count: 1 }));
        scenario.change(7, &[("b", None)]);

        // Both requests explain revision 8, but only the first explains revision 10.
        scenario.delete(160, 170, "a", "z", unknown());
        scenario.delete(180, 190, "c", "", unknown());
        scenario.change(8, &[("c", None)]);
        scenario.put(200, 210, "b", "5", Some(9));
        scenario.change(9, &[("b", Some("5"))]);
        scenario.change(10, &[("b", None)]);
        scenario.assert_accepted();

        scenario.put(220, 230, "c", "6", Some(11));
        scenario.change(11, &[("c", Some("6"))]);
        scenario.change(12, &[("c", None)]);
        scenario.assert_detects("no request explains the deletion at 12");
    }
}
