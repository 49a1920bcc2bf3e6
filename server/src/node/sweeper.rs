//! Removes records that are no longer readable after a compaction, in small steps, while other work
//! continues.
//!
//! Before removing anything for a `physical` compaction, it computes the hash of the history up to
//! that revision. So HashKV returns the same hash for that revision before and after, as in etcd.
//! As in etcd, these hashes are lost when the member stops.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_state::internal::{self, Floors};
use tenure_state::{Effect, Fatal, Interval, Revision};
use tokio::sync::watch;

use super::error::Error;
use super::hash::{self, HistoryHash};
use super::recorder::Recorder;
use crate::raft::{Unavailable, View};
use crate::runtime::bulk;

/// Number of hashes of compacted history that are kept, as in etcd.
const HASHES_MAX: usize = 10;

/// Speed of the removal.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Maximum number of keys per step, during which the state's lock is held.
    pub keys_per_step: usize,
    /// Pause after a step that removed something.
    pub step_delay: Duration,
}

/// Revisions up to which history is to be removed, and the latest compaction for which a hash must
/// be computed first.
#[derive(Clone, Copy, Debug)]
struct SweepTarget {
    floors: Floors,
    hash: Option<HashRequest>,
}

#[derive(Clone, Copy, Debug)]
struct HashRequest {
    /// Compaction floor before this compaction.
    above: Revision,
    at: Revision,
}

/// Handle that reports new compactions to the task and waits for its progress.
#[derive(Clone)]
pub struct Sweeper {
    view: Arc<View>,
    target: Arc<watch::Sender<SweepTarget>>,
    swept: watch::Receiver<Revision>,
    hashes: Hashes,
}

/// Hashes of compacted history, the newest last.
type Hashes = Arc<Mutex<VecDeque<HistoryHash>>>;

impl Sweeper {
    /// Returns the handle, and the task to run.
    pub fn new(view: Arc<View>, recorder: Recorder, pace: Pace) -> (Sweeper, impl Future<Output = ()>) {
        let (target, targets) = watch::channel(SweepTarget { floors: view.machine().floors(), hash: None });
        let (progress, swept) = watch::channel(Revision(0));
        let hashes = Hashes::default();

        let sweeper = Sweeper { view: view.clone(), target: Arc::new(target), swept, hashes: hashes.clone() };
        (sweeper, run(view, recorder, pace, targets, progress, hashes))
    }

    /// Moves the sweep target after a compaction. A physical one also requests a history hash.
    pub fn on_effect(&self, effect: &Effect) {
        match *effect {
            Effect::Compacted { revision, physical } => self.target.send_modify(|target| {
                debug_assert!(revision > target.floors.all);
                if physical {
                    target.hash = Some(HashRequest { above: target.floors.all, at: revision });
                }
                target.floors.all = revision;
            }),
            Effect::InternalCompacted { revision } => {
                self.target.send_modify(|target| target.floors.internal = revision);
            }
            _ => {}
        }
    }

    /// Reloads the compaction floors after a snapshot was installed.
    pub fn on_restored(&self) {
        self.view.on_restored();
        self.target.send_replace(SweepTarget { floors: self.view.machine().floors(), hash: None });
    }

    /// Waits until all records that a compaction at `revision` made unreadable are removed from the
    /// store.
    pub async fn swept(&self, revision: Revision) -> Result<(), Error> {
        let mut swept = self.swept.clone();
        swept.wait_for(|swept| *swept >= revision).await.map_err(|_| Unavailable::Stopped)?;
        Ok(())
    }

    /// Returns the revision of the latest compaction whose records are all removed.
    pub fn progress(&self) -> Revision {
        *self.swept.borrow()
    }

    /// Returns the hash computed for the physical compaction at `revision`, or `None` if there was
    /// none recently. Waits if that compaction is in progress.
    pub async fn hash(&self, revision: Revision) -> Result<Option<HistoryHash>, Error> {
        let is_requested = self.target.borrow().hash.is_some_and(|hash| hash.at == revision);
        if is_requested {
            self.swept(revision).await?;
        }

        let found = self.hashes.lock().iter().find(|hash| hash.at == revision).copied();
        Ok(found.map(|hash| HistoryHash { current: self.view.machine().revision(), ..hash }))
    }
}

/// Removes compacted records after each compaction, and at startup to resume interrupted work.
/// Publishes each swept floor in `progress`. Ends after a store error, or when `targets` is closed.
async fn run(
    view: Arc<View>,
    recorder: Recorder,
    pace: Pace,
    mut targets: watch::Receiver<SweepTarget>,
    progress: watch::Sender<Revision>,
    hashes: Hashes,
) {
    let mut hashed_upto = Revision(0);
    let mut swept_floor = None;
    loop {
        let SweepTarget { floors, hash: last_request } = *targets.borrow_and_update();
        // The floor of the v2 tree moves only together with another one.
        let floors = Floors { v2: view.machine().floors().v2, ..floors };

        // A request stays in the target after it was served, so skip one that is done.
        let new_request = last_request.filter(|request| request.at > hashed_upto);
        if let Some(request) = new_request {
            hashed_upto = request.at;
        }

        // If the general floor has not moved, only internal keys have history to remove.
        let all_keys = swept_floor != Some(floors.all);
        let compacted = async {
            recorder.describe_through(floors.all.max(floors.internal)).await?;
            compact(&view, pace, floors, all_keys, new_request, &hashes).await
        };
        if let Err(fatal) = compacted.await {
            tracing::error!(%fatal, "cannot remove compacted history; check the disk, then restart this member");
            return;
        }

        swept_floor = Some(floors.all);
        progress.send_replace(floors.all);
        if targets.changed().await.is_err() {
            return;
        }
    }
}

/// Computes the requested history hash, if any, then removes the records compacted by `floors`.
/// Only internal keys are swept unless `all_keys` is set.
async fn compact(
    view: &Arc<View>,
    pace: Pace,
    floors: Floors,
    all_keys: bool,
    hash: Option<HashRequest>,
    hashes: &Hashes,
) -> Result<(), Fatal> {
    if let Some(HashRequest { above, at }) = hash {
        let hash = hash::compute_above(view.clone(), above, at).await?;
        let mut hashes = hashes.lock();
        hashes.push_back(HistoryHash { hash, at, compacted: above, current: at });
        if hashes.len() > HASHES_MAX {
            hashes.pop_front();
        }
    }

    // The range end `\0` selects all keys.
    let interval = if all_keys { Interval::new(&[], &[0]) } else { internal::interval() };
    sweep(view, floors, &interval, pace).await
}

/// Deletes the compacted records in `interval` in steps, and waits for the store's writes.
async fn sweep(view: &View, floors: Floors, interval: &Interval, pace: Pace) -> Result<(), Fatal> {
    // Reads that began before the compaction may still need these records.
    view.wait_for_long_reads().await;

    let mut after = None;
    loop {
        let (dropped, last) = view.sweep(floors, interval, after, pace.keys_per_step).await?;
        after = last;
        if after.is_none() {
            return view.store().drained().await;
        }

        // Pace only the steps that deleted records. The others just yield.
        match dropped {
            0 => bulk::turn().await,
            _ => tokio::time::sleep(pace.step_delay).await,
        }
    }
}
