//! Watchers and watch streams of this member. The watchers' lock is held for one step at a time. A
//! change only wakes the streams that it concerns; each stream then pulls its events from memory or
//! from the store.
//!
//! A change of users or roles wakes all streams. Before it delivers anything else, each one cancels
//! the watchers that its user may no longer have.

mod shares;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tenure_proto::internal::Author;
use tenure_recipes::RangeCache;
use tenure_state::{
    AuthRefusal, Change, Delivery, Effect, Limits, Revision, StreamId, WatchId, WatchStats, Watchers,
};
use tokio::sync::{Notify, watch};

use super::history::LargeChanges;
use crate::planted::{self, Bug};
use crate::raft::View;
use crate::runtime::bulk;
use shares::Shares;
pub use shares::WatchClass;
pub use stream::WatchStream;

/// Number of events or watchers that are examined per step.
const WORK_PER_STEP: usize = 8_192;
/// Number of streams that are woken per step. tokio resumes a task that has yielded after 61 others.
/// With more wake-ups than that, its queue would fill, and each request would wait for all streams.
const WAKES_PER_STEP: usize = 48;
/// Number of watchers that are removed per step.
const REMOVALS_PER_STEP: usize = 512;
/// Number of changes that may wait to be matched before [`Watches::wait_for_capacity`] waits.
const BACKLOG_MAX: usize = 256;

#[derive(Clone)]
pub struct Watches {
    view: Arc<View>,
    hub: Arc<Mutex<Hub>>,
    large: Arc<LargeChanges>,
    /// The decoded services and locks that readers share. Each applied change is recorded in it.
    range_cache: Arc<RangeCache>,
    /// Notified when the hub has work left for the task.
    unfinished: Arc<Notify>,
    /// Number of changes of users and roles so far.
    auth_changes: Arc<watch::Sender<u64>>,
}

struct Hub {
    watchers: Watchers,
    /// In the order of [`WatchClass::ALL`].
    shares: [Shares; WatchClass::ALL.len()],
    wakers: BTreeMap<StreamId, Arc<Notify>>,
    to_wake: VecDeque<StreamId>,
    /// Set if all streams are to be woken once `to_wake` is empty.
    wake_all: bool,
    /// Dropped streams that still have watchers.
    closing: Vec<StreamId>,
    /// Allowance until the task's next step. It spans changes, as apply passes many at once.
    work_left: usize,
    wakes_left: usize,
    stopping: bool,
}

impl Hub {
    /// Matches queued changes against watchers and wakes their streams, within the remaining work
    /// budget. Returns true if work remains.
    fn advance(&mut self) -> bool {
        self.to_wake.extend(self.watchers.advance(&mut self.work_left));
        // A request to wake all streams waits until the earlier wake-ups are done.
        if self.to_wake.is_empty() && self.wake_all {
            self.wake_all = false;
            self.to_wake.extend(self.wakers.keys());
        }

        let count = self.to_wake.len().min(self.wakes_left);
        self.wakes_left -= count;
        for waker in self.to_wake.drain(..count).filter_map(|stream| self.wakers.get(&stream)) {
            waker.notify_one();
        }

        self.watchers.backlog() > 0 || !self.to_wake.is_empty() || self.wake_all || !self.closing.is_empty()
    }

    /// Resets the work budget and runs one step. Returns true if work remains.
    fn step(&mut self) -> bool {
        self.work_left = WORK_PER_STEP;
        self.wakes_left = WAKES_PER_STEP;

        // Remove a batch of one closed stream's watchers, and forget the stream once none is left.
        if let Some(&stream) = self.closing.last() {
            let is_closed = self.watchers.close_stream_partly(stream, REMOVALS_PER_STEP);
            if is_closed {
                self.closing.pop();
            }
        }

        self.advance()
    }
}

/// Next message of a stream.
#[derive(Debug)]
pub enum Next {
    Events(Delivery),
    Canceled {
        watch_id: WatchId,
        compact_revision: Revision,
    },
    Progress {
        watch_id: WatchId,
        revision: Revision,
    },
    /// The stream's user may not have this watcher any more.
    Denied {
        watch_id: WatchId,
        refusal: AuthRefusal,
    },
    /// This member is stopping.
    Stopping,
}

impl Watches {
    /// Creates the handle. The latest changes are kept in memory up to `recent_bytes_max`, and the
    /// watchers of each class may take `class_bytes_max`.
    pub fn new(view: Arc<View>, recent_bytes_max: usize, class_bytes_max: usize) -> Watches {
        let (current, compacted) = {
            let machine = view.machine();
            (machine.revision(), machine.compacted())
        };
        let limits = Limits { ring_bytes: recent_bytes_max, ..Limits::default() };
        let watchers = Watchers::new(limits, current, compacted);
        let hub = Hub {
            watchers,
            shares: WatchClass::ALL.map(|_| Shares::new(class_bytes_max)),
            wakers: BTreeMap::new(),
            to_wake: VecDeque::new(),
            wake_all: false,
            closing: Vec::new(),
            work_left: WORK_PER_STEP,
            wakes_left: WAKES_PER_STEP,
            stopping: false,
        };

        Watches {
            view,
            hub: Arc::new(Mutex::new(hub)),
            large: Arc::default(),
            range_cache: Arc::new(RangeCache::new(current.0, bulk::discard)),
            unfinished: Arc::default(),
            auth_changes: Arc::default(),
        }
    }

    /// Applies `change` to the hub, and leaves any work beyond the budget to the background task.
    fn update(&self, change: impl FnOnce(&mut Hub)) {
        let mut hub = self.hub.lock();
        change(&mut hub);
        let has_more_work = hub.advance();
        if has_more_work {
            self.unfinished.notify_one();
        }
    }

    /// Passes an effect of an applied entry to the watchers. Must be called in log order.
    pub fn on_effect(&self, effect: Effect) {
        match effect {
            Effect::Changed(change) => {
                self.range_cache.record(change.revision.0, change.events.iter().map(|event| &event.key[..]));

                // Fault injection for tests: lose the events of every hundredth revision.
                let drop_events = planted::is(Bug::DropEvents) && change.revision.0 % 100 == 0;
                let change = if drop_events {
                    Arc::new(Change { revision: change.revision, events: Box::default() })
                } else {
                    change
                };

                self.large.keep(&change);
                self.update(|hub| hub.watchers.enqueue(change));
            }
            Effect::Compacted { revision, .. } => self.hub.lock().watchers.compacted(revision),
            Effect::RevisionRaised { revision } => {
                self.range_cache.record_unknown(revision.0);
                self.update(|hub| hub.to_wake.extend(hub.watchers.skip_to(revision)));
            }
            Effect::AuthChanged => self.auth_changed(),
            Effect::InternalCompacted { .. }
            | Effect::LeaseGranted { .. }
            | Effect::LeaseCheckpointed { .. }
            | Effect::LeaseGone { .. }
            | Effect::ExpiryDropped { .. }
            | Effect::AlarmRaised(_)
            | Effect::AlarmCleared(_)
            | Effect::MemberPublished { .. }
            | Effect::MembersChanged { .. } => {}
        }
    }

    /// Applies backpressure: waits until at most [`BACKLOG_MAX`] changes are queued for matching.
    pub async fn wait_for_capacity(&self) {
        while self.hub.lock().watchers.backlog() > BACKLOG_MAX {
            // Do the work here, because the background task is not running during log replay.
            self.hub.lock().step();
            tokio::task::yield_now().await;
        }
    }

    /// Makes all streams check their permissions again before they deliver any later event.
    fn auth_changed(&self) {
        self.auth_changes.send_modify(|changes| *changes += 1);
        if self.view.auth_enabled() {
            self.update(|hub| hub.wake_all = true);
        }
    }

    /// Returns a receiver that is notified of each change of users and roles.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.auth_changes.subscribe()
    }

    /// Updates the watchers after a snapshot was installed. They read the revisions that they
    /// missed from the store.
    pub fn on_restored(&self) {
        // The snapshot may contain different users and roles.
        self.auth_changed();
        let (current, compacted) = {
            let machine = self.view.machine();
            (machine.revision(), machine.compacted())
        };
        self.range_cache.record_unknown(current.0);
        self.update(|hub| hub.to_wake.extend(hub.watchers.restored(current, compacted)));
    }

    pub fn range_cache(&self) -> &RangeCache {
        &self.range_cache
    }

    /// Opens a watch stream for `author`, which is `None` for internal watches. With a `class`, its
    /// watchers count against that limit, for the connection of the current task.
    pub fn open(&self, author: Option<Author>, class: Option<WatchClass>) -> WatchStream {
        WatchStream::open(self.clone(), author, class)
    }

    /// Returns whether a class has refused watchers, and is still crowded.
    pub fn is_refusing(&self, class: WatchClass) -> bool {
        self.hub.lock().shares[class as usize].is_refusing()
    }

    /// Runs the background work: matching queued changes, sending progress notifications every
    /// `interval`, and freeing cached large changes.
    pub async fn run(self, interval: Duration) {
        tokio::join!(self.finish_work(), self.report_progress(interval), self.large.free_unused());
    }

    /// Processes, in steps, the work that [`Watches::update`] could not finish inline.
    async fn finish_work(&self) {
        loop {
            self.unfinished.notified().await;
            // A plain yield: all watchers wait for this task, so it must not queue behind bulk
            // jobs.
            while self.hub.lock().step() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Triggers the periodic progress notifications, for one batch of watchers at a time.
    async fn report_progress(&self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            for slots in self.slots() {
                self.update(|hub| hub.to_wake.extend(hub.watchers.tick_progress_of(slots)));
                bulk::turn().await;
            }
        }
    }

    /// Divides the watchers' slots into ranges of one step each.
    fn slots(&self) -> impl Iterator<Item = Range<u32>> + use<> {
        let end = self.hub.lock().watchers.slots();
        (0..end).step_by(WORK_PER_STEP).map(move |start| start..end.min(start + WORK_PER_STEP as u32))
    }

    /// Ends all streams.
    pub fn stop(&self) {
        let mut hub = self.hub.lock();
        hub.stopping = true;
        for waker in hub.wakers.values() {
            waker.notify_one();
        }
    }

    /// Returns statistics over all watchers. It visits each one, so call it on a blocking thread.
    pub fn stats(&self) -> WatchStats {
        let mut stats = WatchStats { streams: self.hub.lock().wakers.len(), ..WatchStats::default() };
        for slots in self.slots() {
            let hub = self.hub.lock();
            hub.watchers.add_stats(slots, &mut stats);
            // Hand the lock to a waiting thread, which this loop could otherwise starve.
            MutexGuard::unlock_fair(hub);
        }
        stats
    }

    /// Returns the latest revision that the watchers have received.
    pub fn current(&self) -> Revision {
        self.hub.lock().watchers.current()
    }
}
