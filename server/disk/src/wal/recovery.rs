//! Recovers the log from its files: exactly what was acknowledged, or an error. Never silently
//! less.
//!
//! # The problem
//!
//! A batch is acknowledged when its fsync has returned, and only then is the next one written. So a
//! batch that is followed by another one was acknowledged. The last batch may have been
//! acknowledged or not. If it is unreadable, there are two cases: the power failed during the
//! write, and it must be dropped; or it was acknowledged and damaged later, and the member must not
//! start. Checksums alone cannot tell these cases apart.
//!
//! # The solution
//!
//! Each sector shows whether it was written. Before a segment is used, all of its bytes are known:
//! zeros, or the content of the file's earlier generations. Each sector of 512 bytes, the unit that
//! disks write, ends with a mark that differs from all of those in at least four bits:
//!
//! ```text
//!   mark of this generation (tolerates a flipped bit)    written          must be valid, otherwise it was damaged
//!   any other last byte, or the end of the file         never written    its batch was never acknowledged
//!
//!              acknowledged                    torn                    unused
//!  | header | batch 7 | batch 8 ........ | batch 9 ................. |                    |
//!  |  M     |   M     |   M  |  M  |  M  |   M  |  -  |  M  |  -  |  |  -  |  -  |  -  |  |
//!                                        ^ the log ends here
//! ```
//!
//! - **Interrupted writes**, with any subset of pages lost: at least one sector of the batch keeps
//!   its old last byte, so the whole batch is dropped.
//! - **A flipped bit**: a mark remains a mark, a missing mark remains missing, and any other change
//!   in a written sector breaks its checksum. A flip never makes a batch look torn.
//! - **More damage**, such as a page zeroed later: after the log's end, every sector must be
//!   unwritten or belong to the torn batch. A sector of a later batch proves that the torn one was
//!   acknowledged. No power cut makes a file shorter than it was prepared, or removes the segment
//!   that a prepared one names. The log alone cannot detect an acknowledged *last* batch that lost
//!   whole sectors, or a truncation beyond the prepared size; the store shows these, unless it has
//!   not applied the lost entries yet.
//! - **A torn batch is never overwritten.** The log continues in a new segment, whose checkpoint
//!   says where the old one ends, so the remains cannot mix with new sectors.
//!
//! # Several segments
//!
//! Each segment starts with a checkpoint: the state of the log, the previous segment and where it
//! ended. All segments but the newest must be readable up to that end. The oldest segment's
//! predecessor may be missing only if all of its entries were purged.
//!
//! # Failed syncs
//!
//! A readable batch may be one whose fsync failed in an earlier process, because the kernel then
//! marks its pages as clean. Recovery therefore writes the last batch again and syncs it before
//! relying on it.
//!
//! All this assumes that writing a sector does not affect its neighbours, even if the power fails.

pub(super) mod read_only;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::extent::Extent;
use super::map::{Change, Map};
use super::record::{Checkpoint, LogMetadata, Record, decode};
use super::sector::{self, SECTOR};
use super::segment::{self, Sectors, Segment};
use super::writer::{Active, Start};
use super::{LogId, OpenError, Recovery, Torn};
use crate::disk::Disk;

/// The recovered log.
pub(super) struct Recovered {
    pub extent: Extent,
    pub map: Map,
    pub start: Start,
    /// A prepared segment that was not used yet.
    pub prepared: Option<Segment>,
    /// Segments without needed content.
    pub empty: Vec<Arc<Segment>>,
    /// A number that no segment has had.
    pub next_number: u64,
    pub report: Recovery,
}

/// Sector of a segment's first batch. Sector 0 is the segment's header.
const FIRST_BATCH_SECTOR: u32 = 1;

/// Recovers the log in `dir` by replaying its segments, and deletes leftover files. Also rewrites
/// and syncs the last batch, which may not be durable yet.
pub(super) fn recover(disk: &dyn Disk, dir: &Path) -> Result<Recovered, OpenError> {
    let (segments, mut strays) = list_segments(disk, dir)?;
    let next_number = segments.last().map_or(1, |found| found.segment.number + 1);
    let (log, unlinked) = link_segments(segments)?;

    let mut replay = Replay::default();
    replay.apply_segments(&log)?;

    // A torn batch at the end is not overwritten; the writer continues in a new segment.
    let mut active = replay.active.take();
    let mut torn = None;
    if let Some(active) = &mut active {
        torn = replay.find_torn(&active.segment, active.end)?;
        active.torn = torn.is_some();
    }

    let unlinked = replay.classify_unlinked(unlinked, active.as_ref())?;
    replay.check_missing(&log)?;
    let prepared = unlinked.prepared;
    let torn = torn.or(unlinked.torn);

    strays.extend(unlinked.strays);
    for path in strays {
        disk.remove(&path).map_err(|source| OpenError::Io { attempt: "remove", path, source })?;
    }
    // This also makes the name of a prepared segment durable.
    disk.sync_dir(dir).map_err(|source| OpenError::Io { attempt: "sync", path: dir.to_owned(), source })?;
    replay.rewrite_last_batch()?;

    let mut map = replay.map;
    let empty = map.release();
    let report = Recovery {
        segments: map.segments(),
        batches: replay.batches,
        entries: replay.extent.end() - replay.extent.first(),
        torn,
    };
    let Replay { extent, next_batch, last_crc, metadata, .. } = replay;
    let start = Start { active, next_batch, last_crc, metadata };
    Ok(Recovered { extent, map, start, prepared, empty, next_number, report })
}

/// A segment with a complete first batch.
struct LogSegment {
    segment: Arc<Segment>,
    checkpoint: Checkpoint,
}

/// A segment as found on disk. It has no checkpoint if its first batch is incomplete.
struct SegmentFile {
    segment: Segment,
    checkpoint: Option<Checkpoint>,
}

/// Returns the segments ordered by number, and the paths of files that were being prepared or
/// recycled.
fn list_segments(disk: &dyn Disk, dir: &Path) -> Result<(Vec<SegmentFile>, Vec<PathBuf>), OpenError> {
    let names =
        disk.list(dir).map_err(|source| OpenError::Io { attempt: "list", path: dir.to_owned(), source })?;
    let unfinished = names.iter().filter(|name| name.ends_with(".new") || name.ends_with(".spare"));
    let strays = unfinished.map(|name| dir.join(name)).collect();
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::parse_number(name)).collect();
    numbers.sort_unstable();

    let found = numbers.into_iter().map(|number| read_checkpoint(Segment::open(disk, dir, number)?));
    Ok((found.collect::<Result<_, _>>()?, strays))
}

/// Reads the checkpoint in a segment's first batch. A segment whose first batch is incomplete has
/// no checkpoint.
fn read_checkpoint(segment: Segment) -> Result<SegmentFile, OpenError> {
    let mut sectors = Sectors::new(&segment)?;
    let mut stream = Vec::new();

    let checkpoint = match read_batch(&segment, &mut sectors, FIRST_BATCH_SECTOR, &mut stream)? {
        BatchRead::Incomplete => None,
        BatchRead::Complete { .. } => match decode(&stream, 0) {
            Ok(Some((Record::Checkpoint(checkpoint), _))) => Some(checkpoint),
            _ => {
                return Err(damaged(
                    &segment,
                    FIRST_BATCH_SECTOR,
                    "the segment does not begin with a checkpoint",
                ));
            }
        },
    };
    Ok(SegmentFile { segment, checkpoint })
}

/// Follows the links in the checkpoints backwards from the newest segment. Returns the linked
/// segments and the unlinked segments, each oldest first.
fn link_segments(found: Vec<SegmentFile>) -> Result<(Vec<LogSegment>, Vec<Segment>), OpenError> {
    let mut log = Vec::new();
    let mut unlinked = Vec::new();
    // The link of the oldest segment in `log` so far. The log's very first segment has none.
    let mut predecessor: Option<u64> = None;

    for SegmentFile { segment, checkpoint } in found.into_iter().rev() {
        let Some(checkpoint) = checkpoint else {
            unlinked.push(segment);
            continue;
        };
        match predecessor {
            // The newest segment, or the one that its successor names.
            None if log.is_empty() => {}
            Some(number) if number == segment.number => {}
            // Older than the oldest needed segment: its deletion did not reach the disk.
            Some(number) if number > segment.number => {
                unlinked.push(segment);
                continue;
            }
            _ => {
                return Err(damaged(&segment, FIRST_BATCH_SECTOR, "no later segment refers to this segment"));
            }
        }

        predecessor = checkpoint.previous.map(|(number, _)| number);
        log.push(LogSegment { segment: Arc::new(segment), checkpoint });
    }

    log.reverse();
    unlinked.reverse();
    Ok((log, unlinked))
}

/// The segments that are not part of the log, by what recovery does with them.
#[derive(Default)]
struct UnlinkedSegments {
    /// An unused segment to keep for the next writes.
    prepared: Option<Segment>,
    /// The remains of a first batch that was torn.
    torn: Option<Torn>,
    /// Files to delete.
    strays: Vec<PathBuf>,
}

/// State of the log as read so far.
struct Replay {
    extent: Extent,
    map: Map,
    metadata: LogMetadata,
    next_batch: u64,
    last_crc: u32,
    batches: u64,
    /// Entries up to this index were in segments that no longer exist.
    missing: Option<u64>,
    active: Option<Active>,
    /// Segment, first sector and sector count of the newest complete batch.
    last_batch: Option<(Arc<Segment>, u32, u32)>,
    stream: Vec<u8>,
}

impl Default for Replay {
    fn default() -> Replay {
        Replay {
            extent: Extent::default(),
            map: Map::default(),
            metadata: LogMetadata::default(),
            next_batch: 1,
            last_crc: 0,
            batches: 0,
            missing: None,
            active: None,
            last_batch: None,
            stream: Vec::new(),
        }
    }
}

impl Replay {
    /// Replays linked segments, oldest first.
    fn apply_segments(&mut self, log: &[LogSegment]) -> Result<(), OpenError> {
        for (index, found) in log.iter().enumerate() {
            // The next segment's checkpoint records where this one ends.
            let limit = log.get(index + 1).and_then(|next| next.checkpoint.previous).map(|(_, end)| end);
            self.apply_segment(found, limit)?;
        }
        Ok(())
    }

    /// Replays a segment's batches up to the sector `limit`. The newest segment has no limit, and
    /// is replayed up to its first incomplete batch. Leaves this segment as the active one.
    fn apply_segment(&mut self, found: &LogSegment, limit: Option<u32>) -> Result<(), OpenError> {
        let segment = &found.segment;
        let mut sectors = Sectors::new(segment)?;
        let mut sector_index = FIRST_BATCH_SECTOR;
        self.map.push_segment(segment.clone());

        while limit.is_none_or(|limit| sector_index < limit) {
            // The buffer is reused. It is moved out because `apply_batch` borrows all of `self`.
            let mut stream = std::mem::take(&mut self.stream);
            let read = read_batch(segment, &mut sectors, sector_index, &mut stream)?;
            let BatchRead::Complete { batch, prev, crc, count } = read else {
                break;
            };

            // Earlier segments were purged, so resume from this one's checkpoint.
            if self.batches == 0 && found.checkpoint.previous.is_some() {
                self.resume_from(found.checkpoint.metadata, batch, prev);
            }

            if (batch, prev) != (self.next_batch, self.last_crc) {
                return Err(damaged(segment, sector_index, "the batch is out of sequence"));
            }
            if let Err(reason) = self.apply_batch(&stream, sector_index) {
                return Err(damaged(segment, sector_index, reason));
            }

            self.next_batch = batch.wrapping_add(1);
            self.last_crc = crc;
            self.batches += 1;
            self.last_batch = Some((segment.clone(), sector_index, count));
            self.stream = stream;
            sector_index += count;
        }

        if limit.is_some_and(|limit| sector_index != limit) {
            return Err(damaged(segment, sector_index, "an acknowledged batch is incomplete"));
        }
        self.active = Some(Active::new(segment.clone(), sector_index, sectors.end()));
        Ok(())
    }

    /// Starts the replay in the middle of the log, from a checkpoint's `metadata`. `batch` is the
    /// number of the batch that holds the checkpoint, and `previous_crc` the CRC that precedes it.
    fn resume_from(&mut self, metadata: LogMetadata, batch: u64, previous_crc: u32) {
        self.next_batch = batch;
        self.last_crc = previous_crc;
        self.metadata = metadata;
        self.extent = Extent::resume(metadata.last, metadata.purged);
        self.missing = metadata.last.map(|id| id.index);
    }

    /// Replays all records of the batch that starts at `sector_index`.
    fn apply_batch(&mut self, stream: &[u8], sector_index: u32) -> Result<(), &'static str> {
        let mut offset = 0;
        while let Some((record, end)) = decode(stream, offset)? {
            let is_first_in_batch = offset == 0;
            self.apply_record(record, sector_index, is_first_in_batch)?;
            offset = end;
        }
        Ok(())
    }

    /// Applies one record, after checking that it is consistent with the log before it.
    fn apply_record(
        &mut self,
        record: Record,
        sector_index: u32,
        is_first_in_batch: bool,
    ) -> Result<(), &'static str> {
        let batch_position = sector::position_of(sector_index) as u32;
        match record {
            Record::Entry { id, offset, length } => {
                let is_appended = self.extent.append(id);
                if !is_appended {
                    return Err("an entry is out of sequence");
                }
                self.map.apply(
                    Change::Appended { index: id.index, position: offset as u32, length },
                    batch_position,
                );
            }
            Record::Vote(vote) => self.metadata.vote = Some(vote),
            Record::Truncate(last) => {
                self.check_truncation(last)?;
                self.extent.truncate(last);
                // Truncated entries no longer count as missing.
                self.missing = self.missing.min(last.map(|id| id.index));
                self.map.apply(Change::Truncated(last), batch_position);
            }
            Record::Purge(upto) => {
                let is_purged = self.extent.purge(upto);
                if !is_purged {
                    return Err("a purge is out of sequence");
                }
                self.map.apply(Change::Purged(upto), batch_position);
            }
            Record::Committed(committed) => self.metadata.committed = committed,
            Record::Checkpoint(checkpoint) => {
                let starts_segment = is_first_in_batch && sector_index == FIRST_BATCH_SECTOR;
                if !starts_segment || checkpoint.metadata != self.metadata {
                    return Err("a checkpoint does not match the preceding log");
                }
            }
        }

        self.metadata.last = self.extent.last();
        self.metadata.purged = self.extent.purged();
        Ok(())
    }

    /// Checks that a truncation after `last` removes at least one entry, and that `last` agrees
    /// with the log's entry at that index. `None` truncates the whole log.
    fn check_truncation(&self, last: Option<LogId>) -> Result<(), &'static str> {
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let removes_nothing = index(last) >= index(self.extent.last());

        // The id is unknown if the entry was in a segment that no longer exists.
        let known = last.and_then(|last| self.extent.id(last.index));
        let conflicts = known.is_some() && known != last;

        if removes_nothing || conflicts {
            return Err("a truncation does not match the preceding entries");
        }
        Ok(())
    }

    /// Chooses the first of the unlinked `segments` that is unused and newer than the `active` one
    /// for the next writes, and lists all others for deletion.
    fn classify_unlinked(
        &self,
        segments: Vec<Segment>,
        active: Option<&Active>,
    ) -> Result<UnlinkedSegments, OpenError> {
        let mut unlinked = UnlinkedSegments::default();
        for segment in segments {
            let is_newer = active.is_none_or(|active| segment.number > active.segment.number);
            if !is_newer {
                unlinked.strays.push(segment.path);
                continue;
            }

            // Check the segment itself before relying on it, because a truncated one has no checkpoint.
            let torn = self.find_torn(&segment, FIRST_BATCH_SECTOR)?;
            let written = segment.preparation.active;
            if written > active.map_or(0, |active| active.segment.number) {
                return Err(missing_segment(&segment, written, ""));
            }

            if torn.is_none() && unlinked.prepared.is_none() {
                unlinked.prepared = Some(segment);
            } else {
                unlinked.torn = unlinked.torn.or(torn);
                unlinked.strays.push(segment.path);
            }
        }
        Ok(unlinked)
    }

    /// Checks that all entries before the oldest segment were purged. Otherwise that segment's
    /// predecessor is missing, or the log's end with the record of the purge. Call this after the
    /// checks of the end, which can name the damaged file with certainty.
    fn check_missing(&self, log: &[LogSegment]) -> Result<(), OpenError> {
        let (Some(oldest), Some(newest), Some(missing)) = (log.first(), log.last(), self.missing) else {
            return Ok(());
        };
        if self.extent.purged().is_some_and(|purged| purged.index >= missing) {
            return Ok(());
        }

        let (number, _) = oldest.checkpoint.previous.unwrap_or_default();
        let alternative = format!(", or {} has lost its end", newest.segment.path.display());
        Err(missing_segment(&oldest.segment, number, &alternative))
    }

    /// Scans the sectors from `end` onwards for the remains of a torn batch. Fails on a corrupt
    /// sector, on a sector of a later batch, or if the file was truncated.
    fn find_torn(&self, segment: &Segment, end: u32) -> Result<Option<Torn>, OpenError> {
        let mut sectors = Sectors::new(segment)?;
        if sectors.size < segment.preparation.bytes {
            return Err(damaged(segment, sectors.end(), "the file was truncated"));
        }

        let mut count = 0;
        for sector_index in end..sectors.end() {
            let sector = sectors.read_sector(sector_index)?;
            if !sector::is_written(sector, segment.generation) {
                continue;
            }
            let Some(head) = sector::verify(sector, segment.number, sector_index) else {
                return Err(damaged(segment, sector_index, "sector checksum mismatch"));
            };

            // A later batch proves that the incomplete one had been acknowledged.
            if head.batch > self.next_batch {
                let reason = format!(
                    "batch {} is present, but the earlier batch {} is incomplete",
                    head.batch, self.next_batch
                );
                return Err(damaged(segment, sector_index, &reason));
            }
            count += 1;
        }

        let offset = u64::from(end) * SECTOR as u64;
        let torn = Torn { file: segment.path.clone(), offset, bytes: count * SECTOR as u64 };
        Ok((count > 0).then_some(torn))
    }

    /// Writes the last batch again and syncs it. If its sync failed in an earlier process, it may
    /// exist only in the page cache.
    fn rewrite_last_batch(&self) -> Result<(), OpenError> {
        let Some((segment, sector_index, count)) = &self.last_batch else { return Ok(()) };
        let offset = u64::from(*sector_index) * SECTOR as u64;
        let mut bytes = vec![0; *count as usize * SECTOR];

        let result = segment.file.read_full_at(&mut bytes, offset).and_then(|read| {
            segment.file.write_all_at(&bytes[..read], offset)?;
            segment.file.sync_data()
        });
        result.map_err(|source| OpenError::Io { attempt: "sync", path: segment.path.clone(), source })
    }
}

enum BatchRead {
    Complete { batch: u64, prev: u32, crc: u32, count: u32 },
    Incomplete,
}

/// Reads the batch that starts at sector `start` into `stream`. An unwritten sector makes the batch
/// incomplete; a corrupt or out-of-sequence sector is an error.
fn read_batch(
    segment: &Segment,
    sectors: &mut Sectors<'_>,
    start: u32,
    stream: &mut Vec<u8>,
) -> Result<BatchRead, OpenError> {
    stream.clear();
    let mut first: Option<sector::Head> = None;
    let mut previous: Option<sector::Head> = None;

    for index in start.. {
        let sector = sectors.read_sector(index)?;
        if !sector::is_written(sector, segment.generation) {
            return Ok(BatchRead::Incomplete);
        }
        let Some(head) = sector::verify(sector, segment.number, index) else {
            return Err(damaged(segment, index, "sector checksum mismatch"));
        };

        // Each sector repeats its predecessor's CRC and batch number, and counts down to zero.
        let is_chained = previous.is_none_or(|previous| {
            (head.prev, head.batch, head.left) == (previous.crc, previous.batch, previous.left - 1)
        });
        if !is_chained {
            return Err(damaged(segment, index, "a sector is out of sequence"));
        }

        stream.extend_from_slice(sector::data(sector));
        let first = *first.get_or_insert(head);
        if head.left == 0 {
            let count = index - start + 1;
            return Ok(BatchRead::Complete { batch: first.batch, prev: first.prev, crc: head.crc, count });
        }
        previous = Some(head);
    }
    Ok(BatchRead::Incomplete)
}

/// Returns the error for the segment `number`, to which `witness` refers.
fn missing_segment(witness: &Segment, number: u64, alternative: &str) -> OpenError {
    let file = segment::path(witness.path.parent().unwrap_or(Path::new("")), number);
    OpenError::Damaged { file, offset: 0, reason: format!("it is missing or empty{alternative}") }
}

fn damaged(segment: &Segment, sector_index: u32, reason: &str) -> OpenError {
    OpenError::Damaged {
        file: segment.path.clone(),
        offset: u64::from(sector_index) * SECTOR as u64,
        reason: reason.to_owned(),
    }
}
