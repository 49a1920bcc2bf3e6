//! The revisions that the cluster has stored at the end of a run, indexed so that a key's state at
//! any revision is found quickly. It checks nothing, and accepts inconsistent revisions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::Interval;

/// A change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub is_deletion: bool,
    /// For a deletion, only the key and the revision are set.
    pub kv: KeyValue,
    /// Set only in the responses of watches.
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    pub fn put(kv: KeyValue) -> Event {
        Event { is_deletion: false, kv, prev_kv: None }
    }

    pub fn deletion(key: Bytes, revision: i64) -> Event {
        let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
        Event { is_deletion: true, kv, prev_kv: None }
    }

    pub fn revision(&self) -> i64 {
        self.kv.mod_revision
    }

    pub fn without_prev_kv(&self) -> Event {
        Event { is_deletion: self.is_deletion, kv: self.kv.clone(), prev_kv: None }
    }
}

/// The events of one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: i64,
    /// Empty if the revision changed only keys that are not checked.
    pub events: Vec<Event>,
}

/// The keys at a first revision, and all later changes.
#[derive(Default)]
pub struct FinalHistory {
    first_revision: i64,
    changes: Vec<Change>,
    /// States of each key by revision; `None` is a deletion.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// Keys that were attached to each lease at any time.
    leased_keys: BTreeMap<i64, BTreeSet<Bytes>>,
}

impl FinalHistory {
    /// Creates the history of a store that was empty at first, and so at revision 1.
    pub fn new(changes: Vec<Change>) -> FinalHistory {
        FinalHistory::after(1, Vec::new(), changes)
    }

    /// Creates the history of a store that contained `pairs` at `first_revision`.
    pub fn after(first_revision: i64, pairs: Vec<KeyValue>, changes: Vec<Change>) -> FinalHistory {
        let mut history = FinalHistory { first_revision, ..FinalHistory::default() };
        for pair in pairs {
            history.index(first_revision, &Event::put(pair));
        }
        for change in &changes {
            for event in &change.events {
                history.index(change.revision, event);
            }
        }

        history.changes = changes;
        history
    }

    fn index(&mut self, revision: i64, event: &Event) {
        let kv = &event.kv;
        let state = (!event.is_deletion).then(|| kv.clone());
        self.keys.entry(kv.key.clone()).or_default().push((revision, state));

        if kv.lease != 0 {
            self.leased_keys.entry(kv.lease).or_default().insert(kv.key.clone());
        }
    }

    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub fn first_revision(&self) -> i64 {
        self.first_revision
    }

    pub fn last_revision(&self) -> i64 {
        self.changes.last().map_or(self.first_revision, |change| change.revision)
    }

    /// Returns the key's state right after `revision`.
    pub fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let states = self.keys.get(key)?;
        let after = states.partition_point(|(changed, _)| *changed <= revision);
        states[..after].last()?.1.as_ref()
    }

    /// Returns the pairs in a range right after `revision`, ordered by key. The range is in etcd's
    /// notation.
    pub fn range(&self, key: &[u8], range_end: &[u8], revision: i64) -> Vec<KeyValue> {
        let interval = Interval::new(key, range_end);
        let keys = self.keys.range::<[u8], _>(interval.bounds());
        keys.filter_map(|(key, _)| self.at(key, revision)).cloned().collect()
    }

    /// Returns the keys that are attached to `lease` right after `revision`, in order.
    pub fn keys_of(&self, lease: i64, revision: i64) -> Vec<Bytes> {
        let is_attached = |key: &&Bytes| self.at(key, revision).is_some_and(|kv| kv.lease == lease);
        self.leased_keys.get(&lease).into_iter().flatten().filter(is_attached).cloned().collect()
    }
}
