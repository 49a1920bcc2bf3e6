//! An open fjall database on disk. Only this module, `engine`, `fjall_error`, `install`, `journal`,
//! `reclaim` and `open` depend on fjall. It knows nothing of the backlog.
//!
//! Any error of fjall is final for the database. It is recorded, reported once, and returned
//! by all later calls.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, Readable};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tenure_state::{Fatal, RecordId};

use super::batch::{APPLIED, Batch};
use super::directory::{DatabaseDirectory, sync_directory};
use super::open_error::is_damage;
use super::options::{Observer, StoreEvent, StoreOptions};
use super::{fjall_error, journal, tables};
use crate::{background, usage};

/// Minimum journal size that fjall accepts.
const JOURNAL_BYTES_MIN: u64 = 64 << 20;
/// Number of threads that write and merge tables. More would compete for the cores that serve
/// clients, and fjall's second thread spins while the first one merges.
const WORKERS: usize = 1;
/// Number of full memtables that may wait to be written as tables when a commit starts, and number
/// of unmerged table runs. Both are below the limits at which fjall itself would wait (4 and
/// 20): see [`Database::throttle`].
const SEALED_MEMTABLES_MAX: usize = 2;
const UNMERGED_RUNS_MAX: usize = 16;
/// Mean size of its records from which a memtable may grow larger, and the factor by which it may.
/// Each table costs several syncs, which would otherwise be shared by only a few such records.
const LARGE_RECORD_BYTES: u64 = 64 << 10;
const LARGE_MEMTABLE_FACTOR: u64 = 4;
/// Size of merged tables. The first level holds four, and each batch of deletions rewrites it, so
/// fjall's 64 MiB would take more time and temporary space.
const TABLE_BYTES: u64 = 16 << 20;
const MEMTABLE_UNBOUNDED: u64 = 1 << 40;
/// Number of committed bytes that the kernel is asked to write together.
const WRITE_BACK_BYTES: usize = 256 << 10;
const TABLES_POLL: Duration = Duration::from_millis(1);
/// Number of polls between two checks that the thread that writes tables is still alive.
const POLLS_PER_PROBE: u32 = 50;

pub(super) struct Database {
    database: fjall::Database,
    records: Keyspace,
    meta: Keyspace,
    memtable_bytes: u64,
    /// The state after the last commit. A snapshot that is opened during a commit can show a part
    /// of it, because a flush that ends meanwhile makes its sequence number visible.
    committed: Mutex<fjall::Snapshot>,
    /// Committed bytes that the kernel was not asked to write yet.
    unwritten: AtomicUsize,
    /// The last commit found a full journal beside the active one.
    had_full_journal: AtomicBool,
    fatal: OnceLock<Fatal>,
    observer: Observer,
    /// The last field, so that the database is closed before its directory is removed.
    directory: DatabaseDirectory,
}

impl Database {
    /// Opens the existing database at `path`, after it has verified all files and truncated a torn
    /// batch at the end of the journal. Fails if anything that had been synced is damaged.
    pub fn open(path: &Path, options: &StoreOptions) -> fjall::Result<Database> {
        tables::verify(path)?;
        let journal = journal::repair(path)?;
        // fjall needs this file, which holds no data.
        File::options().create(true).append(true).open(path.join("lock"))?;
        let database = Database::load(path, options)?;

        // Every batch writes to `meta`, so its tables show the last batch that needs no journal.
        let last_flushed = database.meta.tree.get_highest_persisted_seqno();
        journal.check_tables(database.last_copied_seqno(), last_flushed)?;

        if let Some(kept) = journal.cut {
            (options.observer)(StoreEvent::Repaired { file: journal.file, kept });
        }
        Ok(database)
    }

    /// Returns the highest sequence number of the tables that were written without the journal, by a
    /// snapshot or by reclaiming. fjall gives such a table one number for all its records; the other
    /// tables have 0 there.
    fn last_copied_seqno(&self) -> Option<u64> {
        let versions = [&self.records, &self.meta].map(|keyspace| keyspace.tree.current_version());
        let tables = versions.iter().flat_map(|version| version.iter_tables());
        tables.map(|table| table.global_seqno()).filter(|seqno| *seqno > 0).max()
    }

    /// Creates an empty database at `path`, in place of any remains of an earlier attempt.
    pub fn create(path: &Path, options: &StoreOptions) -> fjall::Result<Database> {
        if path.try_exists()? {
            std::fs::remove_dir_all(path)?;
        }
        Database::load(path, options)
    }

    fn load(path: &Path, options: &StoreOptions) -> fjall::Result<Database> {
        // fjall reads the working directory even for an absolute path, and panics if there is
        // none.
        std::env::current_dir().map_err(|error| {
            io::Error::other(format!(
                "cannot access the working directory ({error}); start from an existing directory"
            ))
        })?;

        let builder = fjall::Database::builder(path)
            .cache_size(options.cache_bytes)
            .max_journaling_size(options.journal_bytes_max.max(JOURNAL_BYTES_MIN))
            .worker_threads(WORKERS)
            .max_cached_files(Some(tables_open_max()));
        // Replaying the journal delays the member's start, so only fjall's workers get a low priority.
        let database = background::run_with_children("store-open", "fjall:worker", || builder.open())??;

        // Callers read only records that exist, so Bloom filters on the last level would never
        // exclude anything. fjall fixes these options when the database is created, so
        // `memtable_bytes` is enforced in `throttle` instead.
        let keyspace_options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(MEMTABLE_UNBOUNDED)
                .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES)))
                .expect_point_read_hits(true)
        };
        let records = database.keyspace("rev", keyspace_options)?;
        let meta = database.keyspace("meta", keyspace_options)?;
        // fjall syncs the contents of these directories, but not their own directory entries.
        for parent in [&records, &meta].into_iter().filter_map(|keyspace| keyspace.path().parent()) {
            sync_directory(parent)?;
        }

        Ok(Database {
            records,
            meta,
            committed: Mutex::new(database.snapshot()),
            database,
            memtable_bytes: options.memtable_bytes,
            unwritten: AtomicUsize::new(0),
            had_full_journal: AtomicBool::new(false),
            fatal: OnceLock::new(),
            observer: Arc::clone(&options.observer),
            directory: DatabaseDirectory::new(path.into()),
        })
    }

    /// Returns the committed record with this id.
    pub fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        let found = self.records.get(record_id.encode());
        let found = found.map_err(|error| self.fail_with_error("read a record", &error))?;
        // Copy the record: fjall's slice would keep a whole 4 KiB block alive in the value cache.
        Ok(found.map(|record| Bytes::copy_from_slice(&record)))
    }

    /// Commits the batches atomically: after a crash all or none are present. They are not yet
    /// durable on return. Blocks while flushes or merges are behind.
    pub fn commit(&self, batches: &[Arc<Batch>]) -> Result<(), Fatal> {
        self.health()?;
        self.throttle()?;

        let started = Instant::now();
        match batches {
            [] => return Ok(()),
            [batch] => self.commit_one(batch)?,
            _ => self.commit_one(&Batch::merged(batches))?,
        }

        // Nothing would show the loss of a full journal once later batches follow it, or a wrong
        // number in the first of those. So both go into tables at once.
        let has_full_journal = self.database.journal_count() > 1;
        if !self.had_full_journal.swap(has_full_journal, Ordering::Relaxed) && has_full_journal {
            self.close_memtables(&[&self.records, &self.meta])?;
        }

        let bytes = batches.iter().map(|batch| batch.bytes).sum();
        self.write_back(bytes);
        (self.observer)(StoreEvent::Committed { took: started.elapsed(), batches: batches.len(), bytes });
        Ok(())
    }

    /// Commits one batch together with its applied position, without syncing.
    fn commit_one(&self, batch: &Batch) -> Result<(), Fatal> {
        // The additional item is the applied position.
        let items = batch.records.len() + batch.meta.len() + 1;
        let mut writes = OwnedWriteBatch::with_capacity(self.database.clone(), items)
            .durability(Some(PersistMode::Buffer));

        for (record_id, record) in &batch.records {
            match record {
                Some(record) => writes.insert(&self.records, record_id.encode(), record.clone()),
                None => writes.remove(&self.records, record_id.encode()),
            }
        }
        for (key, value) in &batch.meta {
            if key == APPLIED {
                return Err(self.fail("cannot write metadata under the reserved key `applied`".into()));
            }
            match value {
                Some(value) => writes.insert(&self.meta, key.clone(), value.clone()),
                None => writes.remove(&self.meta, key.clone()),
            }
        }
        writes.insert(&self.meta, APPLIED, batch.applied.clone());

        writes.commit().map_err(|error| self.fail_with_error("commit a batch", &error))?;
        *self.committed.lock() = self.database.snapshot();
        Ok(())
    }

    /// Counts newly committed bytes, and starts kernel write-back of the journal once enough have
    /// accumulated. This keeps the next fsync small, so that it does not delay the Raft log.
    fn write_back(&self, bytes: usize) {
        let unwritten = self.unwritten.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unwritten >= WRITE_BACK_BYTES {
            self.unwritten.store(0, Ordering::Relaxed);
            journal::write_back(self.directory.path());
        }
    }

    /// Applies backpressure before a commit: waits while flushes or merges are behind, then starts
    /// flushing any full memtable.
    ///
    /// fjall's own backpressure depends on its worker thread, and would wait forever if that thread
    /// had died, for example on a full disk.
    fn throttle(&self) -> Result<(), Fatal> {
        let started = Instant::now();
        let mut polls = 0;
        while self.is_behind() {
            polls += 1;
            if polls % POLLS_PER_PROBE == 0 {
                // This cheap call fails if fjall's worker thread has failed.
                self.database
                    .persist(PersistMode::Buffer)
                    .map_err(|error| self.fail_with_error("wait for tables to be written", &error))?;
            }
            thread::sleep(TABLES_POLL);
        }
        if polls > 0 {
            (self.observer)(StoreEvent::Stalled { took: started.elapsed() });
        }

        // The metadata is never flushed alone, so its tables show which batches need no journal. A
        // full journal is deleted only once both keyspaces have been flushed.
        let has_full_records = self.is_full(&self.records);
        if self.is_full(&self.meta) || (has_full_records && self.database.journal_count() > 1) {
            self.close_memtables(&[&self.records, &self.meta])?;
        } else if has_full_records {
            self.close_memtables(&[&self.records])?;
        }
        Ok(())
    }

    /// Syncs the journal, then seals the memtables of `keyspaces` so that fjall flushes them.
    ///
    /// If a table held data that is not synced in the journal, a power cut could leave one keyspace
    /// ahead of the other. fjall's own sync is not enough, as fjall also flushes memtables that
    /// were sealed after that sync.
    fn close_memtables(&self, keyspaces: &[&Keyspace]) -> Result<(), Fatal> {
        let fail = |error| self.fail_with_error("start a memtable flush", &error);
        let newest = self.meta.tree.get_highest_seqno();
        self.database.persist(PersistMode::SyncAll).map_err(fail)?;
        // During a flush, the sync above may have missed an error: see `persist`.
        if !self.is_flushing() {
            journal::record_synced(self.directory.path(), newest);
        }

        for keyspace in keyspaces {
            keyspace.rotate_memtable().map_err(fail)?;
        }
        Ok(())
    }

    /// Returns whether the active memtable is due to be written as a table.
    fn is_full(&self, keyspace: &Keyspace) -> bool {
        let memtable = keyspace.tree.active_memtable();
        let has_large_records = memtable.size() >= memtable.len() as u64 * LARGE_RECORD_BYTES;
        let factor = if has_large_records { LARGE_MEMTABLE_FACTOR } else { 1 };
        memtable.size() >= self.memtable_bytes * factor
    }

    /// Returns whether too many memtables wait to be written, or too many tables to be merged.
    fn is_behind(&self) -> bool {
        [&self.records, &self.meta].into_iter().any(|keyspace| {
            keyspace.sealed_memtable_count() + usize::from(self.is_full(keyspace)) > SEALED_MEMTABLES_MAX
                || keyspace.tree.l0_run_count() > UNMERGED_RUNS_MAX
        })
    }

    /// Makes everything committed survive power loss.
    pub fn persist(&self) -> Result<(), Fatal> {
        self.health()?;
        let started = Instant::now();
        // Every batch writes to `meta` and no commit is running, so this is the latest batch.
        let newest = self.meta.tree.get_highest_seqno();
        self.database.persist(PersistMode::SyncAll).map_err(|error| self.fail_with_error("sync", &error))?;

        // Linux reports an fsync error only once. If fjall's flush thread received it, the sync
        // above succeeded although data was lost. Wait for running flushes to finish; the call in
        // the loop fails if the flush thread has failed.
        while self.is_flushing() {
            self.database
                .persist(PersistMode::Buffer)
                .map_err(|error| self.fail_with_error("sync", &error))?;
            thread::sleep(TABLES_POLL);
        }

        journal::record_synced(self.directory.path(), newest);
        (self.observer)(StoreEvent::Synced { took: started.elapsed() });
        Ok(())
    }

    /// Completes a bulk-loaded database by writing the applied position. Afterwards the tables are
    /// durable, and consistent without the journal.
    pub fn seal(&self, applied: Bytes) -> Result<(), Fatal> {
        self.commit_one(&Batch::new(Vec::new(), applied))?;
        self.close_memtables(&[&self.records, &self.meta])?;
        self.persist()
    }

    /// Returns the keyspaces of records and of metadata, for filling a new database.
    pub fn keyspaces(&self) -> (&Keyspace, &Keyspace) {
        (&self.records, &self.meta)
    }

    pub fn set_observer(&mut self, observer: Observer) {
        self.observer = observer;
    }

    fn is_flushing(&self) -> bool {
        self.records.sealed_memtable_count() + self.meta.sealed_memtable_count() > 0
    }

    /// Returns the committed data of this moment. Later commits do not change it.
    pub fn freeze(&self) -> FrozenDatabase {
        let records = self.records.clone();
        let meta = self.meta.clone();
        FrozenDatabase { snapshot: self.committed.lock().clone(), records, meta }
    }

    pub fn health(&self) -> Result<(), Fatal> {
        self.fatal.get().map_or(Ok(()), |fatal| Err(fatal.clone()))
    }

    pub fn size_on_disk(&self) -> u64 {
        usage::used_bytes(self.directory.path())
    }

    pub fn directory(&self) -> &DatabaseDirectory {
        &self.directory
    }

    /// Marks the database as failed because the operation `attempt` returned `error`. If damage may
    /// be the cause, first reads all tables to find the file.
    pub fn fail_with_error(&self, attempt: &str, error: &fjall::Error) -> Fatal {
        let may_be_damage = match error {
            fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => is_damage(error),
            _ => true,
        };
        let verified =
            (may_be_damage && self.health().is_ok()).then(|| tables::verify(self.directory.path()));

        match verified {
            Some(Err(damage)) if is_damage(&damage) => self.record_failure(format!(
                "cannot {attempt}: {damage}; check the disk, then restart the server, which rebuilds the store \
                 if its log is complete; otherwise replace this member, or restore a backup"
            )),
            _ => self.fail(format!("cannot {attempt}: {}", fjall_error::describe(error))),
        }
    }

    /// Marks the database as failed, for a reason other than damage.
    pub fn fail(&self, reason: String) -> Fatal {
        let space = usage::available_bytes(self.directory.path())
            .ok()
            .filter(|bytes| *bytes != u64::MAX)
            .map(|bytes| format!("; its file system has {} MiB free", bytes >> 20))
            .unwrap_or_default();
        self.record_failure(format!(
            "{reason}{space}; check the disk and its free space, then restart the server"
        ))
    }

    /// Only the first failure is stored, reported and returned.
    fn record_failure(&self, text: String) -> Fatal {
        let fatal = Fatal(format!("store {}: {text}", self.directory.path().display()));

        let is_first_failure = self.fatal.set(fatal.clone()).is_ok();
        if is_first_failure {
            (self.observer)(StoreEvent::Broken(fatal.clone()));
        }
        self.fatal.get().cloned().unwrap_or(fatal)
    }
}

/// Returns the number of tables that fjall may keep open between reads: an eighth of this
/// process's file limit, which leaves room for the log and for connections. fjall's default
/// is 900, and the limit is often 1024.
fn tables_open_max() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 8).unwrap_or(usize::MAX).clamp(32, 900)
}

/// Both keyspaces at one moment.
#[derive(Clone)]
pub(super) struct FrozenDatabase {
    snapshot: fjall::Snapshot,
    records: Keyspace,
    meta: Keyspace,
}

impl FrozenDatabase {
    pub fn records(&self, from: RecordId, to: RecordId) -> fjall::Iter {
        // Clamp an inverted range to an empty one, because fjall does not accept it.
        self.snapshot.range(&self.records, from.encode()..to.max(from).encode())
    }

    pub fn meta(&self, prefix: &[u8]) -> fjall::Iter {
        self.snapshot.prefix(&self.meta, prefix)
    }

    pub fn applied(&self) -> fjall::Result<Option<Bytes>> {
        let found = self.snapshot.get(&self.meta, APPLIED)?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }
}
