//! Decides which watcher receives which change, in which order. This state belongs to one member.
//! It follows the changes of applied commands and knows neither connections nor the store.
//!
//! Nothing is pushed. A change only marks the matching watchers and returns the streams to wake.
//! Each stream then pulls at its own pace, so a slow client delays no one and costs only a short
//! list of revisions.
//!
//! ```text
//!  publish(change)                     one stream's task
//!     │                                   │  create, cancel, progress_request
//!     ├─> Ring: the last changes          │
//!     └─> Index: which watchers match?    v
//!            └─> watcher.pending  <── pull(stream) ──> Events | Canceled | Progress | Idle
//!                                          └─> NeedHistory ── store ──> history(…)
//! ```
//!
//! # No gaps, no duplicates
//!
//! A watcher's *cursor* is the first revision that may still have to be sent. Every matching event
//! before it has been returned by `pull`, none from it on. It only increases, by exactly what was
//! returned or found not to match. A watcher is in one of these states:
//!
//! - *Synced*: `pending` contains every matching revision from the cursor on. `publish` adds new
//!   ones; `pull` takes the first, finds its change in the ring and moves the cursor after it.
//! - *Behind*: nothing is known of the revisions after the cursor. `publish` skips the watcher,
//!   because the scan will reach the new change anyway. `pull` scans the ring from the cursor on.
//!   When it reaches the newest change, an empty `pending` is correct, and the watcher is synced.
//! - *Reading*: behind, and the cursor is older than the ring. The caller reads the store from the
//!   cursor up to the start of the ring and passes the result in. The cursor moves after it, and
//!   the watcher is behind again.
//! - *Compacted*: the requested revisions were already compacted. Only its cancellation remains to
//!   be sent.
//! - *Ended*: cancelled by a compaction, and remembered until its client cancels it too.
//!
//! A synced watcher falls behind when `pending` is full or its first revision has left the ring;
//! the cursor is then that revision. Each step happens within one call on the only copy of this
//! state, so no change can slip in between. The unit is always a whole revision.
//!
//! Changes may wait in a backlog before they mark their watchers (`publish.rs`). `pending` is
//! complete only up to the last marked change, and no progress is reported beyond it.
//!
//! # Order
//!
//! Events, cancellations and progress of a stream all come out of `pull`, and its watchers take
//! turns. Progress means that everything up to a revision has been sent, so it waits behind those
//! events.
//!
//! # Cost
//!
//! A change costs one lookup per key, one per distinct length of watched prefixes, and one
//! comparison per other range. After that, only matching watchers cost time, some ten nanoseconds
//! each. An idle watcher of one key takes about 280 bytes plus twice its key, and a stream about
//! 300 bytes (measured with 100,000 of them). If a change has too many events or matches for one
//! step, each watcher searches it instead (`runs.rs`).

mod create;
mod delivery;
mod index;
mod progress;
mod publish;
mod pull;
mod ring;
mod runs;
mod watcher;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, Range};

use crate::interval::Interval;
use crate::revision::Revision;

use crate::slab::Slab;
use index::{Group, Index};
use ring::Ring;
use watcher::{State, Watcher};

pub use create::{CreateError, Created, WatchSpec};
pub use delivery::{Delivery, Piece};
pub use pull::{HistoryRequest, Pull};
pub use runs::IndexedChange;

/// A client's id for a watcher, unique within its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub i64);

impl WatchId {
    /// Stands for all watchers of a stream, and for a watcher that could not be created. Never a
    /// watcher's own id.
    pub const ALL: WatchId = WatchId(-1);
}

/// Id of a client's watch stream. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    slot: u32,
    generation: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Number of recent changes kept in memory, for watchers that are slightly behind.
    pub ring_changes: usize,
    pub ring_bytes: usize,
    /// Maximum number of pending revisions before a watcher counts as slow and is served by
    /// scanning.
    pub pending: usize,
    /// Maximum number of revisions per response to a watcher that is catching up; etcd's value.
    pub batch_revisions: usize,
    pub batch_bytes: usize,
    /// Maximum number of events or watchers that are examined in one step.
    pub step_cost: usize,
    /// Size at which responses are split for clients that accept fragments.
    pub fragment_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            ring_changes: 4_096,
            ring_bytes: 16 << 20,
            pending: 64,
            batch_revisions: 1_000,
            batch_bytes: 1 << 20,
            step_cost: 4_096,
            // 1.5 MiB, the default request size limit of etcd.
            fragment_bytes: 3 << 19,
        }
    }
}

/// Figures for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers served by scanning, because they fell behind or started in the past.
    pub slow: usize,
    /// Revisions waiting to be pulled by synced watchers.
    pub pending: usize,
    /// Maximum number of revisions that a watcher is behind.
    pub lag: u64,
}

/// All watchers of this member.
#[derive(Debug)]
pub struct Watchers {
    limits: Limits,
    current: Revision,
    /// Newest revision that has been matched against all watchers.
    matched_upto: Revision,
    /// Changes that are not in the ring yet.
    queued: VecDeque<IndexedChange>,
    /// Next watcher to compare with the newest change of the ring, while that is in progress.
    next_slot: Option<u32>,
    /// Streams to wake when `matched_upto` reaches a revision.
    awaiting_backlog: BTreeSet<(Revision, StreamId)>,
    /// One more than the highest slot that a watcher ever had.
    slots: u32,
    compacted: Revision,
    ring: Ring,
    index: Index,
    watchers: Slab<Watcher>,
    streams: Slab<Stream>,
    /// Number of streams opened so far; makes each [`StreamId`] unique.
    streams_opened: u64,
    /// Number of requests for history so far.
    history_requests: u64,
    woken: Vec<StreamId>,
}

#[derive(Debug)]
struct Stream {
    id: StreamId,
    watchers: BTreeMap<WatchId, u32>,
    /// Sum of their [`WatchSpec::memory_bytes`].
    memory_bytes: usize,
    /// Next id for a watcher whose client leaves the choice to the server. Never decreases, so that
    /// a late message about a cancelled watcher cannot refer to another one.
    next_id: i64,
    /// Highest start revision that any of its watchers ever had.
    latest_start: Revision,
    /// Watchers with something to send, in order.
    send_queue: VecDeque<Turn>,
    /// Responses that did not fit into the last one, or came from history.
    outbox: VecDeque<Delivery>,
    /// The stream was woken and has not returned [`Pull::Idle`] yet.
    awake: bool,
    /// Number of watchers waiting for history.
    history_reads: u32,
    /// Requests for progress to answer once everything up to `progress_from` has been sent.
    progress_requests: u32,
    /// Lowest revision that the response to such a request may report.
    progress_from: Revision,
}

/// An entry in a stream's send queue. Entries are served round-robin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// The watcher in this slot may have something to send.
    Watcher(u32),
    /// The client has asked for the progress of the whole stream.
    Progress,
}

/// Returns whether a compaction has certainly removed the interval's events at `from`. The v2 tree
/// may have a lower floor, which the reader of its history checks.
fn is_compacted(interval: &crate::Interval, from: Revision, compacted: Revision) -> bool {
    from < compacted && !crate::internal::is_v2(interval)
}

impl Watchers {
    /// Starts at the store's current revision. Later changes arrive through [`Watchers::publish`].
    pub fn new(limits: Limits, current: Revision, compacted: Revision) -> Watchers {
        Watchers {
            limits,
            current,
            matched_upto: current,
            queued: VecDeque::new(),
            next_slot: None,
            awaiting_backlog: BTreeSet::new(),
            slots: 0,
            compacted,
            ring: Ring::new(current.next(), limits.ring_changes, limits.ring_bytes),
            index: Index::default(),
            watchers: Slab::default(),
            streams: Slab::default(),
            streams_opened: 0,
            history_requests: 0,
            woken: Vec::new(),
        }
    }

    pub fn current(&self) -> Revision {
        self.current
    }

    pub fn open_stream(&mut self) -> StreamId {
        self.streams_opened += 1;
        let generation = self.streams_opened;
        let slot = self.streams.insert_with(|slot| Stream::new(StreamId { slot, generation }));
        StreamId { slot, generation }
    }

    /// Removes a stream and its watchers. Closing it twice has no effect.
    pub fn close_stream(&mut self, id: StreamId) {
        self.close_stream_partly(id, usize::MAX);
    }

    /// Closes a stream incrementally, removing up to `watchers_max` watchers per call. Returns true
    /// once the stream itself is removed.
    pub fn close_stream_partly(&mut self, id: StreamId, watchers_max: usize) -> bool {
        for _ in 0..watchers_max {
            let Some(stream) = self.stream(id) else { return true };
            let Some((_, slot)) = stream.watchers.pop_last() else {
                self.streams.remove(id.slot);
                return true;
            };
            self.remove_watcher(slot);
        }
        false
    }

    /// Cancels a watcher. Returns true if it existed and its client must be notified.
    pub fn cancel(&mut self, id: StreamId, watch_id: WatchId) -> bool {
        let Some(stream) = self.stream(id) else { return false };
        let Some(slot) = stream.watchers.remove(&watch_id) else { return false };
        stream.outbox.retain(|delivery| delivery.watch_id != watch_id);
        let watcher = self.remove_watcher(slot);

        let stream = self.streams.get_mut(id.slot).expect("the stream is open");
        stream.memory_bytes -= watcher.memory_bytes as usize;
        if watcher.queued
            && let Some(position) = stream.send_queue.iter().position(|turn| *turn == Turn::Watcher(slot))
        {
            stream.send_queue.remove(position);
        }
        if watcher.state == State::Reading {
            stream.history_reads -= 1;
        }
        true
    }

    /// Returns the intervals of a stream's live watchers with an id above `after`, by id.
    pub fn intervals(
        &self,
        id: StreamId,
        after: Option<WatchId>,
    ) -> impl Iterator<Item = (WatchId, Interval)> {
        let stream = self.streams.get(id.slot).filter(|stream| stream.id == id);
        let ids = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let slots = stream.into_iter().flat_map(move |stream| stream.watchers.range(ids));

        let watchers = slots.filter_map(|(_, slot)| self.watchers.get(*slot));
        let live = watchers.filter(|watcher| watcher.state != State::Ended);
        live.map(|watcher| (watcher.id, self.index.interval(watcher.group).clone()))
    }

    /// Returns the memory of an open stream's watchers.
    pub fn memory_bytes(&self, id: StreamId) -> usize {
        self.streams.get(id.slot).filter(|stream| stream.id == id).map_or(0, |stream| stream.memory_bytes)
    }

    /// Returns the exclusive upper bound of the watchers' slot numbers, for iterating in batches.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// Records a compaction at `revision`. Watchers that need earlier events are cancelled when
    /// their stream is next pulled.
    pub fn compacted(&mut self, revision: Revision) {
        self.compacted = self.compacted.max(revision);
    }

    /// Jumps to revision `current` after a snapshot was installed. Watchers must read the skipped
    /// changes from the store. Returns the streams to wake.
    pub fn restored(&mut self, current: Revision, compacted: Revision) -> &[StreamId] {
        assert!(current >= self.current, "a snapshot must not be older than the applied state");

        let first_unmatched = self.matched_upto.next();
        self.current = current;
        self.matched_upto = current;
        self.queued.clear();
        self.next_slot = None;
        self.compacted(compacted);
        self.ring.restart(current.next());

        // Synced watchers must now read the skipped changes, unless they start after them.
        self.woken.clear();
        for (slot, watcher) in self.watchers.iter_mut() {
            if watcher.state != State::Synced || watcher.cursor > current {
                continue;
            }
            watcher.fall_behind(first_unmatched);
            self.woken.extend(publish::schedule(&mut self.streams, slot, watcher));
        }

        self.wake_for_progress();
        &self.woken
    }

    /// Jumps to `revision` after the store raised its revision without any events. Watchers that
    /// are caught up jump too, so that a compaction at `revision` does not cancel them. Returns the
    /// streams to wake.
    pub fn skip_to(&mut self, revision: Revision) -> &[StreamId] {
        // Process all queued changes first, to know which watchers are caught up.
        let mut unlimited = usize::MAX;
        let woken = self.advance(&mut unlimited).to_vec();

        let next = self.current.next();
        for (_, watcher) in self.watchers.iter_mut() {
            if watcher.state == State::Synced && watcher.pending.is_empty() && watcher.cursor <= next {
                watcher.cursor = revision.next();
            }
        }

        // The ring holds consecutive revisions, so it restarts as after a snapshot.
        self.restored(revision, self.compacted);
        self.woken.extend(woken);
        &self.woken
    }

    /// Returns figures for metrics. Takes time in proportion to the number of watchers.
    pub fn stats(&self) -> WatchStats {
        let mut stats = WatchStats::default();
        self.accumulate_stats(self.watchers.iter(), &mut stats);
        stats
    }

    /// Adds the statistics of the watchers in the given range of slots to `stats`.
    pub fn add_stats(&self, slots: Range<u32>, stats: &mut WatchStats) {
        self.accumulate_stats(slots.filter_map(|slot| self.watchers.get(slot)), stats);
    }

    fn accumulate_stats<'a>(&self, watchers: impl Iterator<Item = &'a Watcher>, stats: &mut WatchStats) {
        stats.streams = self.streams.len();
        for watcher in watchers {
            stats.watchers += 1;
            stats.pending += watcher.pending.len();
            let is_slow = !matches!(watcher.state, State::Synced | State::Ended);
            stats.slow += usize::from(is_slow);

            // The lag is the number of revisions from the first unsent one to the current one.
            let first_unsent = if is_slow { Some(&watcher.cursor) } else { watcher.pending.front() };
            let lag = first_unsent.map_or(0, |revision| (self.current.next().0 - revision.0).max(0));
            stats.lag = stats.lag.max(lag as u64);
        }
    }

    /// Returns an open stream. The ids are compared because a closed stream's slot is reused.
    fn stream(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.streams.get_mut(id.slot).filter(|stream| stream.id == id)
    }

    /// Removes a watcher from the slab and the key index. The caller removes it from its stream.
    fn remove_watcher(&mut self, slot: u32) -> Watcher {
        let watcher = self.watchers.remove(slot).expect("a stream's watcher exists");
        if watcher.state != State::Ended {
            self.remove_from_index(watcher.group, watcher.group_index);
        }
        watcher
    }

    /// Removes a watcher from its group, and updates the watcher that moves into its position.
    fn remove_from_index(&mut self, group: Group, group_index: u32) {
        if let Some(moved) = self.index.remove(group, group_index) {
            self.watchers.get_mut(moved).expect("an indexed watcher exists").group_index = group_index;
        }
    }
}

impl Stream {
    fn new(id: StreamId) -> Stream {
        Stream {
            id,
            watchers: BTreeMap::new(),
            memory_bytes: 0,
            next_id: 0,
            latest_start: Revision(0),
            send_queue: VecDeque::new(),
            outbox: VecDeque::new(),
            awake: false,
            history_reads: 0,
            progress_requests: 0,
            progress_from: Revision(0),
        }
    }

    /// Appends the watcher to the stream's round-robin queue, unless it is already queued.
    fn queue(&mut self, slot: u32, watcher: &mut Watcher) {
        if !watcher.queued {
            watcher.queued = true;
            self.send_queue.push_back(Turn::Watcher(slot));
        }
    }

    /// Marks the stream as awake. Returns true if it was idle, in which case the caller must wake
    /// it.
    fn wake(&mut self) -> bool {
        !std::mem::replace(&mut self.awake, true)
    }
}
