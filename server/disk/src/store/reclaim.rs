//! Reclaims disk space on request: merges all tables of records into one run, without the dropped
//! records.
//!
//! Reads and commits continue meanwhile, but no other tables are written. New writes accumulate in
//! memtables and backlog for these seconds, and a writer that fills them waits. fjall's
//! incremental merging would avoid that, but it never picks a table that reaches beyond the level
//! below it. Drops of old records end up in such tables, together with new records.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::database::Database;
use super::engine::Engine;
use super::options::StoreEvent;
use super::shared::Shared;
use crate::background;

const POLL: Duration = Duration::from_millis(5);

/// Starts a thread that reclaims the disk space of deleted records. Does nothing if such a thread
/// is already running, or if the store is closing or in memory.
pub(super) fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let mut state = shared.state.lock();
    let is_running = state.reclaimer.as_ref().is_some_and(|reclaimer| !reclaimer.is_finished());
    if is_running || state.stopping || shared.is_inline() {
        return Ok(());
    }

    let engine = Arc::clone(&state.engine);
    let shared = Arc::clone(shared);
    let reclaimer = background::start("store-reclaim", move || {
        let started = Instant::now();
        let before = engine.size_on_disk();
        let outcome = match &*engine {
            Engine::Database(database) => reclaim(&shared, &engine, database),
            Engine::Memory(_) => Ok(()),
        };

        let event = match outcome {
            Ok(()) => StoreEvent::Reclaimed { took: started.elapsed(), before, after: engine.size_on_disk() },
            Err(error) => StoreEvent::ReclaimFailed(format!(
                "cannot reclaim the store's disk space: {error}; free some disk space"
            )),
        };
        (shared.options.observer)(event);
    })?;

    state.reclaimer = Some(reclaimer);
    Ok(())
}

/// Flushes and merges the tables. Stops early if the store closes, fails or is replaced.
fn reclaim(shared: &Shared, engine: &Arc<Engine>, database: &Database) -> fjall::Result<()> {
    let should_continue = || {
        let state = shared.state.lock();
        !state.stopping && Arc::ptr_eq(engine, &state.engine) && engine.health().is_ok()
    };

    // Flush first, because the merge sees only tombstones that are in tables.
    database.start_flush()?;
    while should_continue() && database.is_flushing() {
        thread::sleep(POLL);
    }
    if should_continue() { database.merge_tables() } else { Ok(()) }
}
