//! Counts the memory that the replicated data takes on a member, for the quota of memory. The figures
//! include what leading adds, and room for the worst that can happen to the data: the deletion of all
//! keys in one revision, or a second copy that is loaded from a snapshot.
//!
//! They are estimates that later versions may change: apply must never depend on them.
//! `clients/cli/tests/cli/runaway.rs` compares them with the memory that members really take.

use crate::internal::{V2_PREFIX, is_internal};
use crate::machine::Machine;

/// A key's entry in the index, without its bytes.
const ENTRY_BYTES: u64 = 256;
/// The event, the record and the queued write of a key's deletion, without the two copies of its bytes.
const DELETION_BYTES: u64 = 448;
/// A key's place on its lease.
const ATTACHMENT_BYTES: u64 = 64;
/// The work item, the indexes and the decoded value of a recipe's key, without the value's bytes.
const RECIPE_BYTES: u64 = 512;
/// An older version of a key, in a queue that may be half empty, or is being copied.
pub(crate) const VERSION_BYTES: u64 = 64;
/// A lease, with its timers on the leader.
const LEASE_BYTES: u64 = 1_024;

/// The most that a new session, lock, candidate or instance usually adds.
pub const NEW_SUBJECT_BYTES: u64 = LEASE_BYTES + 2 * (ENTRY_BYTES + DELETION_BYTES + RECIPE_BYTES);

/// The memory that counts against the quota, in bytes. The history of the server's own keys has another limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUse {
    pub keys: u64,
    /// Older versions and deleted keys.
    pub history: u64,
    pub leases: u64,
}

impl MemoryUse {
    /// Returns the part that no compaction frees.
    pub fn live(self) -> u64 {
        self.keys + self.leases
    }

    pub fn total(self) -> u64 {
        self.live() + self.history
    }
}

impl Machine {
    pub fn memory_use(&self) -> MemoryUse {
        let (keys, history) = self.index().memory_bytes();
        MemoryUse { keys, history, leases: self.leases().len() as u64 * LEASE_BYTES }
    }
}

/// Returns the memory of a client's key that does not exist yet.
pub fn of_new_key(key: &[u8]) -> u64 {
    ENTRY_BYTES + DELETION_BYTES + 3 * key.len() as u64
}

/// Returns the memory of a key that exists, with a record of this size.
pub(crate) fn of_live_key(key: &[u8], record_bytes: u32, has_lease: bool) -> u64 {
    let is_of_recipe = is_internal(key) && !key.starts_with(V2_PREFIX);
    let recipe_bytes = if is_of_recipe { RECIPE_BYTES + 2 * u64::from(record_bytes) } else { 0 };
    of_new_key(key) + recipe_bytes + u64::from(has_lease) * ATTACHMENT_BYTES
}

pub(crate) fn of_deleted_key(key: &[u8]) -> u64 {
    ENTRY_BYTES + key.len() as u64
}
