//! Runs reads of the store on blocking threads, and tells whether one of them is stuck.
//!
//! Waking a thread costs more than a read from the page cache. So small reads are queued, and a
//! thread takes all that have arrived together.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::runtime::bulk;
use crate::runtime::simulation::{self, TaskAborted};

/// Maximum number of queued reads. Further ones wait outside, where they can be cancelled.
const QUEUED_MAX: usize = 4_096;
/// Number of queued reads for each of which a thread is started.
const READS_PER_THREAD: usize = 32;
/// A stalled disk must leave threads for the log and for name lookups.
const THREADS_MAX: usize = 8;

pub struct StoreReads {
    room: Arc<Semaphore>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
    /// The numbers of the reads that are running, and the next number.
    running: BTreeSet<u64>,
    started: u64,
}

impl Default for StoreReads {
    fn default() -> StoreReads {
        StoreReads { room: Arc::new(Semaphore::new(QUEUED_MAX)), state: Arc::default() }
    }
}

impl StoreReads {
    /// Runs a client's small read, in order of arrival.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        let permit = self.room.clone().acquire_owned().await;
        let (sender, result) = oneshot::channel();

        self.enqueue(Box::new(move || {
            let _permit = permit;
            if !sender.is_closed() {
                drop(sender.send(read()));
            }
        }));
        result.await.map_err(|_| TaskAborted)
    }

    /// Runs a read of the apply task, which must not queue behind clients.
    pub async fn run_at_once<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        let state = self.state.clone();
        simulation::blocking(move || track(&state, read)).await
    }

    /// Runs one step of a long read, in turn with other bulk jobs.
    pub async fn run_in_bulk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        let state = self.state.clone();
        bulk::run(move || track(&state, read)).await
    }

    /// Returns the number of the oldest read that is running.
    pub fn oldest(&self) -> Option<u64> {
        self.state.lock().running.first().copied()
    }

    fn enqueue(&self, read: Box<dyn FnOnce() + Send>) {
        let mut state = self.state.lock();
        state.queue.push_back(read);
        if state.threads == THREADS_MAX || state.queue.len() <= state.threads * READS_PER_THREAD {
            return;
        }
        state.threads += 1;

        // The task runs after those that are ready now, whose reads thus share the thread.
        let state = self.state.clone();
        tokio::spawn(simulation::blocking(move || drain(&state)));
    }
}

/// Runs queued reads until none is left.
fn drain(state: &Mutex<State>) {
    let next = || {
        let mut state = state.lock();
        let read = state.queue.pop_front();
        state.threads -= usize::from(read.is_none());
        read
    };

    while let Some(read) = next() {
        track(state, read);
    }
}

fn track<T>(state: &Mutex<State>, read: impl FnOnce() -> T) -> T {
    let number = {
        let mut state = state.lock();
        let number = state.started;
        state.started += 1;
        state.running.insert(number);
        number
    };

    let result = read();
    state.lock().running.remove(&number);
    result
}
