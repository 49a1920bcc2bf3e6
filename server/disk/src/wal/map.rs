//! Maps each entry to its position on disk: four bytes per entry, grouped by segment.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::LogId;
use super::record::{ENTRY_HEAD, decode_entry_head};
use super::sector::DATA;
use super::segment::Segment;

/// The segments of the log, oldest first, and the entries in each.
#[derive(Default)]
pub(super) struct Map {
    segments: VecDeque<SegmentEntries>,
}

struct SegmentEntries {
    segment: Arc<Segment>,
    /// Index of the first position's entry. Entries written after a truncation replace earlier
    /// ones.
    first: u64,
    positions: Vec<u32>,
    /// Position after the last entry that was written, even if it was truncated.
    end_position: u32,
}

/// Change made by one record, applied to the map once the record is durable.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Appended { index: u64, position: u32, length: usize },
    Truncated(Option<LogId>),
    Purged(LogId),
}

impl SegmentEntries {
    fn end(&self) -> u64 {
        self.first + self.positions.len() as u64
    }
}

impl Map {
    /// Starts a segment; later entries are added to it.
    pub fn push_segment(&mut self, segment: Arc<Segment>) {
        self.segments.push_back(SegmentEntries { segment, first: 0, positions: Vec::new(), end_position: 0 });
    }

    /// Applies an append, truncation or purge. `base` is the batch's position in its segment.
    pub fn apply(&mut self, change: Change, base: u32) {
        match change {
            Change::Appended { index, position, length } => {
                self.push_position(index, base + position, length)
            }
            Change::Truncated(last) => self.truncate(last),
            Change::Purged(upto) => self.purge(upto.index),
        }
    }

    /// Records the position of the next entry in the newest segment.
    fn push_position(&mut self, index: u64, position: u32, length: usize) {
        let entries = self.segments.back_mut().expect("a segment is started before its entries are added");
        if entries.positions.is_empty() {
            entries.first = index;
        }
        assert_eq!(entries.end(), index, "entries are added in order");
        entries.positions.push(position);
        entries.end_position = position + (ENTRY_HEAD + length) as u32;
    }

    /// Forgets the positions of the entries after `last`, starting with the newest segment.
    fn truncate(&mut self, last: Option<LogId>) {
        let end = last.map_or(0, |id| id.index + 1);
        for entries in self.segments.iter_mut().rev().filter(|entries| !entries.positions.is_empty()) {
            entries.positions.truncate(end.saturating_sub(entries.first) as usize);
            if !entries.positions.is_empty() {
                break;
            }
        }
    }

    /// Clears the entry positions of each segment whose entries are all at or below `upto`.
    fn purge(&mut self, upto: u64) {
        for entries in &mut self.segments {
            if entries.end() <= upto + 1 {
                entries.positions = Vec::new();
            }
        }
    }

    /// Removes and returns the oldest segments without entries, except the one being written.
    pub fn release(&mut self) -> Vec<Arc<Segment>> {
        let mut released = Vec::new();
        while self.segments.len() > 1 && self.segments[0].positions.is_empty() {
            released.extend(self.segments.pop_front().map(|entries| entries.segment));
        }
        released
    }

    /// Returns the index after the last entry on disk, or 0 if there is none.
    pub fn end(&self) -> u64 {
        let last = self.segments.iter().rev().find(|entries| !entries.positions.is_empty());
        last.map_or(0, SegmentEntries::end)
    }

    /// Returns the last entry that starts more than `bytes` before the end of the log.
    pub fn index_before_newest(&self, bytes: u64) -> Option<u64> {
        let mut remaining = bytes;
        for entries in self.segments.iter().rev() {
            let Some(&first) = entries.positions.first() else { continue };
            let end = u64::from(entries.end_position);

            let count = entries.positions.partition_point(|position| end - u64::from(*position) > remaining);
            if count > 0 {
                return Some(entries.first + count as u64 - 1);
            }
            remaining -= end - u64::from(first);
        }
        None
    }

    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Locates the entries in `range` on disk, as one span per segment. Stops after about
    /// `bytes_max` bytes, but always includes the first entry.
    pub fn spans(&self, range: Range<u64>, bytes_max: u64) -> Vec<Span> {
        let mut spans = Vec::new();
        let mut budget = bytes_max;

        for entries in &self.segments {
            let from = range.start.max(entries.first);
            let end = range.end.min(entries.end());
            if entries.positions.is_empty() || from >= end {
                continue;
            }

            let requested =
                &entries.positions[(from - entries.first) as usize..(end - entries.first) as usize];
            let start = requested[0];
            // Count the entries that start within the budget. The first one always does.
            let count = requested.partition_point(|position| u64::from(position - start) <= budget);
            let positions = requested[..count].to_vec();
            budget = budget.saturating_sub(u64::from(positions[count - 1] - start));
            spans.push(Span { segment: entries.segment.clone(), first: from, positions });

            let is_partial = from + (count as u64) < end;
            if is_partial || budget == 0 {
                break;
            }
        }
        spans
    }
}

/// Consecutive entries in one segment. Holds the open file, so that they can be read without a
/// lock, even if they are purged meanwhile.
pub(super) struct Span {
    segment: Arc<Segment>,
    first: u64,
    positions: Vec<u32>,
}

impl Span {
    /// Returns the index after the span's last entry.
    pub fn end(&self) -> u64 {
        self.first + self.positions.len() as u64
    }

    /// Reads the entries.
    ///
    /// # Errors
    /// `InvalidData` if the file does not contain what was written; otherwise the error of the
    /// disk.
    pub fn read(&self) -> io::Result<Vec<(LogId, Bytes)>> {
        let (Some(&start), Some(&last)) = (self.positions.first(), self.positions.last()) else {
            return Ok(Vec::new());
        };

        let last_offset = (last - start) as usize;
        let mut stream = Vec::with_capacity(last_offset + 2 * DATA);
        self.segment.read_stream(u64::from(start), last_offset + ENTRY_HEAD, &mut stream)?;
        // The end of the last entry is known only from its header, so its payload is a second read.
        let (_, length) = self.entry_header(&stream, last_offset, last)?;
        self.segment.read_stream(u64::from(last) + ENTRY_HEAD as u64, length, &mut stream)?;

        // Split the stream into payloads that share its memory, and verify each entry's index.
        let stream = Bytes::from(stream);
        let mut entries = Vec::with_capacity(self.positions.len());
        for (index, &position) in (self.first..).zip(&self.positions) {
            let offset = (position - start) as usize;
            let (id, length) = self.entry_header(&stream, offset, position)?;
            let payload_offset = offset + ENTRY_HEAD;
            if id.index != index || payload_offset + length > stream.len() {
                return Err(self.segment.corruption_error(u64::from(position) / DATA as u64));
            }
            entries.push((id, stream.slice(payload_offset..payload_offset + length)));
        }
        Ok(entries)
    }

    /// Decodes the id and payload length at `offset`. `position` is used only in errors.
    fn entry_header(&self, stream: &[u8], offset: usize, position: u32) -> io::Result<(LogId, usize)> {
        let head = stream.get(offset..offset + ENTRY_HEAD).and_then(decode_entry_head);
        head.ok_or_else(|| self.segment.corruption_error(u64::from(position) / DATA as u64))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::segment::Preparation;
    use super::*;
    use crate::{Disk, FakeDisk};

    #[test]
    #[should_panic(expected = "entries are added in order")]
    fn gap_in_the_positions_stops_the_log() {
        let disk = FakeDisk::default();
        let path = Path::new("/wal/segment");
        disk.create_dir(Path::new("/wal")).expect("the disk is empty");
        let file = disk.create(path).expect("the directory is empty");
        let preparation = Preparation { bytes: 0, active: 0 };
        let mut map = Map::default();
        map.push_segment(Arc::new(Segment {
            number: 1,
            generation: 0,
            preparation,
            path: path.into(),
            file,
        }));

        for index in [1, 3] {
            map.apply(Change::Appended { index, position: 0, length: 0 }, 0);
        }
    }
}
