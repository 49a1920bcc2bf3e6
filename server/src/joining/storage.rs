//! Ties this member's incarnation to its Raft log, and keeps the known incarnations on disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tenure_data::{first_state, incarnations};
use tenure_disk::Disk;
use tenure_disk::store::Store;
use tenure_disk::wal::{Vote, Wal};
use tokio::sync::oneshot;

use super::Error;
use crate::peers::Peers;
use crate::peers::incarnations::Stage;
use crate::runtime::simulation;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Loads the incarnations (the random ids of the members' Raft logs) from `dir` into `peers`, and
/// returns a task that persists later changes.
///
/// A new log gets the incarnation `random`. `claimed` is true if `dir` already has an identity
/// file. If the log is unused, `peers` refuses Raft calls until the member is admitted.
pub async fn open_incarnations(
    peers: &Peers,
    disk: Arc<dyn Disk>,
    dir: &Path,
    wal: &Wal,
    store: &Store,
    claimed: bool,
    random: u64,
) -> Result<impl Future<Output = ()> + use<>, Error> {
    let local_id = peers.local_id();
    let storage_error = |error: io::Error| Error::Storage { dir: dir.to_owned(), reason: error.to_string() };
    let mut table = incarnations::load(&*disk, dir, peers.cluster(), local_id).map_err(storage_error)?;

    // A new log next to existing data means that the previous log was lost.
    let has_incarnation = table.contains_key(&local_id.0);
    let is_used = wal.state().last.is_some() || wal.vote().is_some_and(|vote| vote.term > 0);
    // An earlier start leaves a vote for this member, even if it never used the log (`mark_log`).
    let is_new_log = !is_used && wal.vote().is_none_or(|vote| vote.node != local_id.0);
    let had_log = store.applied().is_some() || (claimed && has_incarnation);
    if is_new_log && had_log {
        return Err(Error::LogLost(local_id));
    }

    if is_new_log || !has_incarnation {
        table.insert(local_id.0, random);
        incarnations::save(&*disk, dir, peers.cluster(), local_id, &table).map_err(storage_error)?;
    }
    if is_new_log {
        mark_log(wal, local_id.0).await.map_err(storage_error)?;
    }

    // A member that is restored again has forgotten its votes, like an empty one.
    let is_new_seed = peers.timeline().is_some() && first_state::is_untouched(wal, local_id);
    let stage = if is_used && !is_new_seed { Stage::Admitted } else { Stage::Unregistered };
    peers.incarnations().restore(table, stage);

    let mut known = peers.incarnations().known();
    let peers = peers.clone();
    let dir = dir.to_owned();
    Ok(async move {
        while known.changed().await.is_ok() {
            while let Err(error) = save(&peers, disk.clone(), dir.clone()).await {
                tracing::warn!(%error, dir = %dir.display(), "cannot write {}; retrying", incarnations::FILE);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    })
}

/// Saves a vote for `member` in term 0, and waits until it is durable. Raft ignores such a vote,
/// but it lets the next start tell an unused log from a lost one.
async fn mark_log(wal: &Wal, member: u64) -> io::Result<()> {
    let (done, saved) = oneshot::channel();
    let vote = Vote { term: 0, node: member, committed: false };
    wal.save_vote(vote, move |outcome| drop(done.send(outcome)));
    saved.await.map_err(io::Error::other).flatten()
}

/// Writes the known incarnations on a blocking thread, and then marks them as durable.
async fn save(peers: &Peers, disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<()> {
    let cluster = peers.cluster();
    let local_id = peers.local_id();
    let table = peers.incarnations().known().borrow().clone();
    let write = move || incarnations::save(&*disk, &dir, cluster, local_id, &table).map(|()| table);

    let saved = simulation::blocking(write).await.map_err(io::Error::other)??;
    peers.incarnations().set_durable(saved);
    Ok(())
}
