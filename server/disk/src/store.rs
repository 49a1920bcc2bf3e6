//! Stores the state machine's data in one ordered database on disk: all history records (`rev`) and
//! the other replicated state, called metadata (`meta`). The store knows record ids, bytes and
//! order. It knows neither the meaning of a record nor the contents of the log.
//!
//! # Writes are asynchronous
//!
//! The log makes a command durable: its entry is fsynced on a majority before any replica applies
//! it. The store only repeats what the log already holds. A write therefore never waits for an
//! fsync, and takes effect before it is handed to the disk:
//!
//! ```text
//!   apply ── write() ──> backlog (memory) ── store thread ──> database journal ── sync() ──> survives power loss
//!                          │   readable at once                 survives a killed process
//!                          └── one batch or several go in as ONE atomic batch, with the newest `applied` beside them
//! ```
//!
//! After a crash the store holds a prefix of the written batches, and `applied` tells which one.
//! The replica applies the log again from there. The owner has three duties:
//!
//! - Purge the log only up to the `applied` that [`Store::sync`] returned.
//! - Compare [`Store::applied`] with the first index of the log at start. A gap means that the
//!   store was replaced by an older or an empty one.
//! - Await [`Store::capacity`] before applying more. Nothing else bounds the backlog.
//!
//! # Reads
//!
//! A record is looked up in the backlog, then in the database. A batch leaves the backlog only
//! after the database shows it, so a reader that keeps this order never misses a write.
//!
//! Any read of the database may wait for seconds, even if its blocks are cached: fjall holds a lock
//! while it syncs its list of tables. A thread that must not wait reads through [`Resident`].
//!
//! | task or thread | owns | waits for |
//! |---|---|---|
//! | the apply task | `write`, in order | [`Store::capacity`] |
//! | the store thread (`store`) | all commits and syncs, and the copy that reclaims space | the disk |
//! | readers, any thread | their [`Scan`] or [`Snapshot`] | the disk, unless the backlog has the record |
//! | the read-ahead thread (`store-ahead`), at start | a [`Scan`] of a snapshot | the disk, and the consumer of the records |
//! | an installer's thread (`store-install`) | the new database until it takes over | its sender |
//! | a remover (`store-remove`) | a replaced database | its last reader |
//!
//! # Directory
//!
//! ```text
//!   LOCK                one process at a time
//!   CURRENT             name of the live database, replaced by rename
//!   state-0000/         the database; an install or a copy fills the next number, then switches CURRENT
//! ```

mod backlog;
mod batch;
mod database;
mod directory;
mod engine;
mod fjall_error;
mod install;
mod journal;
mod memory;
mod open;
mod open_error;
mod options;
mod read_ahead;
mod reclaim;
mod reclaim_outcome;
mod resident;
mod retire;
mod scan;
mod shared;
mod snapshot;
mod tables;
mod thread;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId, Records, Write};

pub use self::batch::Prepared;
pub use self::install::{InstallError, Installer, Sealed, Switched};
pub use self::memory::Memory;
pub use self::open_error::OpenError;
pub use self::options::{Observer, StoreEvent, StoreOptions};
pub use self::read_ahead::ReadAhead;
pub use self::reclaim::copy_bytes;
pub use self::reclaim_outcome::{ReclaimError, Reclaimed};
pub use self::resident::{Loaded, Resident, forbid_waiting};
pub use self::scan::{Chunk, MetaScan, Scan};
pub use self::shared::{Capacity, Drained, StoreStats};
pub use self::snapshot::Snapshot;

use self::batch::Batch;
use self::resident::assert_may_wait;
use self::shared::{ReclaimDone, Shared};
use self::thread::StoreThread;
use crate::usage;

/// A handle to the store; clones share it. Dropping the last one commits what is still in memory
/// and closes the database, which blocks for the disk. A [`Scan`], [`Snapshot`], [`Capacity`] or
/// [`Drained`] that outlives it keeps the database open.
#[derive(Clone)]
pub struct Store {
    thread: Arc<StoreThread>,
}

impl Store {
    /// Opens the store in `dir`, and creates it if the directory is empty or absent. Removes the
    /// remains of an interrupted install. Blocks while it verifies all files and replays the
    /// database's journal, which can take seconds.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Store, OpenError> {
        let shared = Arc::new(open::open(dir, options)?);
        let thread = StoreThread::start(shared).map_err(|error| OpenError::Io {
            attempt: "start the store's thread for",
            path: dir.into(),
            error,
        })?;
        Ok(Store { thread: Arc::new(thread) })
    }

    /// Creates a deterministic store for simulations, in memory and without a thread. Writes are
    /// committed when the call returns. The store continues from the contents of `memory`.
    pub fn in_memory(memory: &Memory, options: StoreOptions) -> Store {
        Store { thread: Arc::new(StoreThread::inline(open::in_memory(memory, options))) }
    }

    /// Moves a store that cannot be opened to `<dir>.aside`, so that [`Store::open`] creates a new
    /// one. Replaces a store that was set aside earlier. Returns the new path. Use this only if the
    /// contents can be restored from the whole log or from the leader.
    pub fn set_aside(dir: &Path) -> Result<PathBuf, OpenError> {
        directory::set_aside(dir)
    }

    /// Writes the changes of one or more commands, together with the new applied position. The
    /// changes are readable immediately and committed in the background. Only one task may call
    /// this, in log order. Never blocks; use [`Store::capacity`] for backpressure.
    ///
    /// # Errors
    /// The store has failed. Nothing was written.
    pub fn write(&self, writes: Vec<Write>, applied: Bytes) -> Result<(), Fatal> {
        self.shared().write(Batch::new(writes, applied))?;
        self.thread.run_if_inline();
        Ok(())
    }

    /// Writes a large batch that was sorted on another thread, followed by a few metadata writes.
    /// The rules of [`Store::write`] apply.
    pub fn write_prepared(&self, prepared: Prepared, meta: Vec<Write>, applied: Bytes) -> Result<(), Fatal> {
        self.shared().write(prepared.complete(meta, applied))?;
        self.thread.run_if_inline();
        Ok(())
    }

    /// Waits until less than `pending_bytes_max` is uncommitted. Cancel-safe.
    pub fn capacity(&self) -> Capacity {
        Capacity::new(Arc::clone(self.shared()))
    }

    /// Waits until all earlier writes are committed to the database. Committed writes survive a
    /// process crash, but not a power loss. Cancel-safe. [`Drained::wait`] is the blocking form.
    pub fn drained(&self) -> Drained {
        Drained::new(Arc::clone(self.shared()))
    }

    /// Makes all earlier writes durable. Returns the last durable applied position, or `None` if
    /// the store is empty. Blocks for 2 to 40 ms or more, so do not call it from async code.
    pub fn sync(&self) -> Result<Option<Bytes>, Fatal> {
        assert_may_wait();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        self.sync_then(Box::new(move |outcome| drop(sender.send(outcome))));
        receiver.recv().unwrap_or_else(|_| {
            Err(Fatal("cannot sync the store: its thread has exited; restart the server".into()))
        })
    }

    /// Starts a [`Store::sync`] and returns at once. `done` receives the result on the store's
    /// thread and must not block.
    pub fn sync_then(&self, done: Box<dyn FnOnce(Result<Option<Bytes>, Fatal>) + Send>) {
        self.shared().sync_then(done);
        self.thread.run_if_inline();
    }

    /// Visits the records in `from <= id < to`, in order, as of this call. Blocks on disk I/O.
    pub fn scan(
        &self,
        from: RecordId,
        to: RecordId,
        visit: &mut dyn FnMut(RecordId, Bytes) -> ControlFlow<()>,
    ) -> Result<(), Fatal> {
        for item in self.shared().scan(from, to)? {
            let (record_id, bytes) = item?;
            if visit(record_id, bytes).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns an iterator over the records in `from <= id < to`, as of this call. It can be kept,
    /// and sent to another thread, while writes continue.
    pub fn scanner(&self, from: RecordId, to: RecordId) -> Result<Scan, Fatal> {
        self.shared().scan(from, to)
    }

    /// Returns the first chunk of the records in `from <= id < to`; continue at [`Chunk::next`].
    /// A chunk ends once it reaches `items_max` records or `bytes_max` bytes, and is empty only if
    /// the range is empty.
    pub fn scan_chunk(
        &self,
        from: RecordId,
        to: RecordId,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Chunk, Fatal> {
        self.shared().scan(from, to)?.chunk(items_max, bytes_max)
    }

    /// Returns all metadata pairs whose key starts with `prefix`, ordered by key.
    pub fn meta(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Fatal> {
        self.shared().meta(prefix)
    }

    /// Returns the encoded applied position of the latest write, or `None` if the store is empty.
    pub fn applied(&self) -> Option<Bytes> {
        self.shared().applied()
    }

    /// Returns a consistent view of what is committed, in O(1). Await [`Store::drained`] first to
    /// include all earlier writes. Blocks on disk I/O.
    pub fn snapshot(&self) -> Result<Snapshot, Fatal> {
        Snapshot::take(self.shared().engine())
    }

    /// Returns the fatal error if the store has failed. A failed store must be reopened.
    pub fn health(&self) -> Result<(), Fatal> {
        self.shared().engine().health()
    }

    /// Returns the current sizes. Blocks while it lists the store's files.
    pub fn stats(&self) -> StoreStats {
        assert_may_wait();
        self.shared().stats()
    }

    /// Returns the disk space of the live database. Blocks while it lists the files.
    pub fn database_bytes(&self) -> u64 {
        self.shared().engine().size_on_disk()
    }

    /// Returns the free space of the store's file system, or `u64::MAX` if that is unknown.
    pub fn available_bytes(&self) -> u64 {
        self.shared().dir().and_then(|dir| usage::available_bytes(dir).ok()).unwrap_or(u64::MAX)
    }

    /// Starts reclaiming the disk space of the records dropped so far, by replacing the database
    /// with a copy. Reads and writes continue. `live_bytes` is the size of the remaining records,
    /// for which the disk must have room. `done` runs on the store's thread and must not block.
    pub fn reclaim_then(&self, live_bytes: u64, done: ReclaimDone) {
        self.shared().reclaim_then(live_bytes, done);
        self.thread.run_if_inline();
    }

    /// Returns whether a replaced database is still on disk. It stays until its last reader ends.
    pub fn has_replaced_files(&self) -> bool {
        self.shared().state.lock().removers.iter().any(|remover| !remover.is_finished())
    }

    /// Starts to replace the whole contents with a snapshot from another member. The store stays in
    /// use until [`Installer::finish`] or [`Sealed::switch`].
    ///
    /// # Errors
    /// Another install is running, or no thread could be started.
    pub fn begin_install(&self) -> Result<Installer, InstallError> {
        Installer::begin(Arc::clone(&self.thread))
    }

    fn shared(&self) -> &Arc<Shared> {
        self.thread.shared()
    }
}

impl Records for Store {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        self.shared().record(record_id)
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("directory", &self.shared().dir()).finish_non_exhaustive()
    }
}
