//! The complete history from revision 1, as a member reports it at the end of a run, indexed so
//! that a key's state at any revision is found quickly. Checks the history's own consistency,
//! without any client's records.

use std::collections::BTreeMap;

use prost::bytes::Bytes;
use tenure_proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::check::{Finding, Guarantee};

/// Events of one revision, in order.
pub type Change = (i64, Vec<Event>);

#[derive(Default)]
pub struct FinalHistory {
    changes: Vec<Change>,
    /// States of each key by revision; `None` is a deletion.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
}

impl FinalHistory {
    /// Indexes changes that are ordered by revision, and returns the inconsistencies found in them.
    /// Revisions that changed no recorded key may be missing.
    pub fn new(changes: Vec<Change>) -> (FinalHistory, Vec<Finding>) {
        let mut history = FinalHistory::default();
        let mut findings = Vec::new();
        let mut last = 1;
        for (revision, events) in &changes {
            if *revision <= last {
                findings.push(finding(format!("revision {revision} follows {last}")));
            }
            last = *revision;
            for event in events {
                findings.extend(history.index_event(*revision, event));
            }
        }

        history.changes = changes;
        (history, findings)
    }

    fn index_event(&mut self, revision: i64, event: &Event) -> Option<Finding> {
        let Some(kv) = &event.kv else { return Some(finding(format!("an event of {revision} has no pair"))) };
        let versions = self.keys.entry(kv.key.clone()).or_default();
        let previous = versions.last().and_then(|(_, kv)| kv.as_ref());

        let report =
            |message: &str| Some(finding(format!("{message}: {kv:?} at {revision}, before it {previous:?}")));
        let inconsistency = if kv.mod_revision != revision {
            report("an event carries another revision")
        } else if event.r#type() == EventType::Delete {
            if previous.is_none() { report("a missing key was deleted") } else { None }
        } else {
            let created = previous.map_or(revision, |previous| previous.create_revision);
            let version = previous.map_or(1, |previous| previous.version + 1);
            if (kv.create_revision, kv.version) == (created, version) {
                None
            } else {
                report("wrong create revision or version")
            }
        };

        let current = (event.r#type() == EventType::Put).then(|| kv.clone());
        versions.push((revision, current));
        inconsistency
    }

    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub fn last_revision(&self) -> i64 {
        self.changes.last().map_or(1, |(revision, _)| *revision)
    }

    /// Returns the key's state right after `revision`.
    pub fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        let after = versions.partition_point(|(changed, _)| *changed <= revision);
        versions[..after].last()?.1.as_ref()
    }

    /// Returns the keys attached to `lease` right after `revision`. Scans all keys.
    pub fn keys_of(&self, lease: i64, revision: i64) -> Vec<Bytes> {
        let is_attached = |key: &&Bytes| self.at(key, revision).is_some_and(|kv| kv.lease == lease);
        self.keys.keys().filter(is_attached).cloned().collect()
    }
}

fn finding(message: String) -> Finding {
    Finding { guarantee: Guarantee::Agreement, message }
}
