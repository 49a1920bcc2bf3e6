//! The large changes that are in memory. Each is there once, however many watchers need it. This
//! module holds the last reference to each, so that none is freed on a runtime thread.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_state::{Change, Fatal, IndexedChange, Revision};
use tokio::sync::{Notify, Semaphore};

use super::step;
use crate::runtime::bulk;

/// Number of events from which a change is large.
pub const LARGE_EVENTS: usize = 4_096;
/// Minimum time for which an unused change waits for further watchers, unless all changes together
/// have more events than this.
const LINGER: Duration = Duration::from_secs(2);
const LINGERING_EVENTS_MAX: usize = 1 << 19;

pub struct LargeChanges {
    entries: Mutex<BTreeMap<Revision, Entry>>,
    added: Notify,
    /// Allows one load at a time.
    loading: Semaphore,
}

#[derive(Clone)]
struct Entry {
    change: Arc<Change>,
    indexed: Arc<OnceLock<IndexedChange>>,
    recently_used: bool,
}

impl Entry {
    fn new(change: Arc<Change>) -> Entry {
        Entry { change, indexed: Arc::default(), recently_used: true }
    }

    fn is_in_use(&self) -> bool {
        // The entry holds one reference itself, and its index another.
        Arc::strong_count(&self.change) > 1 + usize::from(self.indexed.get().is_some())
    }
}

impl Default for LargeChanges {
    fn default() -> LargeChanges {
        LargeChanges { entries: Mutex::default(), added: Notify::new(), loading: Semaphore::new(1) }
    }
}

impl LargeChanges {
    /// Caches `change` if it has at least [`LARGE_EVENTS`] events.
    pub fn keep(&self, change: &Arc<Change>) {
        if change.events.len() >= LARGE_EVENTS {
            self.insert(Entry::new(change.clone()));
        }
    }

    pub fn contains(&self, revision: Revision) -> bool {
        self.entries.lock().contains_key(&revision)
    }

    /// Returns the change of a revision. If it is not in memory, awaits `load` and caches it.
    pub async fn get_or_load(
        &self,
        revision: Revision,
        load: impl Future<Output = Result<Arc<Change>, Fatal>>,
    ) -> Result<IndexedChange, Fatal> {
        let entry = match self.touch(revision) {
            Some(entry) => entry,
            None => self.load_entry(revision, load).await?,
        };

        // Indexing visits every event, so it runs on a blocking thread, once per entry.
        step(move || Ok(entry.indexed.get_or_init(|| IndexedChange::new(entry.change)).clone())).await
    }

    /// Returns the entry of a revision if it is in memory, and marks it as recently used.
    fn touch(&self, revision: Revision) -> Option<Entry> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(&revision)?;
        entry.recently_used = true;
        Some(entry.clone())
    }

    /// Waits until no other load runs, then awaits `load` and caches its result.
    async fn load_entry(
        &self,
        revision: Revision,
        load: impl Future<Output = Result<Arc<Change>, Fatal>>,
    ) -> Result<Entry, Fatal> {
        let _permit = self.loading.acquire().await;
        // The permit's previous holder may have loaded this change.
        if let Some(entry) = self.touch(revision) {
            return Ok(entry);
        }

        let entry = Entry::new(load.await?);
        self.insert(entry.clone());
        Ok(entry)
    }

    /// Frees the changes that are no longer used. Never returns.
    pub async fn free_unused(&self) {
        loop {
            self.added.notified().await;
            while !self.entries.lock().is_empty() {
                tokio::time::sleep(LINGER).await;
                // Free an entry only after a whole interval without use.
                self.free_if(|entry| {
                    let is_in_use = entry.is_in_use();
                    let was_used = std::mem::replace(&mut entry.recently_used, is_in_use);
                    !was_used && !is_in_use
                });
            }
        }
    }

    /// Adds an entry, first evicting the unused entries if the cache is over its size limit.
    fn insert(&self, entry: Entry) {
        let events: usize = self.entries.lock().values().map(|entry| entry.change.events.len()).sum();
        if events > LINGERING_EVENTS_MAX {
            self.free_if(|entry| !entry.is_in_use());
        }

        self.entries.lock().insert(entry.change.revision, entry);
        self.added.notify_one();
    }

    fn free_if(&self, is_due: impl Fn(&mut Entry) -> bool) {
        let freed: Vec<_> = self.entries.lock().extract_if(.., |_, entry| is_due(entry)).collect();
        if !freed.is_empty() {
            bulk::discard(freed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn change_is_loaded_once_and_freed_after_its_last_use() {
        let large = LargeChanges::default();
        let revision = Revision(7);
        let loads = Cell::new(0);
        let load = || async {
            tokio::task::yield_now().await;
            loads.set(loads.get() + 1);
            Ok(Arc::new(Change { revision, events: Box::default() }))
        };

        let readers = futures::future::join_all((0..50).map(|_| large.get_or_load(revision, load()))).await;
        assert_eq!(loads.get(), 1);

        let mut freeing = std::pin::pin!(large.free_unused());
        tokio::time::timeout(5 * LINGER, &mut freeing).await.unwrap_err();
        assert!(large.contains(revision));

        drop(readers);
        tokio::time::timeout(5 * LINGER, &mut freeing).await.unwrap_err();
        assert!(!large.contains(revision));
    }
}
