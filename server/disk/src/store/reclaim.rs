//! Reclaims disk space by copying the live contents into a new database, which replaces the old one.
//!
//! fjall alone does not free that space. Records have ascending keys, so their tables move to the
//! last level without a merge, and never meet their deletions. Its major compaction would, but that
//! stops all flushes, cannot be cancelled, and fills a disk that is too small for it.
//!
//! The store thread copies in steps, and between them commits to the old database as usual:
//!
//! 1. It copies the records and then the metadata, in the order of their keys, straight into tables.
//!    A commit's changes to keys that were already copied are kept in memory.
//! 2. It commits these changes to the new database.
//! 3. It writes those into tables too, syncs the new database and switches CURRENT, without a
//!    commit in between. The copy alone mixes several states, so it must not depend on a journal.
//!
//! Until the switch, a crash or an error leaves the old database complete.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use fjall::{AbstractTree, Keyspace, UserKey};
use tenure_state::Fatal;

use super::batch::Batch;
use super::database::Database;
use super::engine::Engine;
use super::fjall_error;
use super::options::{StoreEvent, StoreOptions};
use super::reclaim_outcome::{ReclaimError, Reclaimed};
use super::retire;
use super::shared::{Location, Shared};
use crate::usage;

/// Minimum size of a step.
const STEP_BYTES: usize = 1 << 20;
/// A step copies at least this many times what was committed before it, so that the copy overtakes
/// any writer.
const STEP_FACTOR: usize = 4;
/// Maximum pause after a step, which leaves the disk and a core to the log and the clients.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Size of the copy's writes between two syncs. A large sync would delay those of the log.
const SYNC_BYTES: usize = 4 << 20;
/// Bounds of the space that a copy leaves free for the writes that arrive meanwhile. Between them,
/// it equals the size of the copy.
const RESERVE_BYTES_MIN: u64 = 1 << 20;
const RESERVE_BYTES_MAX: u64 = 128 << 20;

/// Does the store thread's pending work without waiting for more. Returns the committed batches.
pub(super) type Serve = fn(&Shared) -> Vec<Arc<Batch>>;

/// Returns the free space that a copy of `live_bytes` needs.
pub fn copy_bytes(live_bytes: u64) -> u64 {
    live_bytes.saturating_add(live_bytes.clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX))
}

/// Replaces the database with a copy of about `live_bytes`. Must run on the store thread.
pub(super) fn run(shared: &Arc<Shared>, live_bytes: u64, serve: Serve) -> Result<Reclaimed, ReclaimError> {
    let _reclaiming = shared.reclaiming.lock();
    let old = shared.engine();
    let (Location::Directory(directory), Engine::Database(source)) = (&shared.location, &*old) else {
        // A store in memory has nothing to copy, but becomes durable as a copy would.
        old.persist()?;
        return Ok(Reclaimed::default());
    };

    let started = Instant::now();
    let before = source.size_on_disk();
    let needed = copy_bytes(live_bytes);
    let reserve = needed - live_bytes;
    let mut copier = Copier { shared, serve, source, needed, reserve, missed: VecDeque::new() };
    copier.check(needed)?;

    let path = directory.next_database_path(source.directory().path());
    // If the removal fails, the next attempt or the next opening of the store repeats it.
    let target = copier.fill(&path).inspect_err(|_| drop(fs::remove_dir_all(&path)))?;
    let after = target.size_on_disk();

    // After a failed switch, CURRENT may name either database, so neither may change any more.
    directory.switch(&path).map_err(|error| source.fail(format!("cannot switch to its copy: {error}")))?;
    shared.state.lock().engine = Arc::new(Engine::Database(target));
    retire::start(shared, old);

    (shared.options.observer)(StoreEvent::Reclaimed { took: started.elapsed(), before, after });
    Ok(Reclaimed { file_bytes: after })
}

struct Copier<'a> {
    shared: &'a Shared,
    serve: Serve,
    source: &'a Database,
    /// Free space that the copy needs at its start, including `reserve`.
    needed: u64,
    reserve: u64,
    /// Changes that were committed after their keys had been copied, oldest first.
    missed: VecDeque<Arc<Batch>>,
}

impl Copier<'_> {
    /// Creates a durable database at `path` with the contents that the source has on return.
    fn fill(&mut self, path: &Path) -> Result<Database, ReclaimError> {
        // A failure of the copy is not a failure of the store.
        let unobserved = StoreOptions { observer: Arc::new(|_| {}), ..self.shared.options.clone() };
        let mut target = Database::create(path, &unobserved)?;

        let (old_records, old_meta) = self.source.keyspaces();
        let (records, meta) = target.keyspaces();
        self.copy(old_records, records, |batch, last| {
            batch.filtered(|record_id| record_id.encode().as_slice() <= last, |_| false)
        })?;
        self.copy(old_meta, meta, |batch, last| batch.filtered(|_| true, |key| key <= last))?;

        self.catch_up(&target)?;
        debug_assert!(self.missed.is_empty());
        if let Some(applied) = self.source.freeze().applied()? {
            target.seal(applied)?;
        }

        target.set_observer(Arc::clone(&self.shared.options.observer));
        Ok(target)
    }

    /// Copies a keyspace. `missed` selects the changes of a batch that later steps will not see,
    /// given the last key that was copied.
    fn copy(
        &mut self,
        from: &Keyspace,
        to: &Keyspace,
        missed: impl Fn(&Batch, &[u8]) -> Batch,
    ) -> Result<(), ReclaimError> {
        let mut tables = to.start_ingestion()?;
        // Keys are never empty, so this precedes all of them.
        let mut last = UserKey::empty();
        let mut unsynced_bytes = 0;

        loop {
            let budget = self.serve_writers(|batch| missed(batch, &last))?;
            let started = Instant::now();

            let mut end = next_table_end(from, &last);
            let mut bytes = 0;
            for pair in
                from.range((Bound::Excluded(last), end.clone().map_or(Bound::Unbounded, Bound::Included)))
            {
                let (key, value) =
                    pair.into_inner().map_err(|error| self.source.fail_with_error("read a table", &error))?;
                bytes += key.len() + value.len();
                // The table's index keeps keys, and a slice would keep its whole block in memory.
                tables.write(&key[..], value)?;
                if bytes >= budget {
                    end = Some(key);
                    break;
                }
            }
            let Some(end) = end else { break };
            last = end;

            unsynced_bytes += bytes;
            if unsynced_bytes >= SYNC_BYTES {
                unsynced_bytes = 0;
                sync_newest_table(to)?;
            }
            // A larger budget means that the writers are fast, and would wait for the pause.
            if budget == STEP_BYTES {
                thread::sleep(started.elapsed().min(PAUSE_MAX));
            }
        }

        Ok(tables.finish()?)
    }

    /// Commits the missed changes to `target`, until it equals the source.
    fn catch_up(&mut self, target: &Database) -> Result<(), ReclaimError> {
        loop {
            let mut budget = self.serve_writers(|batch| batch.filtered(|_| true, |_| true))?;
            while budget > 0 {
                let Some(batch) = self.missed.pop_front() else { return Ok(()) };
                budget = budget.saturating_sub(batch.weight());
                target.commit(&[batch])?;
            }
        }
    }

    /// Commits pending writes to the source, and keeps the part that `missed` selects. Returns the
    /// size of the next step.
    fn serve_writers(&mut self, missed: impl Fn(&Batch) -> Batch) -> Result<usize, ReclaimError> {
        let committed = Batch::merged(&(self.serve)(self.shared));
        self.check(self.reserve / 2)?;

        let missed = missed(&committed);
        if !missed.records.is_empty() || !missed.meta.is_empty() {
            self.missed.push_back(Arc::new(missed));
        }
        Ok(STEP_BYTES.max(committed.weight() * STEP_FACTOR))
    }

    /// Fails if the store is closing, failed or being replaced, or if the disk has too little space.
    fn check(&self, available_min: u64) -> Result<(), ReclaimError> {
        self.source.health()?;
        let state = self.shared.state.lock();
        // An install may also have ended just after the source was chosen.
        let is_live = matches!(&*state.engine, Engine::Database(live) if std::ptr::eq(live, self.source));
        if state.stopping || state.installing || !is_live {
            return Err(ReclaimError::Interrupted);
        }
        drop(state);

        let available = usage::available_bytes(self.source.directory().path())?;
        if available < available_min {
            return Err(ReclaimError::NoSpace { needed: self.needed, available });
        }
        Ok(())
    }
}

/// Returns the first key after `key` at which a table ends. A step stops there, because an iterator
/// would skip any number of deleted records in one call.
fn next_table_end(keyspace: &Keyspace, key: &UserKey) -> Option<UserKey> {
    let version = keyspace.tree.current_version();
    let ends = version.iter_tables().map(|table| table.metadata.key_range.max());
    ends.filter(|end| *end > key).min().cloned()
}

/// Syncs the table that is being filled, which fjall itself does only after 64 MiB.
fn sync_newest_table(keyspace: &Keyspace) -> io::Result<()> {
    let id = keyspace.tree.next_table_id().saturating_sub(1);
    File::open(keyspace.path().join("tables").join(id.to_string()))?.sync_data()
}

impl From<fjall::Error> for ReclaimError {
    fn from(error: fjall::Error) -> ReclaimError {
        ReclaimError::Failed(fjall_error::describe(&error))
    }
}

impl From<io::Error> for ReclaimError {
    fn from(error: io::Error) -> ReclaimError {
        ReclaimError::Failed(error.to_string())
    }
}

impl From<Fatal> for ReclaimError {
    fn from(Fatal(reason): Fatal) -> ReclaimError {
        ReclaimError::Failed(reason)
    }
}
