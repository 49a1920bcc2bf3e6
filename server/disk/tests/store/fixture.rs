//! Shared parts of the store's tests: short functions for ids and writes, a store in a directory
//! of its own, and a gate that blocks the store's thread, so that writes stay uncommitted as long
//! as a test needs it.

use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tempfile::TempDir;
use tenure_disk::store::{Observer, ReclaimError, Reclaimed, Store, StoreEvent, StoreOptions};
use tenure_state::{RecordId, Write};

pub const FIRST: RecordId = RecordId { main: 1, sub: 0, tombstone: false };
pub const END: RecordId = RecordId { main: i64::MAX, sub: 0, tombstone: false };

pub fn record_id(main: i64) -> RecordId {
    RecordId { main, sub: 0, tombstone: false }
}

pub fn record(main: i64) -> Bytes {
    Bytes::from(format!("record {main}"))
}

pub fn put(main: i64) -> Write {
    Write::Record { at: record_id(main), bytes: record(main) }
}

pub fn remove(main: i64) -> Write {
    Write::DropRecord { at: record_id(main) }
}

pub fn set(key: &'static str, value: Option<&'static str>) -> Write {
    Write::Meta {
        key: Bytes::from_static(key.as_bytes()),
        value: value.map(|value| Bytes::from_static(value.as_bytes())),
    }
}

pub fn applied(index: u64) -> Bytes {
    Bytes::from(index.to_string())
}

/// Small limits, so that a test is long enough for tables to be written.
pub fn options() -> StoreOptions {
    StoreOptions { cache_bytes: 4 << 20, memtable_bytes: 1 << 20, ..StoreOptions::default() }
}

pub fn open(dir: &Path) -> Store {
    Store::open(dir, options()).unwrap()
}

pub fn new_store() -> (Store, TempDir) {
    let dir = TempDir::new().unwrap();
    (open(dir.path()), dir)
}

pub fn new_store_with(observer: Observer) -> (Store, TempDir) {
    let dir = TempDir::new().unwrap();
    (Store::open(dir.path(), StoreOptions { observer, ..options() }).unwrap(), dir)
}

pub fn start_reclaim(store: &Store, live_bytes: u64) -> Receiver<Result<Reclaimed, ReclaimError>> {
    let (sender, receiver) = sync_channel(1);
    store.reclaim_then(live_bytes, Box::new(move |outcome| drop(sender.send(outcome))));
    receiver
}

/// Returns the main revisions of all records that a scan finds.
pub fn revisions(store: &Store) -> Vec<i64> {
    store.scanner(FIRST, END).unwrap().map(|item| item.unwrap().0.main).collect()
}

/// Blocks the store's thread after a commit, on request.
#[derive(Default)]
pub struct Gate {
    closed: Mutex<bool>,
    opened: Condvar,
    pub commits: Mutex<Vec<usize>>,
}

impl Gate {
    pub fn new() -> Arc<Gate> {
        Arc::default()
    }

    pub fn observer(self: &Arc<Gate>) -> Observer {
        let gate = Arc::clone(self);
        Arc::new(move |event| {
            if let StoreEvent::Committed { batches, .. } = event {
                gate.commits.lock().unwrap().push(batches);
                drop(gate.opened.wait_while(gate.closed.lock().unwrap(), |closed| *closed).unwrap());
            }
        })
    }

    /// Performs `write` and waits until its commit has blocked the store's thread. Dropping the
    /// result releases the thread. That must happen before the store is dropped, even if the test
    /// fails, so bind the result after the store.
    #[must_use]
    pub fn hold(self: &Arc<Gate>, store: &Store, write: Write) -> GateGuard {
        *self.closed.lock().unwrap() = true;
        let held = GateGuard(Arc::clone(self));

        let before = self.commits.lock().unwrap().len();
        store.write(vec![write], Bytes::from_static(b"held")).unwrap();
        while self.commits.lock().unwrap().len() == before {
            thread::yield_now();
        }
        held
    }
}

pub struct GateGuard(Arc<Gate>);

impl Drop for GateGuard {
    fn drop(&mut self) {
        *self.0.closed.lock().unwrap() = false;
        self.0.opened.notify_all();
    }
}

/// A waker that unparks a thread and counts its calls.
pub struct CountingWaker {
    pub woken: AtomicUsize,
    thread: Thread,
}

impl CountingWaker {
    pub fn new() -> Arc<CountingWaker> {
        Arc::new(CountingWaker { woken: AtomicUsize::new(0), thread: thread::current() })
    }
}

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.woken.fetch_add(1, Ordering::SeqCst);
        self.thread.unpark();
    }
}

/// Runs a future on this thread until it is ready. Panics if it is not woken for a minute.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let deadline = Instant::now() + Duration::from_mins(1);
    let waker = Waker::from(CountingWaker::new());
    let mut future = pin!(future);

    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => {
                thread::park_timeout(Duration::from_mins(1));
                assert!(Instant::now() < deadline, "the future was not woken");
            }
        }
    }
}
