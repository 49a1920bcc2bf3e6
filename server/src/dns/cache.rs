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

impl<K: Clone + Ord + Send + 'static, V: Send + Sync + 'static> Cache<K, V> {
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

    /// Returns the entry of `key`. Replaces a missing or expired entry with an empty one. Evicts
    /// one entry if the cache is full.
    fn entry(&self, key: K, is_current: impl Fn(&V) -> bool) -> Entry<V> {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            // Evict the preceding key, which a client that queries in order will need again last.
            let preceding = entries.range(..&key).next_back().or(entries.last_key_value());
            let evicted = preceding.map(|(key, _)| key.clone());
            bulk::discard(evicted.and_then(|key| entries.remove(&key)));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::ManualClock;

    #[tokio::test]
    async fn cache_that_is_slightly_too_small_serves_most_queries() {
        const EXCESS: usize = 100;
        let cache = Cache::new(Arc::new(ManualClock::starting_at(0)));

        let mut loads = [0, 0];
        for loads in &mut loads {
            for key in 0..ENTRIES_MAX + EXCESS {
                let load = async {
                    *loads += 1;
                    Ok(key)
                };
                assert_eq!(*cache.get(key, |_| true, load).await.unwrap(), key);
            }
        }

        assert!(loads[1] <= 2 * EXCESS, "{loads:?}");
        assert_eq!(cache.entries.lock().len(), ENTRIES_MAX);
    }
}
