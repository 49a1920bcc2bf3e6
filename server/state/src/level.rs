//! The cluster's feature level, which decides which replicated behavior is active. During an
//! upgrade, members of different versions apply the same log and must reach the same state. New
//! behavior therefore waits until every member knows it.
//!
//! # Changing replicated behavior
//!
//! - Add a constant below, with the level of the coming release as its value. Raise [`LATEST`] if
//!   that level was released before.
//! - In apply, take the new path only if `machine.level() >= THE_CONSTANT`, otherwise the old one.
//! - Write stored state that earlier versions do not know only under the same condition.
//! - Give new commands and fields their level in [`required`]. The server proposes no command above
//!   the cluster's level.
//!
//! The leader raises the level with a log entry once all started members have answered that they
//! know it. A new cluster reaches it within moments, an upgraded one when its last member is
//! replaced.
//!
//! A member serves only at [`OLDEST`] or above. Every log starts at level 0, so apply and loading
//! keep the earlier levels.

use bytes::Bytes;
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;

use crate::change::Write;
use crate::records::Fatal;
use crate::stored;

/// The highest level that this version can apply.
pub const LATEST: u32 = 11;

/// The lowest level at which this version serves, and shares a cluster with another version.
pub const OLDEST: u32 = 10;

/// Minimum level at which a proposal that reaches the log twice is applied only once: see
/// [`crate::Machine::deduplicate_proposal`].
pub const PROPOSALS_ONCE: u32 = 1;

/// Minimum level at which the server removes the history of its own keys by itself, and at which
/// its own entries are applied although the store is out of space: see [`crate::internal`].
pub const INTERNAL_HISTORY: u32 = 1;

/// Minimum level at which users and roles can be changed, and at which leases of the server's own
/// services are marked as such.
pub const AUTH: u32 = 2;

/// Minimum level at which the record of a change has the user who made it: see
/// [`crate::changed_by`].
pub const CHANGED_BY: u32 = 3;

/// Minimum level at which a log entry can raise the revision after a recovery.
pub const REVISION_RAISE: u32 = 5;

/// Minimum level at which a lease without keys belongs to the user who granted it, and at which
/// sessions that earlier versions opened without authentication remain usable with it.
pub const LEASE_OWNERS: u32 = 5;

/// Minimum level at which only its owner can attach the first key to a lease, and at which the
/// owner of a session needs no permission for the keys that it already has.
pub const OWNER_RIGHTS: u32 = 6;

/// Minimum level at which the age of the history is replicated, and at which automatic compactions
/// keep the latest events of the v2 tree.
pub const RETENTION: u32 = 7;

/// Minimum level at which the event history is recorded: see [`crate::events`].
pub const EVENT_HISTORY: u32 = 7;

/// Minimum level at which a lease can end with its last key: see [`crate::Lease::ends_with_keys`].
pub const LEASES_END_WITH_KEYS: u32 = 7;

/// Minimum level at which raises of the revision are recorded, and each term has one before its
/// first grant. Earlier versions would count the skipped revisions towards a retention.
pub const CLOCK_TOKENS: u32 = 10;

/// Minimum level at which the peer port requires a secret. Below it, a member must still accept an
/// earlier version, which sends none, to catch up and learn that it cannot serve in this cluster.
pub const PEER_SECRET: u32 = 10;

/// Minimum level at which a user can be granted a [built-in role](crate::auth::BUILT_IN_ROLES).
pub const BUILT_IN_ROLES: u32 = 11;

/// Minimum level at which members publish their memory, and so at which that limits the data.
pub const MEMORY_QUOTA: u32 = 11;

/// Returns the minimum feature level at which a command may be proposed.
///
/// A test counts the fields of all commands, so that a new one fails until it has a level here.
pub fn required(command: &Command) -> u32 {
    match &command.operation {
        // No version can apply a command without an operation.
        None => u32::MAX,
        Some(Operation::MemberPublish(publish)) if publish.memory.is_some() => MEMORY_QUOTA,
        // Every version knows these, and a cluster needs them to reach a higher level. An earlier
        // version that joins later is meant to stop at the raise.
        Some(Operation::LevelRaise(_) | Operation::MemberPublish(_)) => 0,
        Some(_) => OLDEST,
    }
}

/// Returns an error if this version does not support the feature level. Applying entries at an
/// unsupported level would make this member diverge.
pub(crate) fn check(level: u32) -> Result<u32, Fatal> {
    if level <= LATEST {
        return Ok(level);
    }
    Err(Fatal(format!(
        "the cluster has feature level {level}, but this version supports only up to {LATEST}; upgrade this member"
    )))
}

/// Returns the write that persists the feature level.
pub(crate) fn write(level: u32) -> Write {
    Write::Meta {
        key: Bytes::from_static(stored::LEVEL),
        value: Some(Bytes::copy_from_slice(&level.to_be_bytes())),
    }
}

/// Decodes the stored feature level, and checks that this version supports it.
pub(crate) fn read(stored: &[u8]) -> Result<u32, Fatal> {
    let level = stored.try_into().map_err(|_| Fatal("the stored feature level is damaged".into()))?;
    check(u32::from_be_bytes(level))
}
