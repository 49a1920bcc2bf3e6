//! State shared by a store's handles, its thread and its waiting tasks: the backlog and the engine
//! under one lock, and the waiters. The lock is held briefly, never during disk access. A read
//! looks in the backlog and takes the engine to read next under one lock, so that the two belong
//! together even when an install replaces both.

use std::collections::VecDeque;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tenure_state::{Fatal, RecordId};

use super::backlog::Backlog;
use super::batch::{Batch, last_per_key};
use super::directory::Directory;
use super::engine::Engine;
use super::options::StoreOptions;
use super::reclaim_outcome::{ReclaimError, Reclaimed};
use super::scan::{MetaScan, Scan};
use crate::usage;

/// Current sizes of the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Batches written but not yet committed.
    pub pending_batches: usize,
    /// Size of these batches in memory.
    pub pending_bytes: usize,
    /// Disk space of all files in the store's directory.
    pub size_on_disk: u64,
}

pub(super) type SyncDone = Box<dyn FnOnce(Result<Option<Bytes>, Fatal>) + Send>;
pub(super) type ReclaimDone = Box<dyn FnOnce(Result<Reclaimed, ReclaimError>) + Send>;

pub(super) struct Shared {
    pub state: Mutex<State>,
    /// Wakes the store thread.
    pub work: Condvar,
    /// Wakes blocked threads on a commit or failure.
    pub progress: Condvar,
    /// Held while the database is copied to reclaim space. Locked before `state`.
    pub reclaiming: Mutex<()>,
    pub location: Location,
    pub options: StoreOptions,
}

/// The store's location, which determines where its work is done.
pub(super) enum Location {
    /// On disk. The store thread does the work.
    Directory(Directory),
    /// In memory. The caller does the work before its call returns.
    Memory,
}

pub(super) struct State {
    pub engine: Arc<Engine>,
    pub backlog: Backlog,
    /// Applied positions of the newest write and of the newest commit.
    pub applied: Option<Bytes>,
    pub applied_committed: Option<Bytes>,
    /// Numbers of batches written and committed since the store was opened.
    pub written: u64,
    pub committed: u64,
    pub syncs: Vec<SyncRequest>,
    /// Tasks to wake on the next commit or failure.
    pub wakers: Vec<Waker>,
    /// Number of threads that wait for the next commit or failure.
    pub blocked_threads: usize,
    /// True while the store thread sleeps until it is notified.
    pub idle: bool,
    pub stopping: bool,
    /// True while an install is running. Only one may run at a time.
    pub installing: bool,
    pub reclaims: VecDeque<ReclaimRequest>,
    /// Threads that delete replaced databases.
    pub removers: Vec<JoinHandle<()>>,
}

/// A request to reclaim space. `after` is the value of `written` when it was made.
pub(super) struct ReclaimRequest {
    pub after: u64,
    pub live_bytes: u64,
    pub done: ReclaimDone,
}

/// A sync request. `after` is the value of `written` when it was made.
pub(super) struct SyncRequest {
    pub after: u64,
    pub done: SyncDone,
}

impl Shared {
    pub fn new(
        location: Location,
        engine: Arc<Engine>,
        applied: Option<Bytes>,
        options: StoreOptions,
    ) -> Shared {
        let state = State {
            engine,
            backlog: Backlog::default(),
            applied: applied.clone(),
            applied_committed: applied,
            written: 0,
            committed: 0,
            syncs: Vec::new(),
            wakers: Vec::new(),
            blocked_threads: 0,
            idle: false,
            stopping: false,
            installing: false,
            reclaims: VecDeque::new(),
            removers: Vec::new(),
        };
        Shared {
            state: Mutex::new(state),
            work: Condvar::new(),
            progress: Condvar::new(),
            reclaiming: Mutex::new(()),
            location,
            options,
        }
    }

    /// Queues a batch for the store thread to commit.
    pub fn write(&self, batch: Batch) -> Result<(), Fatal> {
        let mut state = self.state.lock();
        state.engine.health()?;
        state.applied = Some(batch.applied.clone());
        state.written += 1;
        state.backlog.push(batch);

        // Notify the store thread only if it is idle, because a wakeup costs more than the write.
        // Unlock first, so that the lock is not handed to a thread that is not running yet.
        let idle = std::mem::take(&mut state.idle);
        drop(state);
        if idle {
            self.work.notify_one();
        }
        Ok(())
    }

    /// Looks up a record in the backlog and then, outside the lock, in the engine.
    pub fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        let engine = {
            let state = self.state.lock();
            state.engine.health()?;
            if let Some(pending) = state.backlog.find(record_id) {
                return Ok(pending);
            }
            Arc::clone(&state.engine)
        };
        engine.record(record_id)
    }

    /// Returns an iterator over the records in `from <= id < to`, including uncommitted changes.
    pub fn scan(&self, from: RecordId, to: RecordId) -> Result<Scan, Fatal> {
        let state = self.state.lock();
        state.engine.health()?;
        // Read the backlog and freeze the database under one lock, so that they are consistent.
        let batches = state.backlog.overlapping(from, to);
        let frozen = state.engine.freeze();
        let engine = Arc::clone(&state.engine);
        drop(state);

        let changes = batches.iter().flat_map(|batch| batch.between(from, to));
        let pending = last_per_key(changes.cloned().collect());
        Ok(Scan::new(engine, &frozen, pending, from, to))
    }

    /// Returns the metadata pairs whose key starts with `prefix`, including uncommitted changes.
    pub fn meta(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Fatal> {
        let state = self.state.lock();
        state.engine.health()?;
        let pending = state.backlog.meta(prefix);
        let frozen = state.engine.freeze();
        let engine = Arc::clone(&state.engine);
        drop(state);

        // Overlay the pending changes on the committed pairs.
        let mut pairs = MetaScan::new(engine, &frozen, prefix).collect::<Result<Vec<_>, Fatal>>()?;
        for (key, value) in pending {
            // A pending value of `None` is a deletion.
            let position = pairs.binary_search_by(|(other, _)| other.cmp(&key));
            match (position, value) {
                (Ok(index), Some(value)) => pairs[index].1 = value,
                (Ok(index), None) => drop(pairs.remove(index)),
                (Err(index), Some(value)) => pairs.insert(index, (key, value)),
                (Err(_), None) => {}
            }
        }
        Ok(pairs)
    }

    /// Returns whether a request is pending, or the store is healthy and has uncommitted batches.
    pub fn has_work(&self) -> bool {
        let state = self.state.lock();
        !state.syncs.is_empty()
            || !state.reclaims.is_empty()
            || (!state.backlog.is_empty() && state.engine.health().is_ok())
    }

    /// Requests a sync of all earlier writes. `done` is called with the result.
    pub fn sync_then(&self, done: SyncDone) {
        let mut state = self.state.lock();
        let after = state.written;
        state.syncs.push(SyncRequest { after, done });
        self.wake_thread(&mut state);
    }

    /// Requests that space is reclaimed once all earlier writes are committed.
    pub fn reclaim_then(&self, live_bytes: u64, done: ReclaimDone) {
        let mut state = self.state.lock();
        let after = state.written;
        state.reclaims.push_back(ReclaimRequest { after, live_bytes, done });
        self.wake_thread(&mut state);
    }

    pub fn applied(&self) -> Option<Bytes> {
        self.state.lock().applied.clone()
    }

    pub fn engine(&self) -> Arc<Engine> {
        Arc::clone(&self.state.lock().engine)
    }

    /// Returns the store's directory, or `None` for an in-memory store.
    pub fn dir(&self) -> Option<&Path> {
        match &self.location {
            Location::Directory(directory) => Some(directory.path()),
            Location::Memory => None,
        }
    }

    /// Returns true if there is no store thread.
    pub fn is_inline(&self) -> bool {
        matches!(self.location, Location::Memory)
    }

    pub fn stats(&self) -> StoreStats {
        let state = self.state.lock();
        let pending_batches = state.backlog.len();
        let pending_bytes = state.backlog.bytes();
        drop(state);

        StoreStats { pending_batches, pending_bytes, size_on_disk: self.dir().map_or(0, usage::used_bytes) }
    }

    /// Wakes the store thread, even if it is waiting to batch more writes.
    pub fn wake_thread(&self, state: &mut State) {
        state.idle = false;
        self.work.notify_one();
    }

    /// Wakes everything that waits for a commit. Each waiter checks its own condition.
    pub fn notify_waiters(&self, state: &mut State) {
        self.progress.notify_all();
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Polls for `ready` or a failure. If pending, the task is woken after the next commit. Also
    /// wakes the store thread, so that the commit is not delayed.
    fn poll(&self, context: &Context<'_>, ready: impl Fn(&State) -> bool) -> Poll<Result<(), Fatal>> {
        let mut state = self.state.lock();
        if let Err(fatal) = state.engine.health() {
            return Poll::Ready(Err(fatal));
        }
        if ready(&state) {
            return Poll::Ready(Ok(()));
        }

        if !state.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            state.wakers.push(context.waker().clone());
        }
        self.wake_thread(&mut state);
        Poll::Pending
    }
}

impl State {
    /// Returns true if a caller waits for a commit, or the store is closing.
    pub fn is_urgent(&self) -> bool {
        self.stopping || self.blocked_threads > 0 || !self.wakers.is_empty() || !self.syncs.is_empty()
    }
}

/// Future returned by [`super::Store::capacity`].
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Capacity {
    shared: Arc<Shared>,
}

impl Capacity {
    pub(super) fn new(shared: Arc<Shared>) -> Capacity {
        Capacity { shared }
    }
}

impl Future for Capacity {
    type Output = Result<(), Fatal>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let bytes_max = self.shared.options.pending_bytes_max;
        self.shared.poll(context, |state| !state.backlog.is_full(bytes_max))
    }
}

/// Future returned by [`super::Store::drained`].
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Drained {
    shared: Arc<Shared>,
    after: u64,
}

impl Drained {
    pub(super) fn new(shared: Arc<Shared>) -> Drained {
        let after = shared.state.lock().written;
        Drained { shared, after }
    }

    /// Blocks until the earlier writes are committed. Do not call it on an async runtime's thread.
    pub fn wait(self) -> Result<(), Fatal> {
        let mut state = self.shared.state.lock();
        state.blocked_threads += 1;
        self.shared.wake_thread(&mut state);

        let mut outcome = state.engine.health();
        while outcome.is_ok() && state.committed < self.after {
            self.shared.progress.wait(&mut state);
            outcome = state.engine.health();
        }

        state.blocked_threads -= 1;
        outcome
    }
}

impl Future for Drained {
    type Output = Result<(), Fatal>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.shared.poll(context, |state| state.committed >= self.after)
    }
}
