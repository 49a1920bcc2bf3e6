//! Ordered reads that merge committed records with the backlog. They keep their database open until
//! they are dropped.

use std::iter::Peekable;
use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId};

use super::batch::APPLIED;
use super::engine::{Engine, Frozen, Iter};

/// Iterator over records ordered by id, as of the start of the scan. Ends after its first error.
pub struct Scan {
    committed: Committed,
    /// Uncommitted changes, which override committed records. `None` hides a committed record.
    pending: Peekable<vec::IntoIter<(RecordId, Option<Bytes>)>>,
    /// A record that was read but did not fit into the last chunk.
    pushed_back: Option<(RecordId, Bytes)>,
}

/// A bounded part of a scan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chunk {
    pub records: Vec<(RecordId, Bytes)>,
    /// Start of the next chunk, or `None` if this was the last.
    pub next: Option<RecordId>,
}

/// Iterator over the metadata, ordered by key. Ends after its first error.
pub struct MetaScan {
    iter: Option<Iter>,
    engine: Arc<Engine>,
}

impl Scan {
    pub(super) fn new(
        engine: Arc<Engine>,
        frozen: &Frozen,
        pending: Vec<(RecordId, Option<Bytes>)>,
        from: RecordId,
        to: RecordId,
    ) -> Scan {
        debug_assert!(pending.is_sorted_by(|(left, _), (right, _)| left < right));
        let iter = frozen.records(from, to);
        let committed = Committed { iter: Some(iter), peeked: None, engine };
        Scan { committed, pending: pending.into_iter().peekable(), pushed_back: None }
    }

    /// Returns the next chunk, which ends once it reaches `items_max` records or `bytes_max` bytes.
    /// The chunk is empty only if the scan is exhausted.
    pub fn chunk(&mut self, items_max: usize, bytes_max: usize) -> Result<Chunk, Fatal> {
        let mut chunk = Chunk::default();
        let mut bytes = 0;

        while let Some(item) = self.next() {
            let (record_id, record) = item?;
            let is_full = chunk.records.len() >= items_max || bytes >= bytes_max;
            if is_full && !chunk.records.is_empty() {
                chunk.next = Some(record_id);
                self.pushed_back = Some((record_id, record));
                break;
            }
            bytes += record.len();
            chunk.records.push((record_id, record));
        }
        Ok(chunk)
    }

    /// Returns the next record in the merge of committed records and pending changes.
    fn next_merged(&mut self) -> Result<Option<(RecordId, Bytes)>, Fatal> {
        if let Some(item) = self.pushed_back.take() {
            return Ok(Some(item));
        }

        while let Some(&(pending_id, _)) = self.pending.peek() {
            let committed_id = self.committed.peek()?;
            if committed_id.is_some_and(|committed_id| committed_id < pending_id) {
                return self.committed.next();
            }

            // A pending change overrides the committed record.
            if committed_id == Some(pending_id) {
                self.committed.next()?;
            }
            // A pending deletion yields nothing, so the loop continues.
            if let Some((record_id, Some(record))) = self.pending.next() {
                return Ok(Some((record_id, record)));
            }
        }
        self.committed.next()
    }
}

impl Iterator for Scan {
    type Item = Result<(RecordId, Bytes), Fatal>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.next_merged().transpose();
        if let Some(Err(_)) = item {
            // End the scan after its first error.
            self.committed.iter = None;
            self.pending = Vec::new().into_iter().peekable();
        }
        item
    }
}

impl MetaScan {
    pub(super) fn new(engine: Arc<Engine>, frozen: &Frozen, prefix: &[u8]) -> MetaScan {
        MetaScan { iter: Some(frozen.meta(prefix)), engine }
    }
}

impl Iterator for MetaScan {
    type Item = Result<(Bytes, Bytes), Fatal>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.iter.as_mut()?.next()? {
                // `applied` shares the keyspace, but is not part of the metadata.
                Ok((key, _)) if key.as_ref() == APPLIED => {}
                // Copied, because these pairs are small and kept for long. A slice would keep its
                // whole block in memory.
                Ok((key, value)) => {
                    return Some(Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))));
                }
                Err(error) => {
                    self.iter = None;
                    return Some(Err(self.engine.fail_with_error("read metadata", &error)));
                }
            }
        }
    }
}

/// Committed records, with a buffer for one that was peeked at.
struct Committed {
    /// `None` after an error.
    iter: Option<Iter>,
    peeked: Option<(RecordId, Bytes)>,
    engine: Arc<Engine>,
}

impl Committed {
    fn next(&mut self) -> Result<Option<(RecordId, Bytes)>, Fatal> {
        if let Some(item) = self.peeked.take() {
            return Ok(Some(item));
        }

        let Some(pair) = self.iter.as_mut().and_then(Iterator::next) else { return Ok(None) };
        let (key, record) = pair.map_err(|error| self.engine.fail_with_error("read records", &error))?;
        match RecordId::decode(&key) {
            // Copied, because a slice would keep its whole block of 4 KiB or more in memory.
            Some(record_id) => Ok(Some((record_id, Bytes::copy_from_slice(&record)))),
            None => Err(self.engine.fail(format!("invalid record key {key:?}"))),
        }
    }

    fn peek(&mut self) -> Result<Option<RecordId>, Fatal> {
        if self.peeked.is_none() {
            self.peeked = self.next()?;
        }
        Ok(self.peeked.as_ref().map(|(record_id, _)| *record_id))
    }
}
