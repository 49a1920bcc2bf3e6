//! The records of a batch: entries, votes, truncations, purges, the committed index, and the
//! checkpoint at the start of each segment, which makes older segments unnecessary.
//!
//! All fields are little-endian with a fixed size. Records have no checksum, because the sectors
//! that contain them do. A zero in place of a record means that the rest of the sector is empty.

use super::sector::{DATA, HEAD, SECTOR};
use super::{LogId, Vote};

const EMPTY: u8 = 0;
const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const COMMITTED: u8 = 5;
const CHECKPOINT: u8 = 6;

/// Bytes before an entry's payload: kind, length, term, node, index.
pub(super) const ENTRY_HEAD: usize = 1 + 4 + 24;

/// State of the log besides its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogMetadata {
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
}

/// First record of a segment: the log's state before it, and where the previous segment ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub metadata: LogMetadata,
    /// Number of the previous segment, and its first sector after the log's end.
    pub previous: Option<(u64, u32)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// `offset` is the start of the entry in the decoded stream. The payload follows the head.
    Entry {
        id: LogId,
        offset: usize,
        length: usize,
    },
    Vote(Vote),
    /// Removes the entries after this one, or all entries.
    Truncate(Option<LogId>),
    Purge(LogId),
    Committed(Option<LogId>),
    Checkpoint(Checkpoint),
}

/// A batch being built: sectors with only their data filled in. The first sector is reserved for a
/// checkpoint, as it is known only at the end whether one is needed.
pub(super) struct Batch {
    bytes: Vec<u8>,
    checkpointed: bool,
}

/// Capacity above which a batch's memory is released after use.
const KEEP_BYTES_MAX: usize = 8 << 20;

impl Batch {
    pub fn new() -> Batch {
        let mut batch = Batch { bytes: Vec::new(), checkpointed: false };
        batch.clear();
        batch
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEEP_BYTES_MAX);
        // Reserve the checkpoint's sector and the header of the first record sector.
        self.bytes.resize(SECTOR + HEAD, 0);
        self.checkpointed = false;
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.len() == SECTOR + HEAD
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends an entry record and returns its offset in the batch. The offset counts only data
    /// bytes, and excludes the first sector, which is reserved for a checkpoint.
    pub fn push_entry(&mut self, id: LogId, payload: &[u8]) -> u32 {
        debug_assert!(payload.len() <= super::PAYLOAD_BYTES_MAX);
        let full_sectors = self.bytes.len() / SECTOR - 1;
        let offset = full_sectors * DATA + self.bytes.len() % SECTOR - HEAD;

        // Layout: the kind (1 byte), the payload's length (4), the id (24).
        let mut head = [0; ENTRY_HEAD];
        head[0] = ENTRY;
        head[1..5].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        head[5..].copy_from_slice(&encode_id(id));

        self.put(&head);
        self.put(payload);
        offset as u32
    }

    pub fn push_vote(&mut self, vote: Vote) {
        self.put(&[VOTE]);
        self.put(&encode_vote(vote));
    }

    pub fn push_truncation(&mut self, last: Option<LogId>) {
        self.put(&[TRUNCATE]);
        self.put(&encode_optional_id(last));
    }

    pub fn push_purge(&mut self, upto: LogId) {
        self.put(&[PURGE]);
        self.put(&encode_id(upto));
    }

    pub fn push_committed(&mut self, id: Option<LogId>) {
        self.put(&[COMMITTED]);
        self.put(&encode_optional_id(id));
    }

    /// Encodes `checkpoint` into the reserved first sector, which is otherwise not written.
    pub fn set_checkpoint(&mut self, checkpoint: &Checkpoint) {
        let LogMetadata { vote, last, purged, committed } = checkpoint.metadata;
        // Each optional field is a presence flag followed by its value, or by zeros if absent.
        let mut record = vec![CHECKPOINT, u8::from(vote.is_some())];
        record.extend(vote.map_or([0; 17], encode_vote));
        for id in [last, purged, committed] {
            record.extend(encode_optional_id(id));
        }

        let (segment, end) = checkpoint.previous.unwrap_or((0, 0));
        record.push(u8::from(checkpoint.previous.is_some()));
        record.extend(segment.to_le_bytes());
        record.extend(end.to_le_bytes());

        debug_assert!(!self.checkpointed && record.len() <= DATA);
        self.bytes[HEAD..HEAD + record.len()].copy_from_slice(&record);
        self.checkpointed = true;
    }

    /// Returns the number of sectors, not counting the one reserved for a checkpoint.
    pub fn sectors(&self) -> u32 {
        self.bytes.len().div_ceil(SECTOR) as u32 - 1
    }

    /// Pads the batch to whole sectors and returns them. Omits the checkpoint sector if unused.
    pub fn finish(&mut self) -> &mut [u8] {
        self.bytes.resize(self.bytes.len().next_multiple_of(SECTOR), 0);
        let start = if self.checkpointed { 0 } else { SECTOR };
        &mut self.bytes[start..]
    }

    /// Appends bytes to the data areas, continuing in new sectors as needed.
    fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            // The last byte of each sector is reserved for its mark.
            let capacity = SECTOR - 1 - self.bytes.len() % SECTOR;
            if capacity == 0 {
                // Leave space for this sector's mark and the next sector's header.
                self.bytes.extend_from_slice(&[0; 1 + HEAD]);
                continue;
            }

            let (chunk, rest) = bytes.split_at(capacity.min(bytes.len()));
            self.bytes.extend_from_slice(chunk);
            bytes = rest;
        }
    }
}

/// Decodes the next record at or after `offset`. Returns the record and its end offset, or `None`
/// at the end of the stream.
///
/// # Errors
/// The record is truncated or has an unknown kind.
pub(super) fn decode(stream: &[u8], offset: usize) -> Result<Option<(Record, usize)>, &'static str> {
    let mut decoder = Decoder { stream, offset };
    // Skip the padding at the end of a sector.
    while decoder.offset < stream.len() && stream[decoder.offset] == EMPTY {
        decoder.offset = (decoder.offset + 1).next_multiple_of(DATA);
    }

    let start = decoder.offset;
    if start >= stream.len() {
        return Ok(None);
    }
    let record = decoder.read_record(start).ok_or("a record is truncated or has an unknown kind")?;
    Ok(Some((record, decoder.offset)))
}

/// Decodes an entry's id and payload length, or `None` if the bytes are not an entry's head.
pub(super) fn decode_entry_head(head: &[u8]) -> Option<(LogId, usize)> {
    let mut decoder = Decoder { stream: head, offset: 0 };
    if decoder.read_u8()? != ENTRY {
        return None;
    }
    let length = decoder.read_u32()? as usize;
    Some((decoder.read_id()?, length))
}

struct Decoder<'a> {
    stream: &'a [u8],
    offset: usize,
}

impl Decoder<'_> {
    /// Decodes the record at the current offset, which must be `start`.
    fn read_record(&mut self, start: usize) -> Option<Record> {
        debug_assert_eq!(self.offset, start);
        Some(match self.read_u8()? {
            ENTRY => {
                let (id, length) = decode_entry_head(self.stream.get(start..start + ENTRY_HEAD)?)?;
                self.offset = start + ENTRY_HEAD;
                self.skip(length)?;
                Record::Entry { id, offset: start, length }
            }
            VOTE => Record::Vote(self.read_vote()?),
            TRUNCATE => Record::Truncate(self.read_optional_id()?),
            PURGE => Record::Purge(self.read_id()?),
            COMMITTED => Record::Committed(self.read_optional_id()?),
            CHECKPOINT => Record::Checkpoint(self.read_checkpoint()?),
            _ => return None,
        })
    }

    /// Decodes the fields of a checkpoint. Absent values still take their full width.
    fn read_checkpoint(&mut self) -> Option<Checkpoint> {
        let voted = self.read_bool()?;
        let vote = self.read_vote()?;
        let last = self.read_optional_id()?;
        let purged = self.read_optional_id()?;
        let committed = self.read_optional_id()?;

        let has_previous = self.read_bool()?;
        let segment = self.read_u64()?;
        let end = self.read_u32()?;

        let metadata = LogMetadata { vote: voted.then_some(vote), last, purged, committed };
        Some(Checkpoint { metadata, previous: has_previous.then_some((segment, end)) })
    }

    fn read_vote(&mut self) -> Option<Vote> {
        Some(Vote { term: self.read_u64()?, node: self.read_u64()?, committed: self.read_bool()? })
    }

    fn read_optional_id(&mut self) -> Option<Option<LogId>> {
        let is_some = self.read_bool()?;
        let id = self.read_id()?;
        Some(is_some.then_some(id))
    }

    /// Decodes an id. Rejects the index `u64::MAX`, which no log contains: it has no successor.
    fn read_id(&mut self) -> Option<LogId> {
        let id = LogId { term: self.read_u64()?, node: self.read_u64()?, index: self.read_u64()? };
        (id.index < u64::MAX).then_some(id)
    }

    fn read_bool(&mut self) -> Option<bool> {
        match self.read_u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn read_u8(&mut self) -> Option<u8> {
        Some(self.take::<1>()?[0])
    }

    fn read_u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.take()?))
    }

    fn read_u64(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.take()?))
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let from = self.offset;
        self.skip(N)?;
        self.stream[from..self.offset].try_into().ok()
    }

    fn skip(&mut self, count: usize) -> Option<()> {
        self.offset = self.offset.checked_add(count).filter(|end| *end <= self.stream.len())?;
        Some(())
    }
}

fn encode_id(id: LogId) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&id.term.to_le_bytes());
    bytes[8..16].copy_from_slice(&id.node.to_le_bytes());
    bytes[16..].copy_from_slice(&id.index.to_le_bytes());
    bytes
}

fn encode_optional_id(id: Option<LogId>) -> [u8; 25] {
    let mut bytes = [0; 25];
    bytes[0] = u8::from(id.is_some());
    bytes[1..].copy_from_slice(&id.map_or([0; 24], encode_id));
    bytes
}

fn encode_vote(vote: Vote) -> [u8; 17] {
    let mut bytes = [0; 17];
    bytes[..8].copy_from_slice(&vote.term.to_le_bytes());
    bytes[8..16].copy_from_slice(&vote.node.to_le_bytes());
    bytes[16] = u8::from(vote.committed);
    bytes
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::wal::sector;

    fn id(index: u64) -> LogId {
        LogId { term: 4, node: 9, index }
    }

    /// Every record written to a batch is read back, across sector borders, with and without a
    /// checkpoint.
    #[test]
    fn batch_records_round_trip() {
        for size in [0, 1, 461, 462, 463, 490, 491, 492, 2000] {
            let mut batch = Batch::new();
            batch.push_vote(Vote { term: 4, node: 9, committed: true });
            let positions = [batch.push_entry(id(1), &vec![1; size]), batch.push_entry(id(2), &[2; 3])];
            batch.push_truncation(None);
            batch.push_purge(id(1));
            batch.push_committed(Some(id(2)));
            let checkpoint = Checkpoint {
                metadata: LogMetadata { last: Some(id(7)), ..LogMetadata::default() },
                previous: Some((3, 17)),
            };
            batch.set_checkpoint(&checkpoint);
            let stream: Vec<u8> = batch.finish().chunks(SECTOR).flat_map(sector::data).copied().collect();

            let mut found = Vec::new();
            let mut offset = 0;
            while let Some((record, end)) = decode(&stream, offset).unwrap() {
                found.push(record);
                offset = end;
            }

            let entry = |n: usize| Record::Entry {
                id: id(n as u64 + 1),
                offset: DATA + positions[n] as usize,
                length: [size, 3][n],
            };
            let expected = [
                Record::Checkpoint(checkpoint),
                Record::Vote(Vote { term: 4, node: 9, committed: true }),
                entry(0),
                entry(1),
                Record::Truncate(None),
                Record::Purge(id(1)),
                Record::Committed(Some(id(2))),
            ];
            assert_eq!(found, expected, "payload of {size}");
        }
    }

    /// Invalid bytes give an error, never a panic or an early end.
    #[test]
    fn invalid_bytes_fail_to_decode() {
        assert!(decode(&[200; DATA], 0).is_err());
        assert!(decode(&[ENTRY, 255, 255, 255, 255], 0).is_err());
        assert!(decode(&[VOTE, 1], 0).is_err());
        assert_eq!(decode(&[0; DATA], 0), Ok(None));
    }
}
