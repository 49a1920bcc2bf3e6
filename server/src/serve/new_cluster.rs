//! `--force-new-cluster`: before a member starts, makes it the only one of its cluster, because the
//! majority was lost permanently.
//!
//! The flag takes effect once. Later starts with the flag ignore it, so that a flag left in a unit
//! file does not remove members that were added since.

use tenure_data::data_dir::{DataDir, Identity, Marker};
use tenure_data::ids::MemberId;
use tenure_data::stopped::{self, SoleMembership};
use tenure_disk::Disk;
use tenure_disk::store::Store;
use tenure_disk::wal::Wal;

use super::Error;
use crate::config::Config;

/// Removes all other members if `--force-new-cluster` is set. A marker file keeps the flag from
/// taking effect again on the following starts. A start without the flag removes the marker.
pub fn force(
    config: &Config,
    disk: &dyn Disk,
    data_dir: &DataDir,
    identity: &Identity,
    wal: &Wal,
    store: &Store,
) -> Result<(), Error> {
    if !config.force_new_cluster {
        // Clears the marker, so that the flag can take effect again at a later start.
        return Ok(data_dir.remove_marker(disk, Marker::Forced)?);
    }
    if data_dir.has_marker(Marker::Forced) {
        tracing::warn!(
            "--force-new-cluster was already applied at an earlier start and is ignored: remove it; if the \
             majority was lost again, start this member once without the flag, then restart it with the \
             flag"
        );
        return Ok(());
    }

    // The revision must be raised so that lost revisions are not reused. Record that first, in case
    // of a crash. This also applies to a single-member cluster, whose directory may be an old copy.
    let has_data = wal.state().last.is_some() || store.applied().is_some();
    data_dir.set_marker(disk, Marker::RaiseAfterForce, has_data)?;

    let membership = stopped::make_sole_member(identity.member.0, wal, store)?;
    log_outcome(identity.member, membership);
    Ok(data_dir.create_marker(disk, Marker::Forced)?)
}

/// Logs what `--force-new-cluster` did. `membership` is `None` if there was no other member.
fn log_outcome(member: MemberId, membership: Option<SoleMembership>) {
    let Some(SoleMembership { removed_members, dropped_entries }) = membership else {
        tracing::warn!("--force-new-cluster found no other member to remove; remove the flag");
        return;
    };

    let removed: Vec<String> = removed_members.iter().map(|id| MemberId(*id).to_string()).collect();
    tracing::warn!(
        %member, forgotten = removed.join(","), dropped_entries,
        "--force-new-cluster made this member the only member of its cluster; acknowledged writes that \
         it had not received are lost. Never start the other members with their old data: add new \
         members with `tenure member add`, and remove the flag"
    );
}
