//! Checks linearizability of each key by search, from requests and responses alone. The algorithm
//! is Wing and Gong's with Lowe's cache of visited states. It ignores revisions, so that it also
//! finds errors that affect the assignment of revisions or the other check.
//!
//! The search is exponential in the worst case and therefore bounded. Keys that it cannot decide
//! are counted.

use std::collections::{BTreeMap, HashMap, HashSet};

use prost::bytes::Bytes;

use super::{Finding, Guarantee};
use crate::history::{Action, Operation, Outcome, Response, Timestamp};

/// Maximum number of states visited per key.
const MAX_STATES: usize = 400_000;

/// Returns the findings, and the number of keys that the search could not decide.
pub fn check(operations: &[Operation]) -> (Vec<Finding>, usize) {
    let mut keys: BTreeMap<&Bytes, Vec<Step>> = BTreeMap::new();
    let mut values = HashMap::from([(None, 0)]);
    for operation in operations {
        if let Some((key, step)) = step(operation, &mut values) {
            keys.entry(key).or_default().push(step);
        }
    }

    let mut findings = Vec::new();
    let mut undecided = 0;
    for (key, steps) in keys {
        match search(steps) {
            SearchResult::Linearizable => {}
            SearchResult::Undecided => undecided += 1,
            SearchResult::Violation { explained, total } => findings.push(Finding {
                guarantee: Guarantee::Search,
                message: format!(
                    "no order explains the responses for {key:?}: at most {explained} of {total} fit"
                ),
            }),
        }
    }
    (findings, undecided)
}

/// Number that stands for a value; 0 if the key does not exist.
type Value = u32;

/// One operation on one key.
#[derive(Clone, Copy, Debug)]
struct Step {
    invoked_at: Timestamp,
    /// `None` if the outcome is unknown: the operation may take effect at any later time, or never.
    completed_at: Option<Timestamp>,
    effect: Effect,
}

#[derive(Clone, Copy, Debug)]
enum Effect {
    Set(Value),
    /// Deletes the key. The response, if there was one, says whether the key existed.
    Delete(Option<bool>),
    /// Swaps one value for another; the response, if there was one, confirmed it.
    Swap {
        from: Value,
        to: Value,
    },
    /// A swap that failed because it found another value than `wanted`.
    Miss {
        expected: Value,
        found: Value,
    },
    Read(Value),
}

impl Effect {
    /// Returns the key's value after this operation, or `None` if the operation cannot happen now.
    fn apply(self, current: Value) -> Option<Value> {
        match self {
            Effect::Set(value) => Some(value),
            Effect::Delete(existed) => (existed.is_none() || existed == Some(current != 0)).then_some(0),
            Effect::Swap { from, to } => (current == from).then_some(to),
            Effect::Miss { expected, found } => (current == found && current != expected).then_some(current),
            Effect::Read(value) => (current == value).then_some(current),
        }
    }
}

fn step<'a>(
    operation: &'a Operation,
    values: &mut HashMap<Option<&'a Bytes>, Value>,
) -> Option<(&'a Bytes, Step)> {
    let next = values.len() as Value;
    let mut number = |value: Option<&'a Bytes>| *values.entry(value).or_insert(next);
    let response = match &operation.outcome {
        Outcome::Done(_, response) => Some(response),
        Outcome::Unknown(_) => None,
        Outcome::Refused(_) => return None,
    };

    let (key, effect) = match (&operation.action, response) {
        // Keys attached to a lease are skipped, because they also disappear without a request.
        (Action::Put { lease, .. }, _) if *lease != 0 => return None,
        (Action::Put { key, value, .. }, _) => (key, Effect::Set(number(Some(value)))),
        (Action::Delete { key }, Some(Response::Deleted(existed))) => (key, Effect::Delete(Some(*existed))),
        (Action::Delete { key }, _) => (key, Effect::Delete(None)),
        (Action::Swap { key, expected, .. }, Some(Response::NotSwapped(kv))) => {
            let from_value = *values.get(&expected.as_ref()).unwrap_or(&Value::MAX);
            let next = values.len() as Value;
            let found = *values.entry(kv.as_ref().map(|kv| &kv.value)).or_insert(next);
            (key, Effect::Miss { expected: from_value, found })
        }
        (Action::Swap { key, expected, value, .. }, _) => {
            let from = number(expected.as_ref());
            let next = values.len() as Value;
            (key, Effect::Swap { from, to: *values.entry(Some(value)).or_insert(next) })
        }
        (Action::Get { key, serializable: false }, Some(Response::Got(kv))) => {
            (key, Effect::Read(number(kv.as_ref().map(|kv| &kv.value))))
        }
        _ => return None,
    };

    let completed_at = response.map(|_| operation.completed_at);
    Some((key, Step { invoked_at: operation.invoked_at, completed_at, effect }))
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
struct Frame {
    choices: Vec<usize>,
    next: usize,
    value: Value,
}

fn search(mut steps: Vec<Step>) -> SearchResult {
    steps.sort_by_key(|step| step.invoked_at);
    let total = steps.iter().filter(|step| step.completed_at.is_some()).count();
    let mut taken = StepSet(vec![0; steps.len().div_ceil(64)]);
    let mut visited: HashSet<(StepSet, Value)> = HashSet::new();
    let mut path: Vec<usize> = Vec::new();
    let mut explained = 0;
    let mut best = 0;
    let mut stack = vec![Frame { choices: choices(&steps, &taken), next: 0, value: 0 }];

    loop {
        if explained == total {
            return SearchResult::Linearizable;
        }
        if visited.len() > MAX_STATES {
            return SearchResult::Undecided;
        }

        let frame = stack.last_mut().expect("the search returns when the stack is empty");
        let Some(&index) = frame.choices.get(frame.next) else {
            // All choices failed: backtrack.
            stack.pop();
            let Some(last) = path.pop() else { return SearchResult::Violation { explained: best, total } };
            taken.flip(last);
            explained -= usize::from(steps[last].completed_at.is_some());
            continue;
        };

        frame.next += 1;
        let Some(value) = steps[index].effect.apply(frame.value) else { continue };
        taken.flip(index);
        if !visited.insert((taken.clone(), value)) {
            taken.flip(index);
            continue;
        }

        path.push(index);
        explained += usize::from(steps[index].completed_at.is_some());
        best = best.max(explained);
        stack.push(Frame { choices: choices(&steps, &taken), next: 0, value });
    }
}

/// Returns the steps that can come next: those requested before the earliest response of the
/// remaining steps. They are ordered by response time. Steps of unknown outcome come last, as they
/// may never have happened.
fn choices(steps: &[Step], taken: &StepSet) -> Vec<usize> {
    let is_pending = |index: &usize| !taken.contains(*index);
    let earliest_response =
        (0..steps.len()).filter(is_pending).filter_map(|index| steps[index].completed_at).min();
    let deadline = earliest_response.unwrap_or(Timestamp::MAX);

    let mut choices: Vec<usize> = (0..steps.len())
        .take_while(|index| steps[*index].invoked_at <= deadline)
        .filter(is_pending)
        .collect();
    choices.sort_by_key(|index| steps[*index].completed_at.unwrap_or(Timestamp::MAX));
    choices
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, pair, text};
    use super::*;

    fn is_violated(scenario: &Scenario) -> bool {
        let (findings, undecided) = check(&scenario.recording.operations);
        assert_eq!(undecided, 0);
        !findings.is_empty()
    }

    fn read(scenario: &mut Scenario, invoked_at: Timestamp, completed_at: Timestamp, value: Option<&str>) {
        // The revision is deliberately wrong, because this check must not use it.
        scenario.get(invoked_at, completed_at, "a", false, 99, value.map(|value| pair("a", value, 1, 1, 1)));
    }

    #[test]
    fn sequential_history_is_accepted() {
        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        read(&mut scenario, 30, 40, Some("1"));
        scenario.delete(50, 60, "a", Some(3));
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
        let swap = |scenario: &mut Scenario, invoked_at, value: &str| {
            let action = Action::Swap {
                key: text("a"),
                unchanged_since: 2,
                expected: Some(text("1")),
                value: text(value),
            };
            let outcome = Outcome::Done(Default::default(), Response::Swapped);
            scenario.record(invoked_at, invoked_at + 50, action, outcome);
        };

        let mut scenario = Scenario::default();
        scenario.put(10, 20, "a", "1", Some(2));
        swap(&mut scenario, 30, "2");
        assert!(!is_violated(&scenario));

        swap(&mut scenario, 40, "3");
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
            read(&mut scenario, at + 60, at + 70, Some(&last.clone()));
        }

        assert!(!is_violated(&scenario));
        read(&mut scenario, 99_000, 99_001, Some(&last));
        assert!(!is_violated(&scenario));
    }
}
