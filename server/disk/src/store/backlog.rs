//! Batches that are written but not committed yet, oldest first, and reads through them. The owner
//! holds the lock.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tenure_state::RecordId;

use super::batch::{Batch, last_per_key};

/// Number of batches at which the backlog counts as full whatever their size, so that a search
/// takes microseconds.
const BATCHES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    batches: VecDeque<Pending>,
    bytes: usize,
}

/// A batch with its range of record ids, so that a search can skip it without following the
/// pointer.
#[derive(Debug)]
struct Pending {
    id_range: Option<(RecordId, RecordId)>,
    batch: Arc<Batch>,
}

impl Backlog {
    pub fn push(&mut self, batch: Batch) {
        self.bytes += batch.weight();
        self.batches.push_back(Pending { id_range: batch.id_range(), batch: Arc::new(batch) });
    }

    /// Returns the oldest batches that fit into `bytes_max`. The first batch is always included.
    pub fn oldest(&self, bytes_max: usize) -> Vec<Arc<Batch>> {
        let mut oldest = Vec::new();
        let mut bytes = 0;
        for pending in &self.batches {
            bytes += pending.batch.weight();
            if bytes > bytes_max && !oldest.is_empty() {
                break;
            }
            oldest.push(Arc::clone(&pending.batch));
        }
        oldest
    }

    /// Removes the oldest batches after the database has committed them.
    pub fn remove_committed(&mut self, count: usize) {
        for pending in self.batches.drain(..count) {
            self.bytes -= pending.batch.weight();
        }
        debug_assert!(!self.batches.is_empty() || self.bytes == 0);
    }

    /// Returns the latest pending change to a record: `Some(Some(bytes))` if it was written,
    /// `Some(None)` if it was dropped, and `None` if it is unchanged.
    pub fn find(&self, record_id: RecordId) -> Option<Option<Bytes>> {
        let newest_first = self.batches.iter().rev();
        let mut candidates = newest_first.filter(|pending| {
            pending.id_range.is_some_and(|(first, last)| first <= record_id && record_id <= last)
        });
        candidates.find_map(|pending| pending.batch.find(record_id).cloned())
    }

    /// Returns the batches that may change a record with `from <= id < to`, the oldest first.
    pub fn overlapping(&self, from: RecordId, to: RecordId) -> Vec<Arc<Batch>> {
        let overlaps =
            |pending: &&Pending| pending.id_range.is_some_and(|(first, last)| first < to && from <= last);
        self.batches.iter().filter(overlaps).map(|pending| Arc::clone(&pending.batch)).collect()
    }

    /// Returns the latest change of every key that starts with `prefix`, in order.
    pub fn meta(&self, prefix: &[u8]) -> Vec<(Bytes, Option<Bytes>)> {
        let changes = self.batches.iter().flat_map(|pending| &pending.batch.meta);
        last_per_key(changes.filter(|(key, _)| key.starts_with(prefix)).cloned().collect())
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn is_full(&self, bytes_max: usize) -> bool {
        self.bytes >= bytes_max || self.batches.len() >= BATCHES_MAX
    }

    pub fn len(&self) -> usize {
        self.batches.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use tenure_state::Write;

    use super::*;

    fn record_id(main: i64) -> RecordId {
        RecordId { main, sub: 0, tombstone: false }
    }

    fn batch(main: i64, length: usize) -> Batch {
        Batch::new(
            vec![Write::Record { at: record_id(main), bytes: Bytes::from(vec![b'x'; length]) }],
            Bytes::new(),
        )
    }

    /// Weight of a batch with one record of 40 bytes: id, record and overhead.
    const WEIGHT: usize = 13 + 40 + 64;

    #[test]
    fn oldest_is_bounded_but_returns_at_least_one_batch() {
        let mut backlog = Backlog::default();
        assert!(backlog.oldest(100).is_empty());

        for main in 1..=4 {
            backlog.push(batch(main, 40));
        }
        assert_eq!(backlog.oldest(1).len(), 1);
        assert_eq!(backlog.oldest(WEIGHT * 3).len(), 3);

        backlog.remove_committed(3);
        assert_eq!((backlog.len(), backlog.bytes()), (1, WEIGHT));
        assert_eq!(backlog.find(record_id(3)), None);
        assert!(backlog.find(record_id(4)).is_some());
    }

    #[test]
    fn backlog_is_full_at_batch_count_limit() {
        let mut backlog = Backlog::default();
        while !backlog.is_full(usize::MAX) {
            backlog.push(batch(1, 0));
        }
        assert_eq!(backlog.len(), BATCHES_MAX);
    }
}
