//! Lets the readers of a member share what they decode from a range of keys, such as the instances
//! of a service. A *cached range* is that state at one revision, and never changes.
//!
//! Each watcher keeps a watch of its own, so a slow one delays nobody. The first that receives a
//! change builds the next cached range, and the others find it here. States are persistent data structures,
//! so all revisions of a range share what is equal in them. A cached range is freed with its last reader.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rpds::RedBlackTreeMapSync as Map;

use crate::key::ROOT;

/// Number of slots for the revisions of changes. Names that share one only cause further loads.
const SLOTS: usize = 4_096;
/// Number of unfinished listings whose cached ranges are kept for their next page.
const KEPT_MAX: usize = 8;
/// Number of entries up to which a reader frees a range's last revision itself.
const SMALL_ENTRIES: usize = 512;

type Range = (Vec<u8>, Vec<u8>);
type Erased = dyn Any + Send + Sync;
type SeriesKey = (TypeId, Range);

/// The content of a cached range. One map holds all entries that grow with the range.
pub(crate) trait State: Clone + Send + Sync + 'static {
    type Key: Clone + Ord + Send + Sync;
    type Value: Clone + PartialEq + Send + Sync;

    fn entries(&self) -> &Map<Self::Key, Self::Value>;

    fn entries_mut(&mut self) -> &mut Map<Self::Key, Self::Value>;

    /// Replaces the entries that `other` has too by references to those. Visits both states.
    fn share_with(&mut self, other: &Self) {
        let mut shared = other.entries().clone();
        for key in other.entries().keys().filter(|key| !self.entries().contains_key(key)) {
            shared.remove_mut(key);
        }
        for (key, value) in self.entries() {
            if shared.get(key) != Some(value) {
                shared.insert_mut(key.clone(), value.clone());
            }
        }
        *self.entries_mut() = shared;
    }
}

/// The cached ranges of one store, which must report each of its changes.
pub struct RangeCache {
    /// By the hash of a kind such as `lock`, or of a kind and a name: no such key has changed since.
    changed: Box<[AtomicI64]>,
    /// The revision up to which `changed` is complete.
    recorded: AtomicI64,
    index: Arc<Index>,
    kept: Mutex<VecDeque<Arc<Erased>>>,
}

/// The series that have a reader.
struct Index {
    series: Mutex<BTreeMap<SeriesKey, Weak<Erased>>>,
    discard: fn(Box<dyn Send>),
}

/// The cached revisions of one range.
pub(crate) struct Series<S: State> {
    /// `None` if no other reader can find this series.
    listed: Option<(Arc<Index>, SeriesKey)>,
    revisions: Mutex<BTreeMap<i64, Weak<CachedRange<S>>>>,
    /// Locked while the range is loaded, so that many watchers that start at once load it once.
    pub loading: futures::lock::Mutex<()>,
}

pub(crate) struct CachedRange<S: State> {
    pub state: S,
    pub revision: i64,
    series: Arc<Series<S>>,
}

impl RangeCache {
    /// Creates the cache of a store that is at `revision`. `discard` must drop a large value
    /// without delaying its caller.
    pub fn new(revision: i64, discard: fn(Box<dyn Send>)) -> RangeCache {
        RangeCache {
            changed: (0..SLOTS).map(|_| AtomicI64::new(revision)).collect(),
            recorded: AtomicI64::new(revision),
            index: Arc::new(Index { series: Mutex::default(), discard }),
            kept: Mutex::default(),
        }
    }

    /// Records the keys that a revision has changed. Must be called in the order of revisions.
    pub fn record<'a>(&self, revision: i64, keys: impl IntoIterator<Item = &'a [u8]>) {
        for slot in keys.into_iter().flat_map(|key| self.slots(key)) {
            slot.store(revision, Ordering::Relaxed);
        }
        self.recorded.store(revision, Ordering::Release);
    }

    /// Records that the store has moved to `revision` by unknown changes, as with a Raft snapshot.
    pub fn record_unknown(&self, revision: i64) {
        for slot in &self.changed {
            slot.store(revision, Ordering::Relaxed);
        }
        self.recorded.store(revision, Ordering::Release);
    }

    /// Returns true only if no key of the range has changed since the earlier of two revisions.
    pub fn is_unchanged(&self, (start, _): &Range, one: i64, other: i64) -> bool {
        self.recorded.load(Ordering::Acquire) >= one.max(other)
            && self.slots(start).last().is_some_and(|slot| slot.load(Ordering::Relaxed) <= one.min(other))
    }

    /// Returns the slots of a key's kind and name, as far as the key has these whole segments.
    fn slots(&self, key: &[u8]) -> impl Iterator<Item = &AtomicI64> {
        let path = key.strip_prefix(ROOT.as_bytes()).unwrap_or_default();
        let ends = memchr::memchr_iter(b'/', path).take(2);
        ends.map(|end| &self.changed[xxhash_rust::xxh3::xxh3_64(&path[..end]) as usize % SLOTS])
    }

    pub(crate) fn series<S: State>(&self, range: &Range) -> Arc<Series<S>> {
        let key = (TypeId::of::<S>(), range.clone());
        let mut known = lock(&self.index.series);
        if let Some(series) = known.get(&key).and_then(|series| series.upgrade()?.downcast().ok()) {
            return series;
        }

        let series = Series::<S>::listed_in(Some((self.index.clone(), key.clone())));
        known.insert(key, Arc::downgrade(&series) as Weak<Erased>);
        series
    }

    /// Keeps a cached range for the next page of a listing, or releases it after the last. Further listings
    /// displace one that was abandoned.
    pub(crate) fn keep<S: State>(&self, cached: &Arc<CachedRange<S>>, has_next_page: bool) {
        let mut kept = lock(&self.kept);
        kept.retain(|other| !std::ptr::addr_eq(Arc::as_ptr(other), Arc::as_ptr(cached)));
        if has_next_page {
            kept.push_front(cached.clone());
            kept.truncate(KEPT_MAX);
        }
    }
}

impl<S: State> Series<S> {
    /// Creates a series that no other reader can find.
    pub fn new() -> Arc<Series<S>> {
        Series::listed_in(None)
    }

    fn listed_in(listed: Option<(Arc<Index>, SeriesKey)>) -> Arc<Series<S>> {
        Arc::new(Series { listed, revisions: Mutex::default(), loading: futures::lock::Mutex::default() })
    }

    pub fn at(&self, revision: i64) -> Option<Arc<CachedRange<S>>> {
        lock(&self.revisions).get(&revision)?.upgrade()
    }

    pub fn newest(&self) -> Option<Arc<CachedRange<S>>> {
        lock(&self.revisions).values().rev().find_map(Weak::upgrade)
    }

    /// Returns the cached range of `revision`, which gets `state` unless another reader was faster.
    pub fn add(self: &Arc<Self>, revision: i64, state: S) -> Arc<CachedRange<S>> {
        let mut revisions = lock(&self.revisions);
        if let Some(cached) = revisions.get(&revision).and_then(Weak::upgrade) {
            return cached;
        }

        let cached = Arc::new(CachedRange { state, revision, series: self.clone() });
        revisions.insert(revision, Arc::downgrade(&cached));
        cached
    }
}

impl<S: State> Drop for Series<S> {
    fn drop(&mut self) {
        if let Some((index, key)) = &self.listed {
            remove_dropped(&mut lock(&index.series), key);
        }
    }
}

impl<S: State> Drop for CachedRange<S> {
    fn drop(&mut self) {
        let was_last = {
            let mut revisions = lock(&self.series.revisions);
            remove_dropped(&mut revisions, &self.revision);
            revisions.is_empty()
        };

        // Only the last revision frees the entries that all have shared.
        if was_last
            && self.state.entries().size() > SMALL_ENTRIES
            && let Some((index, _)) = &self.series.listed
        {
            (index.discard)(Box::new(std::mem::take(self.state.entries_mut())));
        }
    }
}

impl<S: State> CachedRange<S> {
    /// Returns the range after its next change, which has `revision`. Calls `apply` only if
    /// no other reader has that revision.
    pub fn advance<E>(
        &self,
        revision: i64,
        apply: impl FnOnce(&mut S) -> Result<(), E>,
    ) -> Result<Arc<CachedRange<S>>, E> {
        if let Some(cached) = self.series.at(revision) {
            return Ok(cached);
        }

        let mut state = self.state.clone();
        apply(&mut state)?;
        Ok(self.series.add(revision, state))
    }
}

/// Removes the entry of a dropped value, unless another value has replaced it meanwhile.
fn remove_dropped<K: Ord, T: ?Sized>(map: &mut BTreeMap<K, Weak<T>>, key: &K) {
    if map.get(key).is_some_and(|value| value.strong_count() == 0) {
        map.remove(key);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Names = Map<usize, &'static str>;

    impl State for Names {
        type Key = usize;
        type Value = &'static str;

        fn entries(&self) -> &Names {
            self
        }

        fn entries_mut(&mut self) -> &mut Names {
            self
        }
    }

    fn names(names: &[&'static str]) -> Names {
        names.iter().copied().enumerate().collect()
    }

    #[test]
    fn range_is_unchanged_only_between_recorded_revisions_after_its_last_change() {
        let cache = RangeCache::new(5, drop);
        let web = ROOT.below(&["registry", "web"]);
        let all = ROOT.starting(&["registry"], "");
        assert!(!cache.is_unchanged(&web, 4, 5), "the changes before the start are unknown");

        cache.record(6, [&ROOT.key(&["registry", "db", "alive", "1"])[..], b"registry/web/x"]);
        assert!(cache.is_unchanged(&web, 5, 6) && cache.is_unchanged(&web, 6, 5));
        assert!(!cache.is_unchanged(&all, 5, 6));
        assert!(!cache.is_unchanged(&web, 6, 7), "revision 7 is not recorded yet");

        cache.record(7, [&ROOT.key(&["registry", "web", "protection"])[..]]);
        cache.record(8, [&ROOT.key(&["lock", "web", "state"])[..]]);
        assert!(!cache.is_unchanged(&web, 6, 8));
        assert!(cache.is_unchanged(&web, 7, 8) && cache.is_unchanged(&all, 7, 8));

        cache.record_unknown(20);
        assert!(!cache.is_unchanged(&web, 8, 20));
    }

    #[test]
    fn readers_share_a_change_and_the_last_one_frees_its_cached() {
        let cache = RangeCache::new(0, drop);
        let range = ROOT.below(&["registry", "web"]);
        let early = cache.series(&range).add(1, names(&["early"]));
        let late = cache.series(&range).add(2, names(&["late"]));

        let first = late.advance(3, |_| Ok::<(), ()>(())).unwrap();
        let second = early.advance(3, |_| Err("the change was applied twice")).unwrap();
        assert!(Arc::ptr_eq(&first, &second));

        drop((first, second, late));
        assert_eq!(cache.series::<Names>(&range).newest().unwrap().state, names(&["early"]));
        assert_eq!(lock(&early.series.revisions).len(), 1);
        drop(early);
        assert!(lock(&cache.index.series).is_empty());
    }

    #[test]
    fn only_the_last_large_cached_of_a_range_is_discarded() {
        static DISCARDED: AtomicI64 = AtomicI64::new(0);
        let count = |_| _ = DISCARDED.fetch_add(1, Ordering::Relaxed);
        let series = RangeCache::new(0, count).series(&Range::default());
        drop(series.add(1, names(&["small"])));

        let last = series.add(2, names(&["large"; SMALL_ENTRIES + 1]));
        drop(series.add(3, last.state.clone()));
        assert_eq!(DISCARDED.load(Ordering::Relaxed), 0);
        drop(last);
        assert_eq!(DISCARDED.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn sharing_keeps_a_state_equal_to_itself() {
        let states = [names(&[]), names(&["a", "b"]), names(&["a", "c", "d"])];
        for (state, other) in states.iter().flat_map(|state| states.iter().map(move |other| (state, other))) {
            let mut shared = state.clone();
            shared.share_with(other);
            assert_eq!(shared, *state);
        }
    }

    #[test]
    fn listings_keep_a_bounded_number_of_range_cache() {
        let cache = RangeCache::new(0, drop);
        let series = Series::new();
        for revision in 0..=KEPT_MAX as i64 {
            cache.keep(&series.add(revision, names(&[])), true);
        }
        assert!(series.at(0).is_none());

        cache.keep(&series.at(1).unwrap(), false);
        assert!(series.at(1).is_none() && series.at(2).is_some());
    }
}
