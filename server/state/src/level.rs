//! The cluster's feature level, which decides which replicated behavior is active. During an
//! upgrade, members of different versions apply the same log and must reach the same state. New
//! behavior therefore waits until every member knows it.
//!
//! # Changing replicated behavior
//!
//! - Add a constant below, with the level of the coming release as its value. Raise [`LATEST`] if
//!   that level was released before.
//! - In apply, take the new path only if `machine.level() >= THE_CONSTANT`, otherwise the old one.
//! - Propose or write commands, fields and stored state that earlier versions do not know only
//!   under the same condition. A proposer checks `view.machine().level()`.
//!
//! The leader raises the level with a log entry once all members have answered that they know it. A
//! new cluster reaches it within moments, an upgraded one when its last member is replaced.

use bytes::Bytes;

use crate::change::Write;
use crate::records::Fatal;
use crate::stored;

/// The highest level that this version can apply.
pub const LATEST: u32 = 5;

/// Minimum level at which a proposal that reaches the log twice is applied only once: see
/// [`crate::Machine::admit`].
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

/// Minimum level at which instances can be registered as remote, and policies can have a check.
/// Earlier versions drop both when they write such a record.
pub const REMOTE_INSTANCES: u32 = 4;

/// Minimum level at which acquisitions can be tracked. Earlier versions would grant a lock or start
/// a term while a revoked holder is still working.
pub const TRACKED_ACQUISITIONS: u32 = 5;

/// Minimum level at which a log entry can raise the revision after a recovery.
pub const REVISION_RAISE: u32 = 5;

/// Returns an error if this version does not know the level. A member that applied its entries
/// anyway would diverge from the others.
pub(crate) fn check(level: u32) -> Result<u32, Fatal> {
    if level <= LATEST {
        return Ok(level);
    }
    Err(Fatal(format!(
        "the cluster has feature level {level} and this version knows only up to {LATEST}; upgrade this member"
    )))
}

pub(crate) fn write(level: u32) -> Write {
    Write::Meta {
        key: Bytes::from_static(stored::LEVEL),
        value: Some(Bytes::copy_from_slice(&level.to_be_bytes())),
    }
}

pub(crate) fn read(stored: &[u8]) -> Result<u32, Fatal> {
    let level = stored.try_into().map_err(|_| Fatal("the stored feature level is damaged".into()))?;
    check(u32::from_be_bytes(level))
}
