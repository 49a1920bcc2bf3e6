//! Splits a snapshot into chunks for sending and joins them at the receiver, which verifies their
//! counts and checksum. Reading and writing a chunk blocks on the disk, so callers do it outside
//! the async runtime.

use std::io;

use bytes::Bytes;
use prost::Message;
use tenure_disk::store::{MetaScan, Scan, Snapshot as StoreSnapshot};
use tenure_proto::internal;
use tenure_proto::internal::{
    RaftVote, SnapshotEnd, SnapshotHead, SnapshotPair, SnapshotPairs, SnapshotPiece, SnapshotRecord,
    SnapshotRecords, snapshot_piece::Piece,
};
use tenure_state::RecordId;

use crate::raft::snapshot::{ReceivedState, StateLoader};

/// Approximate size of a chunk, in bytes. Large enough to make the cost per message negligible, and
/// small enough to hold a few in memory.
const CHUNK_BYTES: usize = 256 << 10;

/// Counts and checksum of the data processed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct ContentSummary {
    records: u64,
    pairs: u64,
    checksum: u32,
}

impl ContentSummary {
    fn add_record(&mut self, record_id: &[u8], bytes: &[u8]) {
        self.records += 1;
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, record_id), bytes);
    }

    fn add_pair(&mut self, key: &[u8], value: &[u8]) {
        self.pairs += 1;
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, key), value);
    }
}

/// Splits a snapshot of this member's store into chunks.
pub struct SnapshotSplitter {
    records: Scan,
    pairs: MetaScan,
    phase: Phase,
    summary: ContentSummary,
}

enum Phase {
    Head(SnapshotHead),
    Records,
    Pairs,
    Done,
}

impl SnapshotSplitter {
    pub fn new(snapshot: &StoreSnapshot, vote: RaftVote) -> io::Result<SnapshotSplitter> {
        let applied = snapshot.applied().cloned().unwrap_or_default();
        let applied = internal::Applied::decode(applied).map_err(io::Error::other)?;
        let head = SnapshotHead { vote: Some(vote), applied: Some(applied) };

        let records = snapshot.records();
        let pairs = snapshot.meta();
        Ok(SnapshotSplitter { records, pairs, phase: Phase::Head(head), summary: ContentSummary::default() })
    }

    /// Returns the next chunk, or `None` after the last one. The order is: the header, the records,
    /// the metadata pairs, and a summary with their counts and checksum.
    pub fn next_chunk(&mut self) -> io::Result<Option<SnapshotPiece>> {
        let piece = match &mut self.phase {
            Phase::Head(head) => {
                let head = std::mem::take(head);
                self.phase = Phase::Records;
                Piece::Head(head)
            }
            Phase::Records => {
                let batch = self.read_records()?;
                if batch.records.is_empty() {
                    self.phase = Phase::Pairs;
                    return self.next_chunk();
                }
                Piece::Records(batch)
            }
            Phase::Pairs => {
                let batch = self.read_pairs()?;
                if batch.pairs.is_empty() {
                    self.phase = Phase::Done;
                    let ContentSummary { records, pairs, checksum } = self.summary;
                    Piece::End(SnapshotEnd { records, pairs, checksum })
                } else {
                    Piece::Pairs(batch)
                }
            }
            Phase::Done => return Ok(None),
        };

        Ok(Some(SnapshotPiece { piece: Some(piece) }))
    }

    /// Reads about [`CHUNK_BYTES`] of records and adds them to the summary. Returns an empty batch
    /// once all have been read.
    fn read_records(&mut self) -> io::Result<SnapshotRecords> {
        let mut records = Vec::new();
        let mut bytes = 0;

        while bytes < CHUNK_BYTES
            && let Some(record) = self.records.next()
        {
            let (record_id, record) = record.map_err(io::Error::other)?;
            let record_id = Bytes::copy_from_slice(&record_id.encode());
            self.summary.add_record(&record_id, &record);
            bytes += record_id.len() + record.len();
            records.push(SnapshotRecord { place: record_id, bytes: record });
        }

        Ok(SnapshotRecords { records })
    }

    /// Reads about [`CHUNK_BYTES`] of metadata pairs and adds them to the summary. Returns an empty
    /// batch once all have been read.
    fn read_pairs(&mut self) -> io::Result<SnapshotPairs> {
        let mut pairs = Vec::new();
        let mut bytes = 0;

        while bytes < CHUNK_BYTES
            && let Some(pair) = self.pairs.next()
        {
            let (key, value) = pair.map_err(io::Error::other)?;
            self.summary.add_pair(&key, &value);
            bytes += key.len() + value.len();
            pairs.push(SnapshotPair { key, value });
        }

        Ok(SnapshotPairs { pairs })
    }
}

/// Joins all chunks after the head.
pub struct SnapshotAssembler {
    loader: StateLoader,
    summary: ContentSummary,
}

/// Result of adding a chunk.
pub enum Assembled {
    Incomplete(Box<SnapshotAssembler>),
    Complete(Box<ReceivedState>),
}

impl SnapshotAssembler {
    pub fn new(loader: StateLoader) -> Box<SnapshotAssembler> {
        Box::new(SnapshotAssembler { loader, summary: ContentSummary::default() })
    }

    /// Adds a chunk to the snapshot. After the last chunk, verifies the counts and the checksum.
    ///
    /// # Errors
    /// Fails if the chunk is invalid or cannot be written. The partial snapshot is discarded.
    pub fn add(mut self: Box<Self>, chunk: SnapshotPiece) -> io::Result<Assembled> {
        match chunk.piece {
            Some(Piece::Records(records)) => {
                for SnapshotRecord { place: record_id, bytes } in records.records {
                    self.summary.add_record(&record_id, &bytes);
                    let record_id = RecordId::decode(&record_id)
                        .ok_or_else(|| malformed("a record has an invalid revision"))?;
                    self.loader.add_record(record_id, bytes)?;
                }
                Ok(Assembled::Incomplete(self))
            }
            Some(Piece::Pairs(pairs)) => {
                for SnapshotPair { key, value } in pairs.pairs {
                    self.summary.add_pair(&key, &value);
                    self.loader.add_pair(key, value)?;
                }
                Ok(Assembled::Incomplete(self))
            }
            Some(Piece::End(SnapshotEnd { records, pairs, checksum })) => {
                if (ContentSummary { records, pairs, checksum }) != self.summary {
                    return Err(malformed("the checksum or record count does not match"));
                }
                Ok(Assembled::Complete(Box::new(self.loader.finish()?)))
            }
            Some(Piece::Head(_)) => Err(malformed("duplicate header")),
            None => Err(malformed("unknown chunk type")),
        }
    }
}

pub fn malformed(reason: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("invalid snapshot: {reason}; the leader must send it again"),
    )
}
