//! Builds short invented histories for the checkers' own tests.

use prost::bytes::Bytes;
use tenure_proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::final_history::FinalHistory;
use crate::history::{Action, Header, Operation, Outcome, Recording, Response, Timestamp};

#[derive(Default)]
pub struct Scenario {
    pub recording: Recording,
    /// Events as revision, key, value (`None` for a deletion) and lease.
    pub events: Vec<(i64, String, Option<String>, i64)>,
}

pub fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn pair(key: &str, value: &str, created: i64, changed: i64, version: i64) -> KeyValue {
    KeyValue {
        key: text(key),
        value: text(value),
        create_revision: created,
        mod_revision: changed,
        version,
        lease: 0,
    }
}

impl Scenario {
    pub fn record(
        &mut self,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        action: Action,
        outcome: Outcome,
    ) {
        let operation = Operation { client: 0, member: 0, invoked_at, completed_at, action, outcome };
        self.recording.operations.push(operation);
    }

    pub fn put(
        &mut self,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        key: &str,
        value: &str,
        revision: Option<i64>,
    ) {
        let action = Action::Put { key: text(key), value: text(value), lease: 0 };
        self.record(invoked_at, completed_at, action, outcome(revision, Response::Put));
    }

    pub fn refused_put(&mut self, invoked_at: Timestamp, completed_at: Timestamp, key: &str, value: &str) {
        let action = Action::Put { key: text(key), value: text(value), lease: 0 };
        self.record(invoked_at, completed_at, action, Outcome::Refused("no".into()));
    }

    pub fn swap(
        &mut self,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        key: &str,
        since: i64,
        value: &str,
        revision: Option<i64>,
    ) {
        let expected = None;
        let action = Action::Swap { key: text(key), unchanged_since: since, expected, value: text(value) };
        self.record(invoked_at, completed_at, action, outcome(revision, Response::Swapped));
    }

    pub fn delete(
        &mut self,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        key: &str,
        revision: Option<i64>,
    ) {
        self.record(
            invoked_at,
            completed_at,
            Action::Delete { key: text(key) },
            outcome(revision, Response::Deleted(true)),
        );
    }

    pub fn get(
        &mut self,
        invoked_at: Timestamp,
        completed_at: Timestamp,
        key: &str,
        serializable: bool,
        revision: i64,
        kv: Option<KeyValue>,
    ) {
        let action = Action::Get { key: text(key), serializable };
        self.record(invoked_at, completed_at, action, outcome(Some(revision), Response::Got(kv)));
    }

    pub fn event(&mut self, revision: i64, key: &str, value: Option<&str>) {
        self.events.push((revision, key.to_owned(), value.map(str::to_owned), 0));
    }

    pub fn event_with_lease(&mut self, revision: i64, key: &str, value: Option<&str>, lease: i64) {
        self.events.push((revision, key.to_owned(), value.map(str::to_owned), lease));
    }

    /// Returns the complete events, grouped by revision.
    pub fn changes(&self) -> Vec<(i64, Vec<Event>)> {
        let mut changes: Vec<(i64, Vec<Event>)> = Vec::new();
        let mut pairs = std::collections::BTreeMap::<&str, KeyValue>::new();
        for (revision, key, value, lease) in &self.events {
            let event = match value {
                Some(value) => {
                    let before = pairs.get(key.as_str());
                    let created = before.map_or(*revision, |before| before.create_revision);
                    let version = before.map_or(0, |before| before.version) + 1;
                    let kv = KeyValue { lease: *lease, ..pair(key, value, created, *revision, version) };
                    pairs.insert(key, kv.clone());
                    Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None }
                }
                None => {
                    pairs.remove(key.as_str());
                    let kv = KeyValue { key: text(key), mod_revision: *revision, ..KeyValue::default() };
                    Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: None }
                }
            };

            match changes.last_mut() {
                Some((last, events)) if last == revision => events.push(event),
                _ => changes.push((*revision, vec![event])),
            }
        }
        changes
    }

    pub fn history(&self) -> FinalHistory {
        let (history, findings) = FinalHistory::new(self.changes());
        assert!(findings.is_empty(), "the scenario's history is inconsistent: {findings:?}");
        history
    }
}

fn outcome(revision: Option<i64>, response: Response) -> Outcome {
    match revision {
        Some(revision) => Outcome::Done(Header { revision, term: 1 }, response),
        None => Outcome::Unknown("time out".into()),
    }
}
