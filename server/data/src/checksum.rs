//! etcd's checksum of the history: a CRC-32C over all records in the order in which they were
//! written, in etcd's format. The same history has the same checksum in etcd and here. Callers
//! supply the records, from wherever they are stored.

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::internal::is_internal;
use tenure_state::level::INTERNAL_HISTORY;
use tenure_state::{Fatal, Machine, RecordId, Revision};

/// Checksum of the records added so far.
#[derive(Clone, Copy, Debug)]
pub struct Checksum(u32);

impl Checksum {
    pub fn start() -> Checksum {
        // etcd hashes the name of its bucket first.
        Checksum(crc32c::crc32c(b"key"))
    }

    pub fn add(&mut self, record_id: RecordId, record: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, &etcd_key(record_id));
        self.0 = crc32c::crc32c_append(self.0, record);
    }

    /// Adds data other than a record.
    pub fn add_bytes(&mut self, bytes: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, bytes);
    }

    pub fn value(self) -> u32 {
        self.0
    }
}

/// Selects the records that are part of a checksum. All members select the same ones, even if they
/// have removed different parts of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selection {
    /// Compaction floor. A record at or below it counts only if it is its key's value at `upto`, as
    /// in etcd.
    pub floor: Revision,
    pub upto: Revision,
    pub internal: Internal,
}

/// Selects the records of internal keys above the floor. Their history is compacted separately from
/// that of other keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Internal {
    /// All records. Used below the feature level at which the server removes this history.
    History,
    /// Only the keys' values at the end of the checksummed range.
    Values,
    Nothing,
}

impl Internal {
    /// Returns which records of internal keys to hash for a checksum at the current revision.
    pub fn newest(machine: &Machine) -> Internal {
        if machine.level() < INTERNAL_HISTORY { Internal::History } else { Internal::Values }
    }
}

impl Selection {
    /// Returns whether a record is part of the checksum. The record must lie at or before `upto`,
    /// and `upto` must not lie below the machine's compaction floor.
    pub fn includes(self, machine: &Machine, record_id: RecordId, record: &Bytes) -> Result<bool, Fatal> {
        let is_above_floor = record_id.revision() > self.floor;
        if is_above_floor && self.internal == Internal::History {
            return Ok(true);
        }

        let kv = KeyValue::decode(record.clone())
            .map_err(|error| Fatal(format!("cannot decode the record {record_id:?}: {error}")))?;
        let is_internal_key = is_internal(&kv.key);
        if is_above_floor && !is_internal_key {
            return Ok(true);
        }
        if is_internal_key && self.internal == Internal::Nothing {
            return Ok(false);
        }

        // Each member deletes compacted records at its own pace, so include this record only if it
        // is the key's live value.
        let live_record = machine.index().get(&kv.key).and_then(|history| history.at(self.upto));
        Ok(live_record == Some(record_id))
    }
}

/// Encodes a record's id as etcd does: revision, underscore, sub-revision, and `t` for a
/// tombstone.
fn etcd_key(record_id: RecordId) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.extend_from_slice(&record_id.main.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(record_id.sub).to_be_bytes());
    if record_id.tombstone {
        key.push(b't');
    }
    key
}
