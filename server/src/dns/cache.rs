//! Keeps the results of lookups for a moment, so that the work does not grow with the query rate.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tenure_recipes::Failure;
use tokio::sync::OnceCell;

use crate::runtime::bulk;
use crate::runtime::clock::Clock;

/// A value is kept this many times as long as it took to load, within the following limits. Changes
/// of small services are thus visible soon, and large ones are not loaded all the time.
const TTL_FACTOR: u64 = 50;
const TTL_MS_MIN: u64 = 100;
const TTL_MS_MAX: u64 = 1_000;
const ENTRIES_MAX: usize = 1_000;

/// A value and the time at which it expires. Concurrent queries share one load.
type Entry<V> = Arc<OnceCell<(Arc<V>, u64)>>;

pub struct Cache<K, V> {
    clock: Arc<dyn Clock>,
    entries: Mutex<BTreeMap<K, Entry<V>>>,
}

impl<K: Ord + Send + 'static, V: Send + Sync + 'static> Cache<K, V> {
    pub fn new(clock: Arc<dyn Clock>) -> Cache<K, V> {
        Cache { clock, entries: Mutex::default() }
    }

    /// Returns the cached value of `key`, or else the result of `load`. Concurrent callers share
    /// one load. The longer a load takes, the longer its value is cached. Errors are not cached.
    /// An expired value stays while `is_current` confirms it.
    pub async fn get(
        &self,
        key: K,
        is_current: impl Fn(&V) -> bool,
        load: impl Future<Output = Result<V, Failure>>,
    ) -> Result<Arc<V>, Failure> {
        let entry = self.entry(key, is_current);
        let load = async {
            let started_ms = self.clock.now_ms();
            let value = Arc::new(load.await?);

            let loaded_ms = self.clock.now_ms();
            let ttl_ms = (loaded_ms.saturating_sub(started_ms) * TTL_FACTOR).clamp(TTL_MS_MIN, TTL_MS_MAX);
            Ok::<_, Failure>((value, loaded_ms + ttl_ms))
        };

        let (value, _) = entry.get_or_try_init(|| load).await?;
        Ok(value.clone())
    }

    /// Returns the entry of `key`. Replaces a missing or expired entry with an empty one. Clears
    /// the whole cache if it is full.
    fn entry(&self, key: K, is_current: impl Fn(&V) -> bool) -> Entry<V> {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            bulk::discard(std::mem::take(&mut *entries));
        }

        let entry = entries.entry(key).or_default();
        if entry
            .get()
            .is_some_and(|(value, expires_ms)| !is_current(value) && self.clock.now_ms() >= *expires_ms)
        {
            bulk::discard(std::mem::take(entry));
        }
        entry.clone()
    }
}
