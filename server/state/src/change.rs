//! The results of a command as data: events for watchers, effects for the lessor, writes for the
//! store.

use std::sync::Arc;

use bytes::Bytes;
use tenure_proto::etcdserverpb::AlarmMember;
use tenure_proto::mvccpb;

use crate::revision::{RecordId, Revision};

/// A key, shared between index, leases and events.
pub type Key = Arc<[u8]>;

/// An etcd lease id; never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// One key written or deleted, as stored in history.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub record_id: RecordId,
    pub key: Key,
    /// The encoded `mvccpb.KeyValue`. For a deletion it contains only the key.
    pub record: Bytes,
    pub previous: Previous,
}

/// The key's state before the event's revision.
#[derive(Clone, Debug, PartialEq)]
pub enum Previous {
    /// The key did not exist.
    Nothing,
    Record(Bytes),
    /// The key existed, but its record is not in memory. Read it from the store.
    At(RecordId),
}

impl Event {
    /// Returns the event's `kv` as etcd sends it. For a deletion it has only the key and the
    /// revision.
    pub fn key_value(&self) -> mvccpb::KeyValue {
        use prost::Message;

        if self.record_id.tombstone {
            let key = Bytes::copy_from_slice(&self.key);
            return mvccpb::KeyValue { key, mod_revision: self.record_id.main, ..Default::default() };
        }
        mvccpb::KeyValue::decode(self.record.clone()).expect("the machine encoded this record")
    }
}

/// All events of one revision, in order. Never empty.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: Revision,
    pub events: Box<[Event]>,
}

/// An effect of an applied command that other components must process, in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Changed(Arc<Change>),
    /// `epoch` is the index of the entry that set the lease's time: a grant or a checkpoint.
    LeaseGranted {
        id: LeaseId,
        ttl_s: i64,
        epoch: u64,
    },
    LeaseCheckpointed {
        id: LeaseId,
        remaining_s: i64,
        epoch: u64,
    },
    LeaseGone {
        id: LeaseId,
    },
    /// A proposed expiry no longer applied. The lease still exists.
    ExpiryDropped {
        id: LeaseId,
    },
    Compacted {
        revision: Revision,
        physical: bool,
    },
    /// The history of internal keys before `revision` was removed. That of clients' keys remains.
    InternalCompacted {
        revision: Revision,
    },
    /// The store skipped to `revision`. The skipped revisions have no changes.
    RevisionRaised {
        revision: Revision,
    },
    AlarmRaised(AlarmMember),
    AlarmCleared(AlarmMember),
    MemberPublished {
        id: u64,
    },
    /// Users, roles or their permissions changed, or authentication was enabled or disabled.
    AuthChanged,
    /// Members were added, removed or changed. `voters`: the set of voters changed.
    MembersChanged {
        voters: bool,
    },
}

/// One write to the store. All writes of a command are committed atomically.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    Record {
        at: RecordId,
        bytes: Bytes,
    },
    /// Removes a superseded record after a compaction.
    DropRecord {
        at: RecordId,
    },
    /// Writes state other than clients' keys, or deletes it if `value` is `None`. [`crate::stored`]
    /// defines the keys.
    Meta {
        key: Bytes,
        value: Option<Bytes>,
    },
}
