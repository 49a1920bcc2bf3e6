//! Checks linearizability of each key by search, from requests and responses alone. The algorithm
//! is Wing and Gong's with Lowe's cache of visited states. It ignores the order of revisions, so
//! that it also finds errors that affect the assignment of revisions or the other checks.
//!
//! The search is exponential in the worst case and therefore bounded. Keys that it cannot decide
//! are counted.

mod steps;

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::{Finding, Guarantee};
use crate::history::{FinalHistory, Moment, Operation, Request};
use steps::{Effect, Step, Value};

/// Maximum number of states visited per key.
const MAX_STATES: usize = 400_000;
/// Deadline of a step of unknown outcome.
const NEVER: Moment = Moment { seq: u64::MAX, ms: u64::MAX };

/// Returns the number of keys that the search could not decide. Of `history`, it uses only the
/// values at the first revision.
pub fn check(operations: &[Operation], history: &FinalHistory, findings: &mut Vec<Finding>) -> usize {
    let keys: BTreeSet<&Bytes> =
        operations.iter().filter_map(|operation| key_of(&operation.request)).collect();
    let mut undecided = 0;

    for key in keys {
        let initial = history.at(key, history.first_revision());
        if initial.is_some_and(|kv| kv.lease != 0) {
            continue;
        }
        let Some(steps) = steps::of_key(key, operations) else { continue };

        match search(&steps, initial.map(|kv| &kv.value)) {
            SearchResult::Linearizable => {}
            SearchResult::Undecided => undecided += 1,
            SearchResult::Violation { explained, total } => findings.push(Guarantee::Search.finding(
                format!("no order explains the responses for {key:?}: at most {explained} of {total} fit"),
            )),
        }
    }
    undecided
}

fn key_of(request: &Request) -> Option<&Bytes> {
    match request {
        Request::Put { key, lease: 0, .. }
        | Request::Delete { key, .. }
        | Request::Get { key, .. }
        | Request::Txn { key, .. } => Some(key),
        _ => None,
    }
}

enum SearchResult {
    Linearizable,
    Undecided,
    Violation { explained: usize, total: usize },
}

/// Bit set of the steps in the current order.
#[derive(Clone, PartialEq, Eq, Hash)]
struct StepSet(Vec<u64>);

impl StepSet {
    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] >> (index % 64) & 1 == 1
    }

    fn flip(&mut self, index: usize) {
        self.0[index / 64] ^= 1 << (index % 64);
    }
}

/// One position in the current order: the possible next steps and how many of them were tried.
struct Frame<'a> {
    choices: Vec<usize>,
    next: usize,
    value: Value<'a>,
}

/// Searches for an order of `steps`, which must be sorted by the moment at which they were sent.
fn search<'a>(steps: &[Step<'a>], initial: Value<'a>) -> SearchResult {
    let is_completed = |index: usize| steps[index].completed_at.is_some();
    let total = steps.iter().filter(|step| step.completed_at.is_some()).count();
    let mut taken = StepSet(vec![0; steps.len().div_ceil(64)]);
    let mut visited: HashSet<(StepSet, Value<'a>)> = HashSet::new();
    let mut path: Vec<usize> = Vec::new();
    let mut explained = 0;
    let mut best = 0;
    let mut stack = vec![Frame { choices: choices(steps, &taken), next: 0, value: initial }];

    while explained < total {
        if visited.len() > MAX_STATES {
            return SearchResult::Undecided;
        }

        let frame = stack.last_mut().expect("the search returns when the stack is empty");
        let Some(&index) = frame.choices.get(frame.next) else {
            // All choices failed: backtrack.
            stack.pop();
            let Some(last) = path.pop() else { return SearchResult::Violation { explained: best, total } };
            taken.flip(last);
            explained -= usize::from(is_completed(last));
            continue;
        };

        frame.next += 1;
        let effect = steps[index].effect;
        let Some(value) = effect.apply(frame.value) else { continue };

        // A step of unknown outcome may be left out. So no order needs one that changes nothing, or
        // whose value the next step overwrites.
        let is_idle = !is_completed(index) && value == frame.value;
        let follows_unknown = path.last().is_some_and(|last| !is_completed(*last));
        if is_idle || follows_unknown && matches!(effect, Effect::Set(_)) {
            continue;
        }

        taken.flip(index);
        if !visited.insert((taken.clone(), value)) {
            taken.flip(index);
            continue;
        }

        path.push(index);
        explained += usize::from(is_completed(index));
        best = best.max(explained);
        stack.push(Frame { choices: choices(steps, &taken), next: 0, value });
    }
    SearchResult::Linearizable
}

/// Returns the steps that can come next: those requested before the earliest response of the
/// remaining steps. They are ordered by response time. Steps of unknown outcome come last, as they
/// may never have happened.
fn choices(steps: &[Step<'_>], taken: &StepSet) -> Vec<usize> {
    let deadline_of = |index: usize| steps[index].completed_at.unwrap_or(NEVER);
    let mut choices = Vec::new();
    let mut deadline = NEVER;

    for index in (0..steps.len()).filter(|index| !taken.contains(*index)) {
        if steps[index].sent_at > deadline {
            break;
        }
        deadline = deadline.min(deadline_of(index));
        choices.push(index);
    }

    choices.sort_by_key(|index| deadline_of(*index));
    choices
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, done, pair, text};
    use super::*;
    use crate::history::Response;

    fn is_violated(scenario: &Scenario) -> bool {
        let mut findings = Vec::new();
        let undecided = check(&scenario.recording.operations, &scenario.history(), &mut findings);
        assert_eq!(undecided, 0);
        !findings.is_empty()
    }

    fn read(scenario: &mut Scenario, sent: u64, completed: u64, value: Option<&str>) {
        // The revisions are deliberately wrong, because this check must not rely on their order.
        scenario.get(sent, completed, "a", false, 99, value.map(|value| pair("a", value, 1, 1, 1)));
    }

    #[test]
    fn sequential_history_is_accepted() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        read(&mut scenario, 30, 40, Some("1"));
        scenario.delete(50, 60, "a", "", done(3, Response::Deleted { count: 1 }));
        read(&mut scenario, 70, 80, None);
        assert!(!is_violated(&scenario));
    }

    #[test]
    fn stale_read_is_detected() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        scenario.put(30, 40, "a", "2", Some(3));
        read(&mut scenario, 50, 60, Some("1"));
        assert!(is_violated(&scenario));
    }

    #[test]
    fn lost_write_is_detected() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        read(&mut scenario, 30, 40, None);
        assert!(is_violated(&scenario));
    }

    #[test]
    fn range_deletion_applies_to_each_key_in_its_range() {
        let reading = |value| {
            let mut scenario = Scenario::default();
            scenario.put(10, 20, "a", "1", Some(2));
            scenario.delete(30, 40, "A", "z", done(3, Response::Deleted { count: 1 }));
            read(&mut scenario, 50, 60, value);
            scenario
        };

        assert!(!is_violated(&reading(None)));
        assert!(is_violated(&reading(Some("1"))));
    }

    #[test]
    fn concurrent_writes_take_effect_in_one_order() {
        let mut scenario = Scenario::default();
        scenario.put(10, 100, "a", "1", Some(2));
        scenario.put(10, 100, "a", "2", Some(3));
        read(&mut scenario, 110, 120, Some("1"));
        assert!(!is_violated(&scenario));

        read(&mut scenario, 130, 140, Some("2"));
        assert!(is_violated(&scenario));
    }

    #[test]
    fn write_of_unknown_outcome_may_apply_at_most_once() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "maybe", None);
        scenario.put(30, 40, "a", "1", Some(2));
        read(&mut scenario, 50, 60, Some("1"));
        assert!(!is_violated(&scenario));

        read(&mut scenario, 70, 80, Some("maybe"));
        assert!(!is_violated(&scenario));
        scenario.put(90, 95, "a", "2", Some(2));
        assert!(!is_violated(&scenario));

        read(&mut scenario, 100, 110, Some("maybe"));
        assert!(is_violated(&scenario));
    }

    #[test]
    fn two_swaps_from_the_same_value_are_detected() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        read(&mut scenario, 22, 24, Some("1"));
        scenario.swap(30, 80, "a", 1, "2", 3);
        assert!(!is_violated(&scenario));

        scenario.swap(40, 90, "a", 1, "3", 4);
        assert!(is_violated(&scenario));
    }

    #[test]
    fn swap_that_fails_on_the_expected_value_is_detected() {
        let mut scenario = Scenario::default();
        let outcome = done(1, Response::Txn { succeeded: false, responses: vec![Response::Got(None)] });
        scenario.record(10, 20, Request::swap(text("a"), 0, text("1")), outcome);
        assert!(is_violated(&scenario));
    }

    #[test]
    fn search_completes_on_history_of_1000_steps() {
        let mut scenario = Scenario::default();
        let mut last = String::new();
        for round in 0..250 {
            let at = round * 100;
            for client in 0..3 {
                last = format!("{round}.{client}");
                // In every tenth round, only the last client gets a response.
                let revision = (round % 10 != 0 || client == 2).then_some(1);
                scenario.put(at + client, at + 50 + client, "a", &last, revision);
            }
            read(&mut scenario, at + 60, at + 70, Some(&last));
        }
        assert!(!is_violated(&scenario));

        read(&mut scenario, 99_000, 99_001, Some("248.2"));
        assert!(is_violated(&scenario));
    }
}
