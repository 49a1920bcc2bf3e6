//! An index of a session's keys by acquisition id, so that ending one acquisition does not read all
//! others. It follows from the records, so it is rebuilt at start and never stored. It does not
//! matter which version wrote the records, and apply never reads it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, LockQueued};

use crate::change::Key;
use crate::internal;

/// The keys of one lease's holders, waiters, leaders and candidates that carry an acquisition id.
/// Boxed, because most leases have none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AcquisitionKeys(Option<Box<Entries>>);

#[derive(Clone, Debug, Default, PartialEq)]
struct Entries {
    by_id: BTreeSet<(i64, Key)>,
    /// A deletion has no value from which the id could be read.
    by_key: BTreeMap<Key, i64>,
}

impl AcquisitionKeys {
    /// Returns the keys of one acquisition, which has one for each of its locks.
    pub fn get(&self, id: i64) -> impl Iterator<Item = &Key> {
        let following = self.0.iter().flat_map(move |entries| entries.by_id.range((id, Key::default())..));
        following.take_while(move |(other, _)| *other == id).map(|(_, key)| key)
    }

    /// Records the acquisition that `key` belongs to. The id 0 stands for none.
    pub(crate) fn set(&mut self, key: &Key, id: i64) {
        if let Some(entries) = &mut self.0
            && let Some((key, previous_id)) = entries.by_key.remove_entry(key)
        {
            entries.by_id.remove(&(previous_id, key));
            self.0.take_if(|entries| entries.by_key.is_empty());
        }

        if id != 0 {
            let entries = self.0.get_or_insert_default();
            entries.by_id.insert((id, key.clone()));
            entries.by_key.insert(key.clone(), id);
            debug_assert_eq!(entries.by_id.len(), entries.by_key.len());
        }
    }
}

/// The id in a `LockHolding`. Decoding the whole message would copy its labels.
#[derive(Message)]
struct HoldingId {
    #[prost(int64, tag = "8")]
    acquisition_id: i64,
}

/// Returns the acquisition id in a record, which is 0 if it is untracked or malformed. Returns
/// `None` for a key that never has one (docs/reference/key-layout.md).
pub(crate) fn acquisition_id(kv: &KeyValue) -> Option<i64> {
    let path = kv.key.strip_prefix(internal::PREFIX).filter(|_| kv.lease != 0)?;
    let mut segments = path.split(|byte| *byte == b'/');
    let kind = segments.next()?;
    // The second segment is the name of the lock or election.
    let role = segments.nth(1)?;

    let value = &kv.value[..];
    let id = match (kind, role, segments.next()?) {
        (b"lock", b"holder" | b"upgraded", _) => HoldingId::decode(value).map(|held| held.acquisition_id),
        (b"lock", b"queue", _) => LockQueued::decode(value).map(|queued| queued.acquisition_id),
        (b"election", b"candidate", _) | (b"election", b"term", b"leader") => {
            Candidate::decode(value).map(|candidate| candidate.acquisition_id)
        }
        _ => return None,
    };
    Some(id.unwrap_or(0))
}
