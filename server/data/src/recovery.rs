//! Remembers across crashes that a member must raise its cluster's revision before it serves.
//!
//! The record is a file beside the replicated state, so that an earlier version of the server can
//! still start on a restored backup of its own.

use tenure_disk::Disk;
use tenure_disk::wal::Wal;

use crate::data_dir::{DataDir, Error, Marker};
use crate::restore::RESTORED_LOG_ID;

/// An operation after which acknowledged revisions may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    Restore,
    ForcedNewCluster,
}

/// Returns the pending recovery (a restore or a forced new cluster) for which the revision must be
/// raised, and updates the marker files. Call this before Raft starts.
pub fn begin(disk: &dyn Disk, data_dir: &DataDir, wal: &Wal) -> Result<Option<Recovery>, Error> {
    // The first start after a restore turns `Restored` into `RaiseAfterRestore`. If the log has
    // grown since the restore, an earlier release has already served clients from this directory.
    // Do not raise the revision then, because that would compact their history.
    if data_dir.has_marker(Marker::Restored) && is_unused(wal) {
        data_dir.create_marker(disk, Marker::RaiseAfterRestore)?;
    }
    data_dir.remove_marker(disk, Marker::Restored)?;

    if data_dir.has_marker(Marker::RaiseAfterForce) {
        return Ok(Some(Recovery::ForcedNewCluster));
    }
    Ok(data_dir.has_marker(Marker::RaiseAfterRestore).then_some(Recovery::Restore))
}

/// Returns whether the log has no more entries than a restore writes.
pub fn is_unused(wal: &Wal) -> bool {
    wal.state().last.is_none_or(|last| last.index <= RESTORED_LOG_ID.index)
}

/// Removes the markers of a pending recovery. Call this before the first client is served.
pub fn finish(disk: &dyn Disk, data_dir: &DataDir) -> Result<(), Error> {
    data_dir.remove_marker(disk, Marker::RaiseAfterRestore)?;
    data_dir.remove_marker(disk, Marker::RaiseAfterForce)
}
