//! Rebuilds the machine from the store, at start and after installing another member's snapshot.
//! Records are loaded in the order in which they were written, then the other state. Records that
//! were compacted but not yet removed are loaded too; a sweep finds and removes them.

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::AlarmMember;
use tenure_proto::internal::{
    AppliedProposals, StoredAuth, StoredLease, StoredMember, StoredRole, StoredUser,
};
use tenure_proto::mvccpb::KeyValue;

use crate::acquisition_keys::acquisition_id;
use crate::change::{Key, LeaseId};
use crate::index::{History, Newest};
use crate::internal;
use crate::level;
use crate::machine::Machine;
use crate::record_cache::CachedRecord;
use crate::records::Fatal;
use crate::revision::{RecordId, Revision};
use crate::stored;

/// A machine being loaded.
pub struct Load {
    machine: Machine,
    /// All changes that attached a key to a lease, including superseded ones. They are kept until
    /// the end because leases are loaded after the records. Each has its acquisition id, if any.
    leased: Vec<(Key, LeaseId, Option<i64>)>,
}

impl Load {
    /// Starts a load. `revision` and `compacted` are the values stored with the applied index.
    pub fn new(record_bytes_max: usize, revision: Revision, compacted: Revision) -> Load {
        let mut machine = Machine::new(record_bytes_max);
        machine.restore_revisions(revision, compacted);
        Load { machine, leased: Vec::new() }
    }

    /// Adds a stored key-value record to the index. Records must be added in ascending order of id.
    pub fn record(&mut self, record_id: RecordId, record: Bytes) -> Result<(), Fatal> {
        let kv = KeyValue::decode(record.clone()).map_err(|error| {
            Fatal(format!(
                "cannot decode the record of revision {}.{}: {error}",
                record_id.main, record_id.sub
            ))
        })?;

        let newest = Newest {
            main: record_id.main,
            create: kv.create_revision,
            version: if record_id.tombstone { 0 } else { kv.version },
            lease: kv.lease,
            sub: record_id.sub,
            size: record.len() as u32,
            record: CachedRecord::default(),
        };
        let (key, previous) = self.machine.index_mut().push(&kv.key, newest, record);
        let acquisition_id = acquisition_id(&kv);
        let stays = acquisition_id.is_none() && previous.is_some_and(|previous| previous.lease == kv.lease);
        if kv.lease != 0 && !stays {
            self.leased.push((key, LeaseId(kv.lease), acquisition_id));
        }

        // The revision is at least that of every record. The compaction floor stays as it is.
        self.machine.restore_revisions(record_id.revision(), Revision(0));
        Ok(())
    }

    /// Returns the memory that the data counts for so far.
    pub fn memory_bytes(&self) -> u64 {
        self.machine.memory_use().total()
    }

    /// Adds one metadata entry: replicated state other than clients' keys.
    pub fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fatal> {
        let decode_error =
            |error: prost::DecodeError| Fatal(format!("cannot decode the stored state {key:?}: {error}"));
        let member_id = |id: &[u8]| {
            let id =
                id.try_into().map_err(|_| Fatal(format!("invalid member id in the stored key {key:?}")))?;
            Ok(u64::from_be_bytes(id))
        };

        match key {
            [stored::LEASE, ..] => {
                self.machine.leases.restore(StoredLease::decode(value).map_err(decode_error)?)
            }
            [stored::MEMBER, ..] => {
                self.machine.members.restore(StoredMember::decode(value).map_err(decode_error)?)
            }
            [stored::REMOVED, id @ ..] => self.machine.members.restore_removed(member_id(id)?),
            [stored::PROPOSALS, id @ ..] => {
                let applied = AppliedProposals::decode(value).map_err(decode_error)?;
                self.machine.proposals.restore(member_id(id)?, applied)?;
            }
            stored::AUTH => self.machine.auth.restore(StoredAuth::decode(value).map_err(decode_error)?),
            stored::SIGNING_KEY => self.machine.auth.restore_signing_key(value),
            [stored::USER, ..] => {
                self.machine.auth.restore_user(StoredUser::decode(value).map_err(decode_error)?);
            }
            [stored::ROLE, ..] => {
                self.machine.auth.restore_role(StoredRole::decode(value).map_err(decode_error)?);
            }
            // The caller has read this entry and passed its values to `Load::new`.
            stored::APPLIED => {}
            stored::RESTORE_COMPLETED => self.machine.restore_completed = true,
            stored::LEVEL => self.machine.restore_level(level::read(value)?),
            stored::INTERNAL_FLOOR => self.machine.set_internal_floor(internal::decode_floor(value)?),
            stored::V2_FLOOR => {
                self.machine.retention.v2_floor = Some(Message::decode(value).map_err(decode_error)?)
            }
            stored::SKIPS => self.machine.skips = Message::decode(value).map_err(decode_error)?,
            stored::REVISION_AGES => {
                self.machine.retention.ages = Message::decode(value).map_err(decode_error)?
            }
            [stored::EVENT, ..] => self.machine.events.insert(&Message::decode(value).map_err(decode_error)?),
            stored::EVENT_PROGRESS => {
                self.machine.events.progress = Message::decode(value).map_err(decode_error)?
            }
            [stored::ALARM, ..] => {
                self.machine.alarms.restore(AlarmMember::decode(value).map_err(decode_error)?)
            }
            _ => {
                return Err(Fatal(format!(
                    "the store contains the key {key:?}, which is unknown to this version"
                )));
            }
        }
        Ok(())
    }

    /// Attaches keys to their leases and returns the machine. The caller must run
    /// [`Machine::sweep`] to remove any compacted records that were still in the store.
    pub fn finish(mut self) -> Machine {
        self.machine.auth.finish_restore();

        for (key, lease, acquisition_id) in self.leased {
            // Only the lease of the key's current value counts, and its last acquisition id.
            let newest = self.machine.index().get(&key).and_then(History::live);
            if newest.is_some_and(|newest| newest.lease == lease.0) {
                self.machine.leases.move_key(&key, LeaseId(0), lease, acquisition_id);
            }
        }
        self.machine
    }
}
