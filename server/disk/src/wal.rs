//! The write-ahead log below Raft: entries, votes and truncations, made durable in the order of the
//! requests. Payloads are bytes; the log knows neither their meaning nor openraft nor an async
//! runtime, and reports completion through callbacks.
//!
//! ```text
//!  caller ── append, save_vote, truncate_after, purge ──> state (in memory, at once) ─> queue
//!                                                           ^ read: tail or files        │ the whole queue
//!                                                           │                            v
//!        done(Ok) in order <── publish: positions, released segments <── writer: one batch, one write, one sync
//!                                                                        │ needs a file      ^ prepared, filled with zeros
//!                                                                        v                   │
//!                                                                      pool: prepares and recycles files
//! ```
//!
//! | thread | owner | input | output | bound | when full |
//! |---|---|---|---|---|---|
//! | wal-writer | `Writer` | the queue in `State` | `done` callbacks | the callers' requests in flight | callers limit them |
//! | wal-segments | `segment_pool::SegmentPreparer` | prepare, retire | a prepared segment | one prepared, `spares_max` kept | files are deleted |
//!
//! `recovery` explains how a torn write is distinguished from a damaged one, `sector` and `record`
//! define the format, `writer` contains the group commit, and `appender` the writes themselves.

mod appender;
mod extent;
mod map;
mod reading;
mod record;
mod recovery;
mod sector;
mod segment;
mod segment_pool;
mod state;
mod tail;
mod writer;

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

pub use reading::{Inspector, Located};
pub use recovery::read_only::ReadOnlyLog;

use crate::disk::Disk;
use recovery::Recovered;
use segment_pool::SegmentPool;
use state::{Shared, State};
use writer::Writer;

/// Maximum payload of an entry in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 20;

/// Id of an entry. Ids are ordered by term, then node, then index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: u64,
    /// The leader that wrote the entry.
    pub node: u64,
    pub index: u64,
}

/// The candidate that this member votes for, and whether a quorum elected it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

/// Extent of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    pub last_purged: Option<LogId>,
    /// The last entry, or `last_purged` if the log holds none.
    pub last: Option<LogId>,
}

/// Options of the log. The defaults suit a server.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Maximum size of a segment file, 4 KiB to 1 GiB. While the log is short, files have 16 MiB.
    pub segment_bytes: u64,
    /// Size of the first segment of a new log, which has to be filled before the log opens. Also
    /// the initial size of a segment for large batches.
    pub first_segment_bytes: u64,
    /// Memory for the newest entries: their payloads plus 64 bytes each. Entries that are not on
    /// disk yet stay in memory regardless.
    pub tail_bytes_max: u64,
    /// Size at which a batch is closed, 1 byte to 64 MiB. The last entry may exceed it.
    pub batch_bytes_max: usize,
    /// Number of purged segment files to keep for reuse.
    pub spares_max: usize,
    pub workers: Workers,
    pub observer: Observer,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            segment_bytes: 64 << 20,
            first_segment_bytes: 1 << 20,
            tail_bytes_max: 64 << 20,
            batch_bytes_max: 4 << 20,
            spares_max: 3,
            workers: Workers::Threads,
            observer: Observer::default(),
        }
    }
}

/// Threads that write to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workers {
    /// The log's own threads. Callers never wait for the disk.
    Threads,
    /// The caller, before the call returns. Deterministic, for simulations and tests.
    Caller,
    /// The caller of [`Wal::work`]. A simulation uses it to delay the disk.
    Manual,
}

/// Receives events for metrics and logging. Called on the log's threads, so it must not block.
#[derive(Clone, Default)]
pub struct Observer(Option<Arc<EventHandler>>);

type EventHandler = dyn Fn(WalEvent<'_>) + Send + Sync;

impl Observer {
    pub fn new(handler: impl Fn(WalEvent<'_>) + Send + Sync + 'static) -> Observer {
        Observer(Some(Arc::new(handler)))
    }

    fn notify(&self, event: WalEvent<'_>) {
        if let Some(handler) = &self.0 {
            handler(event);
        }
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Observer" } else { "Observer(none)" })
    }
}

/// An event of the log.
#[derive(Clone, Copy, Debug)]
pub enum WalEvent<'a> {
    /// A batch became durable. `bytes` includes everything written for it.
    Synced { entries: u64, bytes: u64, write: Duration, sync: Duration },
    /// The log continues in a new segment.
    SegmentStarted { number: u64 },
    /// A segment was purged and its file released.
    SegmentRemoved { number: u64 },
    /// A failure that does not stop the log yet, for example while preparing the next segment.
    Warning(&'a str),
    /// The log is broken. This process writes nothing more to it.
    Broken(&'a str),
}

/// Error for a log that cannot be opened. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("could not {attempt} {}: {source}; check the disk, then restart this member", path.display())]
    Io { attempt: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the log file {} is damaged at byte {offset}: {reason}; acknowledged writes may be lost, so this member does \
         not start: replace it (tenure member replace), or restore a backup",
        file.display()
    )]
    Damaged { file: PathBuf, offset: u64, reason: String },
    #[error(
        "the log file {} has format {found}, but this version supports format {known}; start the version that wrote it",
        file.display()
    )]
    Version { file: PathBuf, found: u32, known: u32 },
    #[error("invalid log options: {0}")]
    Options(&'static str),
}

/// Result of opening the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    pub segments: usize,
    pub batches: u64,
    /// Number of entries held.
    pub entries: u64,
    /// An unacknowledged write that was interrupted and has been dropped.
    pub torn: Option<Torn>,
}

/// Remains of a batch that was never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    pub file: PathBuf,
    /// Start of the batch in the file.
    pub offset: u64,
    /// Number of its bytes that had reached the disk.
    pub bytes: u64,
}

/// Handle to the log. Clones share it; dropping the last one closes it.
#[derive(Clone)]
pub struct Wal {
    owner: Arc<Owner>,
}

struct Owner {
    shared: Arc<Shared>,
    worker: Worker,
    recovery: Recovery,
}

enum Worker {
    Caller {
        writer: Box<Mutex<Writer>>,
        /// If set, every request writes the queue; otherwise only [`Wal::work`] does.
        eager: bool,
    },
    Thread(Mutex<Option<JoinHandle<()>>>),
}

impl Wal {
    /// Opens the log in `dir`, creating it if necessary. The caller must hold the lock on the
    /// directory.
    ///
    /// # Errors
    /// See [`OpenError`]. A log that may have lost acknowledged writes is never opened.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: WalOptions) -> Result<Wal, OpenError> {
        options.check()?;
        let io_error = |attempt| move |source| OpenError::Io { attempt, path: dir.to_owned(), source };
        disk.create_dir(dir).map_err(io_error("create"))?;

        let recovered = recovery::recover(&*disk, dir)?;
        let Recovered { extent, map, start, prepared, empty, next_number, report } = recovered;
        let vote = start.metadata.vote;
        let committed = start.metadata.committed;

        let pool = SegmentPool::open(disk, dir.to_owned(), &options, next_number, prepared);
        let pool = pool.map_err(io_error("start the threads for"))?;
        let mut writer = Writer::new(start, pool, &options);
        writer.prepare(empty).map_err(io_error("prepare a log segment in"))?;

        let shared = Arc::new(Shared::new(State::new(extent, map, vote, committed, options.tail_bytes_max)));
        let worker = match options.workers {
            Workers::Caller | Workers::Manual => {
                let eager = options.workers == Workers::Caller;
                Worker::Caller { writer: Box::new(Mutex::new(writer)), eager }
            }
            Workers::Threads => {
                let shared = Arc::clone(&shared);
                let thread = std::thread::Builder::new()
                    .name("wal-writer".to_owned())
                    .spawn(move || writer.run(&shared))
                    .map_err(io_error("start the threads for"))?;
                Worker::Thread(Mutex::new(Some(thread)))
            }
        };

        Ok(Wal { owner: Arc::new(Owner { shared, worker, recovery: report }) })
    }

    /// Appends entries, which are readable as soon as this returns. Calls `done` once the entries
    /// are durable or the write has failed. After a failure they may or may not survive a restart.
    ///
    /// If the entries do not follow the last one, or a payload exceeds [`PAYLOAD_BYTES_MAX`],
    /// nothing is appended and `done` receives `InvalidInput`. `done` may be called before this
    /// returns and must not block.
    pub fn append(&self, entries: Vec<(LogId, Bytes)>, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        if self.append_without_wake(entries, done) {
            self.wake();
        }
    }

    /// Appends entries without waking the writer thread, so that more entries can share one fsync.
    /// Returns true if the caller must call [`Wal::wake`] soon, and false if the writer is running
    /// or another caller will wake it. See [`Wal::append`] for `done`.
    #[must_use = "if true, the caller must wake the writer"]
    pub fn append_without_wake(
        &self,
        entries: Vec<(LogId, Bytes)>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> bool {
        let must_wake = self.owner.shared.append(entries, Box::new(done));
        self.owner.drain_if_eager();
        must_wake
    }

    /// Wakes the writer thread after [`Wal::append_without_wake`].
    pub fn wake(&self) {
        self.owner.shared.wake();
    }

    /// Saves the vote. `done` is called once it and all earlier requests are durable.
    pub fn save_vote(&self, vote: Vote, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        self.owner.shared.save_vote(vote, Box::new(done));
        self.owner.drain_if_eager();
    }

    /// Marks the saved vote as committed. That is written together with the next write, and becomes
    /// durable no later than it.
    pub fn commit_vote(&self) {
        self.owner.shared.commit_vote();
    }

    /// Returns the last saved vote.
    pub fn vote(&self) -> Option<Vote> {
        self.owner.shared.state().vote
    }

    /// Removes the entries after `index`, or all entries if it is `None`. Purged entries stay
    /// purged. The truncation is durable before any later request is.
    pub fn truncate_after(&self, index: Option<u64>) {
        self.owner.shared.truncate_after(index);
        self.owner.drain_if_eager();
    }

    /// Purges the entries up to and including `upto`, which may be beyond the end of the log. The
    /// caller must have applied those entries durably. Segments that become empty are released
    /// once the purge is durable.
    pub fn purge(&self, upto: LogId) {
        self.owner.shared.purge(upto);
        self.owner.drain_if_eager();
    }

    /// Records the committed index as a hint, written together with the next write.
    pub fn save_committed(&self, committed: Option<LogId>) {
        self.owner.shared.save_committed(committed);
    }

    /// Returns the last committed index. After a restart it may be older than the last one saved.
    pub fn committed(&self) -> Option<LogId> {
        self.owner.shared.state().committed
    }

    pub fn state(&self) -> LogState {
        self.owner.shared.state().log_state()
    }

    /// Returns the id at `index` if that entry is in the log or was purged last. Does no I/O.
    pub fn id(&self, index: u64) -> Option<LogId> {
        self.owner.shared.state().id(index)
    }

    /// Reads a prefix of the entries in `range`, with at most `bytes_max` of payload. The first
    /// entry is returned even if it is larger. Blocks on disk I/O for entries that are not cached.
    ///
    /// # Errors
    /// `InvalidData` if a file does not contain what was written; otherwise the error of the disk.
    pub fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<(LogId, Bytes)>> {
        self.locate(range, bytes_max).read()
    }

    /// Selects the entries for [`Wal::read`] without touching the disk, so that another thread can
    /// read them.
    pub fn locate(&self, range: Range<u64>, bytes_max: u64) -> Located {
        let (spans, recent) = self.owner.shared.state().find(range, bytes_max);
        Located { spans, recent, bytes_max }
    }

    /// Returns a read-only handle that does not keep the log open.
    pub fn inspector(&self) -> Inspector {
        Inspector { shared: self.owner.shared.clone() }
    }

    /// Returns the report of the recovery that ran when the log was opened.
    pub fn recovery(&self) -> &Recovery {
        &self.owner.recovery
    }

    /// Returns the reason why the log accepts no more writes, if it has failed or was closed.
    pub fn stop_reason(&self) -> Option<String> {
        self.owner.shared.state().stopped().map(|stopped| stopped.text.clone())
    }

    /// Writes all queued changes on the calling thread. For use with [`Workers::Manual`].
    pub fn work(&self) {
        self.owner.drain_queue();
    }

    /// Writes all queued changes and stops the log's threads. Clones can still read, but not write.
    pub fn close(self) {
        self.owner.close();
    }
}

impl WalOptions {
    fn check(&self) -> Result<(), OpenError> {
        if !(4 << 10..=1 << 30).contains(&self.segment_bytes) {
            return Err(OpenError::Options("segment_bytes must be between 4 KiB and 1 GiB"));
        }
        if !(1 << 10..=self.segment_bytes).contains(&self.first_segment_bytes) {
            return Err(OpenError::Options("first_segment_bytes must be between 1 KiB and segment_bytes"));
        }
        if !(1..=64 << 20).contains(&self.batch_bytes_max) {
            return Err(OpenError::Options("batch_bytes_max must be between 1 byte and 64 MiB"));
        }
        Ok(())
    }
}

impl Owner {
    /// Writes all queued changes on the calling thread if the log uses [`Workers::Caller`].
    fn drain_if_eager(&self) {
        if let Worker::Caller { eager: true, .. } = &self.worker {
            self.drain_queue();
        }
    }

    /// Writes queued changes on this thread. Does nothing if the log has a writer thread.
    fn drain_queue(&self) {
        let Worker::Caller { writer, .. } = &self.worker else { return };
        while self.shared.has_work() {
            // The holder of the lock, possibly further up this stack, picks up the new work.
            let Some(mut writer) = writer.try_lock() else { return };
            writer.run_once(&self.shared);
        }
    }

    /// Closes the log and waits until the queued writes are finished. On the writer thread itself,
    /// returns without waiting.
    fn close(&self) {
        self.shared.close();
        match &self.worker {
            Worker::Caller { .. } => self.drain_queue(),
            Worker::Thread(thread) => {
                let thread = thread.lock().take();
                // A callback may drop the last handle on the writer thread, which cannot join
                // itself.
                if let Some(thread) = thread
                    && thread.thread().id() != std::thread::current().id()
                {
                    // A panic of the thread has already been reported.
                    let _ = thread.join();
                }
            }
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.close();
    }
}
