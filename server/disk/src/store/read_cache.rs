//! The cache of records that were read. Only records that are read again soon use it. Replacing
//! most of it on every read of a large part of the store would cost more than the reading itself.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use tenure_state::RecordId;

/// Memory used per entry besides the record: key, counters, queue nodes, allocator.
const ENTRY_BYTES: usize = 200;
/// Number of records that are remembered as read once, as a power of two.
const MARKS_BITS: u32 = 16;

/// Filled by reads only. Written records are seldom read from the database, so filling the cache on
/// writes would not pay off.
pub(super) struct ReadCache {
    records: moka::sync::Cache<RecordId, Bytes>,
    /// Fingerprints of recently read record ids, indexed by hash.
    marks: Box<[AtomicU32]>,
    /// Number of times that records were dropped, for [`ReadCache::record`].
    drops: AtomicU64,
}

impl ReadCache {
    pub fn new(bytes_max: u64) -> ReadCache {
        let weigh =
            |_: &RecordId, record: &Bytes| u32::try_from(record.len() + ENTRY_BYTES).unwrap_or(u32::MAX);
        ReadCache {
            records: moka::sync::Cache::builder().max_capacity(bytes_max).weigher(weigh).build(),
            marks: (0..1 << MARKS_BITS).map(|_| AtomicU32::default()).collect(),
            drops: AtomicU64::new(0),
        }
    }

    /// Returns a record from the cache, or loads it with `read`. A record is cached only on its
    /// second read, so that large scans do not evict frequently used records.
    pub fn record<E>(
        &self,
        record_id: RecordId,
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        let was_read_recently = self.test_and_mark(record_id);
        if !was_read_recently {
            return read();
        }
        if let Some(record) = self.records.get(&record_id) {
            return Ok(Some(record));
        }

        // A concurrent deletion increments `drops` before it evicts the entry. Check the counter
        // again after inserting, so that a deleted record never stays in the cache.
        let drops = self.drops.load(Ordering::SeqCst);
        let Some(record) = read()? else { return Ok(None) };
        self.records.insert(record_id, record.clone());
        if self.drops.load(Ordering::SeqCst) != drops {
            self.records.invalidate(&record_id);
        }
        Ok(Some(record))
    }

    /// Evicts records that were deleted from the database.
    pub fn invalidate<'a>(&self, record_ids: impl Iterator<Item = &'a RecordId>) {
        // Increment first, so that a concurrent read notices the deletion and evicts its own entry.
        self.drops.fetch_add(1, Ordering::SeqCst);
        for record_id in record_ids {
            self.records.invalidate(record_id);
        }
    }

    /// Returns the size of the cache in bytes, including the overhead per entry.
    pub fn bytes(&self) -> u64 {
        self.records.weighted_size()
    }

    /// Marks a record as read. Returns whether it was already marked. A mark lasts until another
    /// record hashes to the same slot.
    fn test_and_mark(&self, record_id: RecordId) -> bool {
        let number = record_id.main.cast_unsigned().rotate_left(20) ^ u64::from(record_id.sub);
        // Fibonacci hashing: neighbours get slots far apart.
        let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let slot = hash >> (64 - MARKS_BITS);
        // Setting the lowest bit keeps a mark distinct from an empty slot.
        let mark = (hash >> 8) as u32 | 1;
        self.marks[slot as usize].swap(mark, Ordering::Relaxed) == mark
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_read_once_are_not_cached() {
        let cache = ReadCache::new(1 << 20);
        // Returns whether the record at this revision had to be looked up.
        let is_looked_up = |main: i64| {
            let mut looked_up = false;
            let read = || {
                looked_up = true;
                Ok::<_, ()>(Some(Bytes::from_static(b"record")))
            };
            let record_id = RecordId { main, sub: 0, tombstone: false };
            assert_eq!(cache.record(record_id, read), Ok(Some(Bytes::from_static(b"record"))));
            looked_up
        };

        assert!((1..100_000).all(&is_looked_up));
        cache.records.run_pending_tasks();
        assert_eq!(cache.bytes(), 0);
        assert_eq!([5, 5, 5].map(is_looked_up), [true, true, false]);
    }
}
