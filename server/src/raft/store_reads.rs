//! Runs short reads of the store on blocking threads, and tells whether one of them is stuck. Long
//! reads take their turns in `runtime/bulk.rs` instead.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::runtime::bulk;
use crate::runtime::simulation::{self, TaskAborted};

/// Maximum number of clients' reads that occupy a thread. A stalled disk must leave threads for the
/// log and for name lookups.
const THREADS_MAX: usize = 16;

pub struct StoreReads {
    threads: Arc<Semaphore>,
    running: Arc<Mutex<Running>>,
}

#[derive(Default)]
struct Running {
    numbers: BTreeSet<u64>,
    started: u64,
}

impl Default for StoreReads {
    fn default() -> StoreReads {
        StoreReads { threads: Arc::new(Semaphore::new(THREADS_MAX)), running: Arc::default() }
    }
}

impl StoreReads {
    /// Runs a client's read once a thread is free.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        let running = self.running.clone();
        bulk::run_within(self.threads.clone(), move || track(&running, read)).await
    }

    /// Runs a read of the apply task, which must not queue behind clients.
    pub async fn run_at_once<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        let running = self.running.clone();
        simulation::blocking(move || track(&running, read)).await
    }

    /// Returns the number of the oldest read that is running.
    pub fn oldest(&self) -> Option<u64> {
        self.running.lock().numbers.first().copied()
    }
}

fn track<T>(running: &Mutex<Running>, read: impl FnOnce() -> T) -> T {
    let number = {
        let mut running = running.lock();
        let number = running.started;
        running.started += 1;
        running.numbers.insert(number);
        number
    };

    let result = read();
    running.lock().numbers.remove(&number);
    result
}
