//! Makes a seed a member of a timeline.
//!
//! The choice is final once `TIMELINE.pending` is on disk. Every later step can be repeated, and the
//! next start repeats them after a crash:
//!
//! 1. A forced member applies the rest of its log.
//! 2. One batch gives the store its new members, revisions and position, and deletes the key that
//!    signs login tokens.
//! 3. The log is purged up to that position.
//! 4. One batch ends the leases of former holders, and withholds the names with long TTLs.
//! 5. `IDENTITY` is replaced, and the file becomes `TIMELINE`.
//!
//! JSON Web Tokens have a key of their own, so they stay valid until the user's password changes.
//! An external issuer then needs the raised auth revision.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use tenure_disk::Disk;
use tenure_disk::store::Store;
use tenure_disk::wal::Wal;
use tenure_proto::internal::{StoredAuth, StoredTimeline, Timeline};
use tenure_state::{Fatal, Write, stored};

use super::seed::SEED;
use super::{Error, holders};
use crate::data_dir::{DataDir, Identity, Marker, Origin, read_message};
use crate::first_state;
use crate::ids::{ClusterId, MemberId};
use crate::{load, stopped};

pub(super) const PENDING: &str = "TIMELINE.pending";
/// Kept for seeds that start late, and for the calls of replaced clusters.
const TIMELINE: &str = "TIMELINE";

/// Enters a timeline, and returns the member's new identity. Blocks on disk I/O.
pub fn begin(
    disk: &dyn Disk,
    data_dir: &DataDir,
    place: &StoredTimeline,
    wal: &Wal,
    store: &Store,
) -> Result<Identity, Error> {
    data_dir.write_message(disk, PENDING, place)?;
    complete(disk, data_dir, place, wal, store)
}

/// Completes an interrupted [`begin`]. Returns `None` if there was none.
pub fn resume(
    disk: &dyn Disk,
    data_dir: &DataDir,
    wal: &Wal,
    store: &Store,
) -> Result<Option<Identity>, Error> {
    let Some(place) = read_message::<StoredTimeline>(data_dir.path(), PENDING)? else { return Ok(None) };

    // An earlier version, which ignores the file, may have run on the directory since.
    let position = place.timeline.as_ref().and_then(|timeline| timeline.position).unwrap_or_default();
    let last = wal.state().last.map(load::to_position);
    if last.is_some_and(|last| last.index >= position.index && last != position) {
        data_dir.remove_file(disk, PENDING)?;
        return Ok(None);
    }
    complete(disk, data_dir, &place, wal, store).map(Some)
}

/// Stores the timeline of the cluster that an empty member joins.
pub fn copy_timeline(
    disk: &dyn Disk,
    data_dir: &DataDir,
    timeline: &Timeline,
    member: MemberId,
) -> Result<(), Error> {
    let place = StoredTimeline { timeline: Some(timeline.clone()), member: member.0, is_forced: false };
    Ok(data_dir.write_message(disk, TIMELINE, &place)?)
}

/// Returns the timeline of the member's cluster, if a seed has founded that.
pub fn stored_timeline(data_dir: &Path, identity: &Identity) -> Result<Option<Timeline>, Error> {
    let timeline = read_message::<StoredTimeline>(data_dir, TIMELINE)?.and_then(|place| place.timeline);
    Ok(timeline.filter(|timeline| timeline.cluster == identity.cluster.0))
}

fn complete(
    disk: &dyn Disk,
    data_dir: &DataDir,
    place: &StoredTimeline,
    wal: &Wal,
    store: &Store,
) -> Result<Identity, Error> {
    let timeline = place.timeline.clone().unwrap_or_default();
    let position = timeline.position.unwrap_or_default();

    let stored_position = load::applied(store)?.position.unwrap_or_default();
    if stored_position != position {
        if wal.state().last.is_some_and(|last| last.index > stored_position.index) {
            stopped::recover(wal, store)?;
        }

        let mut applied =
            first_state::applied(position, &timeline.members, timeline.revision, timeline.compacted);
        // Lets the store be ahead of the log until that is reset.
        applied.installed = true;
        store.write(first_writes(&timeline, store)?, applied.encode_to_vec().into())?;
        store.sync()?;
    }
    first_state::reset_log(wal, position).map_err(Error::WriteLog)?;

    if timeline.session_ttl_max_s > 0 {
        holders::end_leases(store, &timeline)?;
    }

    data_dir.remove_file(disk, SEED)?;
    for marker in [
        Marker::Restored,
        Marker::RaiseAfterRestore,
        Marker::RaiseAfterForce,
        Marker::Copied,
        Marker::Replaced,
        Marker::Outdated,
    ] {
        data_dir.remove_marker(disk, marker)?;
    }
    data_dir.set_marker(disk, Marker::Forced, place.is_forced)?;

    let identity = Identity {
        cluster: ClusterId(timeline.cluster),
        member: MemberId(place.member),
        token: timeline.token,
        // The store has the first members, so this member writes no founding entry.
        origin: Origin::Joined,
        first_members: timeline.members.into_iter().map(|node| (node.id, node.peer_urls)).collect(),
    };
    data_dir.claim(disk, &identity)?;
    data_dir.rename_file(disk, PENDING, TIMELINE)?;
    Ok(identity)
}

/// Returns the changes of metadata that turn recovered data into the first state of `timeline`.
fn first_writes(timeline: &Timeline, store: &Store) -> Result<Vec<Write>, Fatal> {
    let mut changes = std::collections::BTreeMap::new();
    for kind in [stored::MEMBER, stored::REMOVED, stored::PROPOSALS] {
        changes.extend(store.meta(&[kind])?.into_iter().map(|(key, _)| (key, None)));
    }
    changes.extend(first_state::members(&timeline.members).map(|(key, value)| (key, Some(value))));

    let auth = store.meta(stored::AUTH)?.into_iter().find(|(key, _)| key == stored::AUTH);
    let auth = auth.map(|(_, value)| StoredAuth::decode(value)).transpose();
    let auth =
        auth.map_err(|error| Fatal(format!("cannot decode the settings of authentication: {error}")))?;
    let auth = StoredAuth { revision: timeline.auth_revision, ..auth.unwrap_or_default() };
    changes.insert(Bytes::from_static(stored::AUTH), Some(auth.encode_to_vec().into()));

    // A token of the lost history would wait for a log index that never comes.
    changes.insert(Bytes::from_static(stored::SIGNING_KEY), None);
    Ok(changes.into_iter().map(|(key, value)| Write::Meta { key, value }).collect())
}
