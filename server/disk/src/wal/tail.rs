//! The newest entries in memory, which serve almost all reads of replication and apply. Limited in
//! bytes; older entries are read from their segments.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::LogId;

/// Memory per entry besides its payload.
const ENTRY_BYTES: u64 = 64;

#[derive(Default)]
pub(super) struct Tail {
    entries: VecDeque<(LogId, Bytes)>,
    bytes: u64,
}

impl Tail {
    pub fn push(&mut self, id: LogId, payload: Bytes) {
        debug_assert!(self.entries.back().is_none_or(|(last, _)| last.index + 1 == id.index));
        self.bytes += entry_size(&payload);
        self.entries.push_back((id, payload));
    }

    /// Returns the index of the oldest cached entry.
    pub fn first(&self) -> Option<u64> {
        self.entries.front().map(|(id, _)| id.index)
    }

    /// Removes the entries after `last`.
    pub fn truncate(&mut self, last: Option<LogId>) {
        while self.entries.back().is_some_and(|(id, _)| last.is_none_or(|last| id.index > last.index)) {
            self.bytes -= self.entries.pop_back().map_or(0, |(_, payload)| entry_size(&payload));
        }
    }

    /// Removes and returns the entries up to and including `upto`.
    pub fn purge(&mut self, upto: u64) -> Vec<(LogId, Bytes)> {
        let count = self.entries.partition_point(|(id, _)| id.index <= upto);
        let purged: Vec<_> = self.entries.drain(..count).collect();
        self.bytes -= purged.iter().map(|(_, payload)| entry_size(payload)).sum::<u64>();
        purged
    }

    /// Evicts the oldest entries until the cache fits into `bytes_max`. Entries at or after
    /// `durable_end` are kept, because they are not on disk yet.
    pub fn evict(&mut self, bytes_max: u64, durable_end: u64) {
        while self.bytes > bytes_max && self.first().is_some_and(|first| first < durable_end) {
            self.pop();
        }
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0);
    }

    /// Appends the cached entries in `range` to `output`, up to `bytes_max` of payload. If `output`
    /// is empty, the first entry is appended even if it exceeds the limit.
    pub fn read(&self, range: Range<u64>, bytes_max: u64, output: &mut Vec<(LogId, Bytes)>) {
        let Some(first) = self.first() else { return };
        let mut bytes = 0;
        let skip = range.start.saturating_sub(first) as usize;
        let count = range.end.saturating_sub(range.start.max(first)) as usize;

        for (id, payload) in self.entries.iter().skip(skip).take(count) {
            bytes += payload.len() as u64;
            if bytes > bytes_max && !output.is_empty() {
                return;
            }
            output.push((*id, payload.clone()));
        }
    }

    fn pop(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |(_, payload)| entry_size(&payload));
    }
}

fn entry_size(payload: &Bytes) -> u64 {
    payload.len() as u64 + ENTRY_BYTES
}
