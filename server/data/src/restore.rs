//! Restores a backup into a data directory, offline. Keys and their revisions are kept. The
//! result is a seed, from which the server founds a new cluster: see [`crate::recovery`].
//!
//! Until then, the directory has the backup's cluster id. Nothing here may depend on the time, because
//! members that restore the same file must get the same state.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_disk::backup::Item;
use tenure_disk::store::{InstallError, Installer, OpenError, Store, StoreOptions};
use tenure_disk::wal::{self, LogId, Wal, WalOptions, Workers};
use tenure_disk::{Disk, Files};
use tenure_proto::internal::{Applied, Freshness, Node, ReplacedCluster, StoredLease, StoredSeed};
use tenure_state::{raise, stored};

use crate::backup::{self, VerifiedBackup};
use crate::bootstrap::Bootstrap;
use crate::data_dir::{self, DataDir, Identity, Marker};
use crate::ids::ClusterId;
use crate::recovery::{self, Holders};
use crate::{first_state, load};

/// Position of the restored state in the new cluster's log. It comes after the entry with which an
/// empty cluster is founded, so that the two cannot be confused.
pub(crate) const RESTORED_LOG_ID: LogId = LogId { term: 1, node: 0, index: 1 };

/// Settings for a restore.
pub struct Plan {
    pub bootstrap: Bootstrap,
    /// The members of `bootstrap` are those of the new cluster, whatever the server's flags say.
    pub has_members: bool,
    pub data_dir: PathBuf,
    /// Directory of the Raft log; `None` places it within `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// Number of revisions to skip. It must be at least the number of revisions that the old
    /// cluster may have reached after the backup. With `None`, the cluster chooses at its start.
    pub bump: Option<i64>,
    /// Marks everything before the new revision as compacted, so that clients that know the old
    /// cluster do not wait for events that never come.
    pub mark_compacted: bool,
    /// A cluster that the operator has declared lost. Its members stop when they reach the new one.
    pub replaces: Option<ClusterId>,
    /// The backup's cluster is not lost, even if the new one has its peer URLs.
    pub is_rehearsal: bool,
}

/// Result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    pub holders: Holders,
    /// Limits of this restore that the operator has to know.
    pub warnings: Vec<&'static str>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Backup(#[from] backup::Error),
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error(transparent)]
    Seed(#[from] recovery::Error),
    #[error(transparent)]
    Log(#[from] wal::OpenError),
    #[error("cannot write the log in {}: {source}; check the disk and its free space", dir.display())]
    WriteLog { dir: PathBuf, source: std::io::Error },
    #[error(
        "--bump-revision={bump} added to revision {revision} exceeds the maximum revision; choose a smaller value"
    )]
    BumpTooLarge { bump: i64, revision: i64 },
}

/// Restores a backup into a new data directory. `input` must be the file that `verified` describes.
///
/// The plan is validated before anything is written. After a later failure, the directory stays
/// marked as unfinished, so that no member can start from it.
pub fn restore(plan: &Plan, verified: &VerifiedBackup, input: impl Read) -> Result<Restored, Error> {
    let identity = plan.bootstrap.founder_identity(ClusterId(verified.head.cluster));
    let applied = initial_applied(plan, verified, &identity)?;
    if let Some(wal_dir) = &plan.wal_dir {
        data_dir::check_empty(wal_dir)?;
    }

    let disk = Arc::new(Files);
    let data_dir = DataDir::for_restore(&*disk, &plan.data_dir)?;
    let store = Store::open(&data_dir.state_dir(), StoreOptions::default())?;
    copy_state(store.begin_install()?, verified, input, &applied)?;
    let holders = Holders::read(&verified.machine, &store, None);
    drop(store);

    let log_dir = plan.wal_dir.clone().unwrap_or_else(|| data_dir.log_dir());
    create_log(disk.clone(), &log_dir)?;

    // The directory becomes usable only now that store and log are complete.
    data_dir.claim(&*disk, &identity)?;
    recovery::write_seed_file(&*disk, &data_dir, &describe_seed(plan, verified))?;
    let raises_at_first_start = plan.bump.is_none();
    data_dir.set_marker(&*disk, Marker::Restored, raises_at_first_start)?;
    data_dir.finish_restore(&*disk)?;
    Ok(Restored { holders, warnings: warnings(plan, verified) })
}

fn warnings(plan: &Plan, verified: &VerifiedBackup) -> Vec<&'static str> {
    let freshness = verified.head.freshness();
    let mut warnings = Vec::new();
    if freshness == Freshness::Unconfirmed {
        warnings.push("no quorum confirmed that this backup was current; check whether a later one exists");
    }

    if !verified.machine.auth().is_enabled() {
        warnings.push(
            "this backup has no authentication, so any client can read and change the restored data; to \
             enable it, start the members with --initial-auth or a root password, or run `tenure auth enable`",
        );
    }

    if verified.machine.revision().0 >= raise::TICKS.end {
        warnings.push(
            "revisions keep more than 14 digits, which clients in Lua, such as APISIX, round; only a copy with \
             `tenure migrate --no-raise` lowers them",
        );
    } else if plan.bump.is_none() && freshness == Freshness::Unknown {
        warnings.push(
            "this backup is from version 0.2.0 or earlier; if its cluster was later restored, forced or \
             migrated by 0.2.0, its tokens had 16 digits: then start the members with \
             --revision-skip=microseconds, or tokens go backwards",
        );
    }

    warnings.push(match plan.bump {
        Some(_) => "with --bump-revision, fencing tokens repeat unless the number exceeds the lost history",
        None => "the first start raises the revision according to the time; check the members' clocks",
    });
    warnings
}

/// Builds the initial log position, membership and revisions of the restored cluster. The result is
/// identical on all members.
fn initial_applied(plan: &Plan, verified: &VerifiedBackup, identity: &Identity) -> Result<Applied, Error> {
    let old_revision = verified.machine.revision().0;
    let bump = plan.bump.unwrap_or_else(|| raise::offline_margin(verified.machine.revision()));
    // The limit applies only to a bump, so that any backup can be restored at its own revision.
    let revision = match old_revision.checked_add(bump) {
        Some(revision) if bump == 0 || revision < raise::REQUESTED_MAX.0 => revision,
        _ => return Err(Error::BumpTooLarge { bump, revision: old_revision }),
    };
    let compacted = if plan.mark_compacted { revision } else { verified.machine.compacted().0 };

    let node = |(id, peer_urls): (&u64, &Vec<String>)| Node {
        id: *id,
        peer_urls: peer_urls.clone(),
        voter_wanted: true,
    };
    let members: Vec<Node> = identity.first_members.iter().map(node).collect();
    Ok(first_state::applied(load::to_position(RESTORED_LOG_ID), &members, revision, compacted))
}

fn describe_seed(plan: &Plan, verified: &VerifiedBackup) -> StoredSeed {
    let VerifiedBackup { head, machine, .. } = verified;
    let node =
        |member: &tenure_state::Member| Node { peer_urls: member.peer_urls.clone(), ..Node::default() };

    let is_initial = head.cluster == 0;
    let mut source = if is_initial {
        "the empty state of `tenure init`".to_owned()
    } else {
        format!("a backup of cluster {} at revision {}", ClusterId(head.cluster), machine.revision())
    };
    if let Some(bump) = plan.bump {
        source += &format!(", with --bump-revision={bump}");
    }

    let members = machine.members().iter().map(|member| member.id).collect();
    let latest =
        ReplacedCluster { cluster: head.cluster, members, has_other_members: true, is_presumed: false };
    let lineage: Vec<_> = std::iter::once(latest).chain(head.replaced.iter().cloned()).collect();
    let replaced = match plan.replaces {
        Some(ClusterId(cluster)) if cluster == head.cluster => lineage.clone(),
        Some(ClusterId(cluster)) => {
            vec![ReplacedCluster { cluster, has_other_members: true, ..ReplacedCluster::default() }]
        }
        None => Vec::new(),
    };

    StoredSeed {
        has_members: plan.has_members,
        former_members: machine.members().iter().map(node).collect(),
        source,
        source_cluster: head.cluster,
        replaced,
        replaced_in_place: if plan.is_rehearsal { Vec::new() } else { lineage },
        is_initial,
    }
}

/// Copies a backup into the new store. Metadata that is specific to the old cluster is dropped (see
/// [`restored_meta_value`]), and the new members are added.
fn copy_state(
    mut installer: Installer,
    verified: &VerifiedBackup,
    input: impl Read,
    applied: &Applied,
) -> Result<(), Error> {
    // The installer needs ascending keys, so the metadata is merged with the new members first.
    let mut metadata: BTreeMap<Bytes, Bytes> =
        applied.membership.iter().flat_map(|membership| first_state::members(&membership.nodes)).collect();
    let mut reader = verified.reopen(input)?;
    for item in reader.by_ref() {
        match item.map_err(backup::Error::from)? {
            Item::Record(record_id, bytes) => installer.record(record_id, bytes)?,
            Item::Meta(key, value) => {
                if let Some(value) = restored_meta_value(&key, value)? {
                    metadata.insert(key, value);
                }
            }
        }
    }
    verified.check_unchanged(&reader)?;

    for (key, value) in metadata {
        installer.meta(key, value)?;
    }
    installer.finish(applied.encode_to_vec().into())?;
    Ok(())
}

/// Converts a backup's metadata value for the new cluster, or returns `None` to drop the key.
/// Leases that outlast the first start get their full TTL, because later renewals are unknown.
fn restored_meta_value(key: &[u8], value: Bytes) -> Result<Option<Bytes>, backup::Error> {
    match key {
        // The old cluster's members, alarms, proposal ids and restore marker do not carry over.
        [stored::MEMBER | stored::REMOVED | stored::ALARM | stored::PROPOSALS, ..] => Ok(None),
        stored::RESTORE_COMPLETED => Ok(None),
        // Drop the record of raises, because it names a Raft term, and the terms start again.
        stored::SKIPS => Ok(None),
        // History that an operator restores is kept for a whole retention, however old the backup is.
        stored::REVISION_AGES => Ok(None),
        [stored::LEASE, ..] => {
            let lease = StoredLease::decode(value).map_err(|error| {
                backup::Error::Unsupported(format!("cannot decode the lease at {key:?}: {error}"))
            })?;
            let lease = StoredLease { epoch: RESTORED_LOG_ID.index, remaining_ttl: 0, ..lease };
            Ok(Some(lease.encode_to_vec().into()))
        }
        _ => Ok(Some(value)),
    }
}

/// Creates an empty log that is purged up to [`RESTORED_LOG_ID`], as after a snapshot install, and
/// saves a vote for that entry's term.
fn create_log(disk: Arc<Files>, dir: &Path) -> Result<(), Error> {
    disk.create_dir(dir).map_err(|source| Error::WriteLog { dir: dir.to_owned(), source })?;
    let options = WalOptions { workers: Workers::Caller, segment_bytes: 1 << 20, ..WalOptions::default() };
    let wal = Wal::open(disk, dir, options)?;
    let saved = first_state::reset_log(&wal, load::to_position(RESTORED_LOG_ID));
    saved.map_err(|source| Error::WriteLog { dir: dir.to_owned(), source })?;

    wal.close();
    Ok(())
}
