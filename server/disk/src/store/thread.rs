//! The store thread, which alone commits and syncs. A store in memory has no thread; its callers do
//! the work. The thread commits the oldest batches of the backlog, several at a time if possible.
//! It completes a sync request once the writes that it covers are committed. After a failure it
//! keeps running to reject further requests with the error.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tenure_state::Fatal;

use super::batch::Batch;
use super::engine::Engine;
use super::reclaim;
use super::shared::{ReclaimRequest, Shared, State, SyncDone};

/// Maximum size of one commit. The database locks its journal for the duration of a commit, and
/// replays whole commits after a crash.
const COMMIT_BYTES_MAX: usize = 4 << 20;
/// Maximum time to gather writes for one commit while no caller waits, and the size at which
/// gathering ends early. Each commit has a fixed cost, as has waking the thread for each small
/// write.
const GATHER_TIME_MAX: Duration = Duration::from_millis(20);
const GATHER_BYTES_MAX: usize = 256 << 10;
/// Time without a write after which gathering ends. It is short, so that a member that is killed
/// soon after a write has stored it, and keeps it if it is restarted as the only member.
const GATHER_IDLE_TIME: Duration = Duration::from_millis(2);

/// Handle to the store thread. Dropping it commits what is left and waits for the thread to end.
pub(super) struct StoreThread {
    shared: Arc<Shared>,
    handle: Mutex<Option<JoinHandle<()>>>,
    /// Held by the caller that does the work of a store without a thread.
    worker_lock: Mutex<()>,
}

impl StoreThread {
    pub fn start(shared: Arc<Shared>) -> io::Result<StoreThread> {
        let handle = {
            let shared = Arc::clone(&shared);
            thread::Builder::new().name("store".into()).spawn(move || run(&shared))?
        };
        Ok(StoreThread { shared, handle: Mutex::new(Some(handle)), worker_lock: Mutex::new(()) })
    }

    /// Creates a handle without a thread. [`StoreThread::run_if_inline`] does the work instead.
    pub fn inline(shared: Shared) -> StoreThread {
        StoreThread { shared: Arc::new(shared), handle: Mutex::new(None), worker_lock: Mutex::new(()) }
    }

    /// Runs pending commits and syncs on the calling thread if the store has no thread of its own.
    /// A reentrant call from a sync callback returns immediately; the outer call does the new work.
    pub fn run_if_inline(&self) {
        while self.shared.is_inline() && self.shared.has_work() {
            let Some(_guard) = self.worker_lock.try_lock() else { return };
            run(&self.shared);
        }
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

impl Drop for StoreThread {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.stopping = true;
        self.shared.wake_thread(&mut state);
        drop(state);
        self.run_if_inline();

        // A sync callback may drop the last handle on the store thread, which cannot join itself.
        if let Some(handle) = self.handle.lock().take()
            && handle.thread().id() != thread::current().id()
        {
            drop(handle.join());
        }

        let removers = std::mem::take(&mut self.shared.state.lock().removers);
        for remover in removers {
            drop(remover.join());
        }
    }
}

/// The next unit of work with everything it needs, so that it can be done without the lock.
enum Work {
    Commit { engine: Arc<Engine>, batches: Vec<Arc<Batch>> },
    Sync { engine: Arc<Engine>, applied: Option<Bytes>, done: Vec<SyncDone> },
    RejectSyncs { fatal: Fatal, done: Vec<SyncDone> },
    Reclaim(ReclaimRequest),
    Stop,
}

/// Commits and syncs until the store closes or, for a store in memory, no work is left.
fn run(shared: &Arc<Shared>) {
    loop {
        match next_work(shared) {
            Work::Commit { engine, batches } => commit(shared, &engine, &batches),
            Work::Sync { engine, applied, done } => sync(&engine, applied, done),
            Work::Reclaim(ReclaimRequest { live_bytes, done, .. }) => {
                done(reclaim::run(shared, live_bytes, serve_pending));
            }
            Work::RejectSyncs { fatal, done } => {
                for callback in done {
                    callback(Err(fatal.clone()));
                }
            }
            Work::Stop => {
                // Sync explicitly to record that the journal is durable, which speeds up the next
                // start. fjall also syncs on close, but does not report whether that succeeded.
                let engine = Arc::clone(&shared.state.lock().engine);
                if !shared.is_inline() {
                    drop(engine.persist());
                }
                return;
            }
        }
    }
}

/// Commits the oldest `batches` of the backlog. The engine records a failure.
fn commit(shared: &Shared, engine: &Arc<Engine>, batches: &[Arc<Batch>]) {
    let outcome = engine.commit(batches);

    let mut state = shared.state.lock();
    // If an install replaced the engine in the meantime, it also dropped this backlog.
    if outcome.is_ok() && Arc::ptr_eq(engine, &state.engine) {
        state.backlog.remove_committed(batches.len());
        state.committed += batches.len() as u64;
        debug_assert_eq!(state.committed + state.backlog.len() as u64, state.written);
        state.applied_committed = batches.last().map(|batch| batch.applied.clone());
    }

    shared.notify_waiters(&mut state);
}

fn sync(engine: &Engine, applied: Option<Bytes>, done: Vec<SyncDone>) {
    let outcome = engine.persist().map(|()| applied);
    for callback in done {
        callback(outcome.clone());
    }
}

/// Completes the due syncs and one commit, between two steps of reclaiming. Returns the batches of
/// that commit.
fn serve_pending(shared: &Shared) -> Vec<Arc<Batch>> {
    let mut state = shared.state.lock();
    let engine = Arc::clone(&state.engine);
    let applied = state.applied_committed.clone();
    let done = take_due_syncs(&mut state);
    let batches = state.backlog.oldest(COMMIT_BYTES_MAX);
    drop(state);

    if !done.is_empty() {
        sync(&engine, applied, done);
    }
    if !batches.is_empty() {
        commit(shared, &engine, &batches);
    }
    batches
}

/// Waits for the next unit of work. Due syncs take precedence over commits. Once nothing is left to
/// do, returns [`Work::Stop`] if the store is closing or runs on its callers' threads.
fn next_work(shared: &Shared) -> Work {
    let mut state = shared.state.lock();
    loop {
        let committed = state.committed;
        let has_failed = state.engine.health().is_err();
        if let Some(request) = state.reclaims.pop_front_if(|request| request.after <= committed || has_failed)
        {
            return Work::Reclaim(request);
        }

        // A failed store commits nothing more. It only reports the failure to waiting callers.
        if let Err(fatal) = state.engine.health() {
            shared.notify_waiters(&mut state);
            if !state.syncs.is_empty() {
                let done = std::mem::take(&mut state.syncs).into_iter().map(|sync| sync.done).collect();
                return Work::RejectSyncs { fatal, done };
            }
        } else {
            let done = take_due_syncs(&mut state);
            if !done.is_empty() {
                let applied = state.applied_committed.clone();
                return Work::Sync { engine: Arc::clone(&state.engine), applied, done };
            }

            if !state.backlog.is_empty() {
                if !shared.is_inline() {
                    gather(shared, &mut state);
                }
                let batches = state.backlog.oldest(COMMIT_BYTES_MAX);
                if batches.is_empty() {
                    // `gather` releases the lock, so an install may have emptied the backlog, and
                    // other work may have arrived.
                    continue;
                }
                return Work::Commit { engine: Arc::clone(&state.engine), batches };
            }
        }

        if state.stopping || shared.is_inline() {
            return Work::Stop;
        }
        state.idle = true;
        shared.work.wait(&mut state);
        state.idle = false;
    }
}

/// Removes the sync requests whose writes are all committed, and returns their callbacks.
fn take_due_syncs(state: &mut State) -> Vec<SyncDone> {
    let committed = state.committed;
    state.syncs.extract_if(.., |sync| sync.after <= committed).map(|sync| sync.done).collect()
}

/// Waits for more writes to share the next commit. Returns when writes pause, a caller is waiting,
/// or a limit of size or time is reached.
fn gather(shared: &Shared, state: &mut MutexGuard<'_, State>) {
    let deadline = Instant::now() + GATHER_TIME_MAX;
    let mut written = state.written;
    while !state.backlog.is_empty() && !state.is_urgent() && state.backlog.bytes() < GATHER_BYTES_MAX {
        let timed_out = shared.work.wait_for(state, GATHER_IDLE_TIME).timed_out();
        let is_idle = state.written == written;
        if timed_out && (is_idle || Instant::now() >= deadline) {
            return;
        }
        written = state.written;
    }
}
