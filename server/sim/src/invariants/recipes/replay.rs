//! Follows the stored revisions, and shows each with the keys that existed before it.

use std::collections::BTreeMap;

use prost::Message;
use tenure_proto::mvccpb::KeyValue;

use crate::history::History;

pub const INTERNAL: &str = "/_tenure/";

pub type Keys = BTreeMap<String, KeyValue>;

#[derive(Default)]
pub struct Replay {
    pub keys: Keys,
    revision: i64,
}

/// The changes of one revision.
pub struct Change<'a> {
    pub revision: i64,
    /// Time at which the first member applied it.
    pub ms: u64,
    pub before: &'a Keys,
    pub puts: Keys,
    /// With their last values.
    pub deleted: Keys,
}

impl Replay {
    /// Passes each new revision to `check`, and applies it to `keys`.
    pub fn advance(
        &mut self,
        history: &History,
        mut check: impl FnMut(&Change<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        // An empty store is at revision 1, so the first commit has revision 2.
        for revision in history.between(self.revision.max(1), history.last()) {
            let commit = history.at(revision).ok_or_else(|| format!("revision {revision} was never seen"))?;
            let ms = commit.applied_at.ms;
            let mut change =
                Change { revision, ms, before: &self.keys, puts: Keys::new(), deleted: Keys::new() };

            for event in &commit.events {
                let key = String::from_utf8_lossy(&event.kv.key).into_owned();
                if event.record_id.tombstone {
                    change.deleted.extend(self.keys.get(&key).map(|kv| (key, kv.clone())));
                } else {
                    change.puts.insert(key, event.kv.clone());
                }
            }
            check(&change).map_err(|error| format!("at revision {revision}, {error}"))?;

            let Change { puts, deleted, .. } = change;
            for key in deleted.keys() {
                self.keys.remove(key);
            }
            self.keys.extend(puts);
            self.revision = revision;
        }
        Ok(())
    }
}

impl Change<'_> {
    /// Returns the new keys.
    pub fn created(&self) -> impl Iterator<Item = (&String, &KeyValue)> {
        self.puts.iter().filter(|(_, kv)| kv.create_revision == self.revision)
    }

    /// Returns the keys with this prefix that exist both before and after the revision.
    pub fn kept<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a KeyValue)> {
        below(self.before, prefix).filter(|(key, _)| !self.deleted.contains_key(*key))
    }
}

pub fn below<'a>(keys: &'a Keys, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a KeyValue)> {
    keys.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix))
}

/// Returns the segments of an internal key, and none for other keys.
pub fn segments(key: &str) -> Vec<&str> {
    key.strip_prefix(INTERNAL).map(|rest| rest.split('/').collect()).unwrap_or_default()
}

/// Returns the name of the lock or election if `key` is a holder key.
pub fn held_name(key: &str) -> Option<&str> {
    match segments(key)[..] {
        ["lock", name, "holder" | "upgraded", ..] | ["election", name, "term", "leader", _] => Some(name),
        _ => None,
    }
}

pub fn decode<T: Message + Default>(kv: &KeyValue) -> T {
    T::decode(kv.value.clone()).unwrap_or_else(|error| panic!("cannot decode {kv:?}: {error}"))
}
