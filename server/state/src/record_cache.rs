//! Keeps the newest records of keys in memory, up to a limit. A record enters the cache when it is
//! read, and the records that replace it stay there. So the content depends on this member's readers,
//! and is not part of the state that all members share.
//!
//! The records of sessions, locks, elections and instances enter it when they are written. Renewals
//! read them, and must not wait for the disk.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Memory per record besides its bytes: allocation and reference count.
const RECORD_OVERHEAD: usize = 64;

/// Unread records may fill only the limit divided by this number. A store of ordinary size can then
/// serve all reads from memory, and a large one keeps room for the records that its clients need. The
/// first read of any other record takes another thread, and may wait for a slow disk.
const UNREAD_SHARE: usize = 4;

/// Room beyond the limit that only [`RecordCache::insert_reserved`] uses, so that clients' values
/// cannot displace those records.
const RESERVE_BYTES: usize = 16 << 20;

/// A record in the cache, or the slot where a reader will put it.
#[derive(Clone, Debug, Default)]
pub struct CachedRecord(OnceLock<Bytes>);

impl CachedRecord {
    pub fn get(&self) -> Option<&Bytes> {
        self.0.get()
    }
}

/// States are equal whatever is cached.
impl PartialEq for CachedRecord {
    fn eq(&self, _: &CachedRecord) -> bool {
        true
    }
}

#[derive(Debug, Default)]
pub(crate) struct RecordCache {
    used: AtomicUsize,
    bytes_max: usize,
}

impl RecordCache {
    pub fn new(bytes_max: usize) -> RecordCache {
        RecordCache { used: AtomicUsize::new(0), bytes_max }
    }

    /// Caches a newly written record. Returns an empty slot instead if the cache has reached the
    /// lower size limit that applies to records that were never read.
    pub fn insert_unread(&self, record: Bytes) -> CachedRecord {
        let slot = CachedRecord::default();
        self.fill(&slot, record, self.bytes_max / UNREAD_SHARE);
        slot
    }

    /// Caches a newly written record that a renewal may read.
    pub fn insert_reserved(&self, record: Bytes) -> CachedRecord {
        let slot = CachedRecord::default();
        self.fill(&slot, record, self.bytes_max.saturating_add(RESERVE_BYTES));
        slot
    }

    /// Caches a record that overwrites `previous`. If `previous` was cached, the full size limit
    /// applies; otherwise the lower limit for unread records does.
    pub fn replace(&self, previous: &CachedRecord, record: Bytes) -> CachedRecord {
        let Some(replaced) = previous.get() else { return self.insert_unread(record) };
        self.release(replaced);

        let slot = CachedRecord::default();
        self.fill(&slot, record, self.bytes_max);
        slot
    }

    /// Frees the memory of a deleted record.
    pub fn forget(&self, previous: &CachedRecord) {
        if let Some(record) = previous.get() {
            self.release(record);
        }
    }

    /// Returns whether [`RecordCache::keep`] would accept the record now.
    pub fn fits(&self, record: &Bytes) -> bool {
        self.used.load(Ordering::Relaxed) + cost(record) <= self.bytes_max
    }

    /// Caches a record that was just read from the store, if it fits.
    pub fn keep(&self, slot: &CachedRecord, record: &Bytes) {
        self.fill(slot, record.clone(), self.bytes_max);
    }

    /// Stores a record in an empty slot, unless the cache would exceed `bytes_max`.
    fn fill(&self, slot: &CachedRecord, record: Bytes, bytes_max: usize) {
        let cost = cost(&record);
        let used = self.used.fetch_add(cost, Ordering::Relaxed) + cost;
        // Undo the reservation if it is too large, or if another reader filled the slot first.
        let is_stored = used <= bytes_max && slot.0.set(record).is_ok();
        if !is_stored {
            self.used.fetch_sub(cost, Ordering::Relaxed);
        }
    }

    fn release(&self, record: &Bytes) {
        self.used.fetch_sub(cost(record), Ordering::Relaxed);
    }
}

impl Clone for RecordCache {
    fn clone(&self) -> RecordCache {
        RecordCache { used: AtomicUsize::new(self.used.load(Ordering::Relaxed)), bytes_max: self.bytes_max }
    }
}

/// States are equal whatever is cached.
impl PartialEq for RecordCache {
    fn eq(&self, _: &RecordCache) -> bool {
        true
    }
}

fn cost(record: &Bytes) -> usize {
    record.len() + RECORD_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: Bytes = Bytes::from_static(&[7; 36]);
    const COST: usize = 100;

    fn used(cache: &RecordCache) -> usize {
        cache.used.load(Ordering::Relaxed)
    }

    #[test]
    fn unread_records_use_only_a_share_of_the_cache() {
        let cache = RecordCache::new(3 * UNREAD_SHARE * COST);
        let written: Vec<CachedRecord> = (0..5).map(|_| cache.insert_unread(RECORD)).collect();
        let kept = |slots: &[CachedRecord]| slots.iter().filter(|slot| slot.get().is_some()).count();
        assert_eq!((kept(&written), used(&cache)), (3, 3 * COST));

        for slot in &written {
            cache.keep(slot, &RECORD);
        }
        assert_eq!((kept(&written), used(&cache)), (5, 5 * COST), "each record is counted once");

        let next = cache.replace(&written[4], RECORD);
        assert!(next.get().is_some(), "a cached record stays cached when it is overwritten");
        assert_eq!(used(&cache), 5 * COST);

        cache.forget(&next);
        for slot in &written[..4] {
            cache.forget(slot);
        }
        assert_eq!(used(&cache), 0);
    }

    #[test]
    fn reserved_records_fit_into_a_full_cache_up_to_the_reserve() {
        let cache = RecordCache::new(COST);
        cache.keep(&CachedRecord::default(), &RECORD);

        assert!(cache.insert_reserved(RECORD).get().is_some());
        assert!(cache.insert_reserved(vec![0; RESERVE_BYTES].into()).get().is_none());
        assert_eq!(used(&cache), 2 * COST);
    }

    #[test]
    fn cache_stays_within_its_limit() {
        let cache = RecordCache::new(2 * COST);
        let slots: Vec<CachedRecord> = (0..3).map(|_| cache.insert_unread(RECORD)).collect();
        for slot in &slots {
            cache.keep(slot, &RECORD);
        }

        assert!(slots[1].get().is_some() && slots[2].get().is_none());
        assert_eq!(used(&cache), 2 * COST);
    }
}
