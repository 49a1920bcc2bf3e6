//! Writes the log. It takes the whole queue, writes it as one batch, syncs once, and reports to all
//! waiting callers in order.
//!
//! A batch is written only after the previous one's sync has returned, so at most one batch can be
//! torn. After any error this process writes nothing more, and recovery decides what the failed
//! write left on disk.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::appender::Appender;
use super::map::Change;
use super::record::{Batch, Checkpoint, LogMetadata};
use super::sector::{self, SECTOR};
use super::segment::Segment;
use super::segment_pool::{BASE_SEGMENT_BYTES, SegmentPool};
use super::state::{Done, Shared, Stopped, Work, WriteBatch};
use super::{LogId, Observer, WalEvent, WalOptions};

/// Number of sectors by which a segment may grow while the next one is being prepared.
const GROWTH_SECTORS_MAX: u32 = (BASE_SEGMENT_BYTES / SECTOR as u64) as u32;
/// Number of segments after which the size of new ones doubles.
const SEGMENTS_PER_DOUBLING: usize = 8;
/// Bound on these doublings, which keeps the shift from overflowing.
const DOUBLINGS_MAX: usize = 8;
/// Mean size of recent batches from which they extend their file instead of overwriting zeros.
/// Writing that many zeros takes longer than the slower sync of a growing file.
const BULK_BATCH_BYTES: u64 = 256 << 10;
/// Number of batches over which that mean moves.
const MEAN_BATCHES: u64 = 16;

pub(super) struct Writer {
    pool: SegmentPool,
    active: Option<Active>,
    /// Number of segments whose entries are needed.
    segments: usize,
    /// Number of the next batch, and crc of the last written sector.
    next_batch: u64,
    last_crc: u32,
    /// State including the batch being built, and state without it.
    metadata: LogMetadata,
    durable_metadata: LogMetadata,
    batch: Batch,
    /// Changes made by the batch, with positions relative to its first record sector.
    changes: Vec<Change>,
    entries: u64,
    /// Moving average of the sizes of written batches.
    mean_batch_bytes: u64,
    callbacks: Vec<Done>,
    spare_queue: Vec<Work>,
    failed: Option<Stopped>,
    first_segment_bytes: u64,
    segment_bytes: u64,
    batch_bytes_max: usize,
    observer: Observer,
}

/// The segment being written. After a torn batch it accepts no further ones, as the remains would
/// mix with them.
pub(super) struct Active {
    pub segment: Arc<Segment>,
    /// First sector after the log's end.
    pub end: u32,
    pub sectors: u32,
    pub torn: bool,
    appender: Appender,
}

/// End of the log as found by recovery.
pub(super) struct Start {
    pub active: Option<Active>,
    pub next_batch: u64,
    pub last_crc: u32,
    pub metadata: LogMetadata,
}

struct Written {
    /// The segment that was started for this batch, if any.
    new_segment: Option<Arc<Segment>>,
    position: u32,
    bytes: u64,
    write: Duration,
    sync: Duration,
}

impl Writer {
    pub fn new(start: Start, pool: SegmentPool, options: &WalOptions) -> Writer {
        Writer {
            pool,
            active: start.active,
            segments: 0,
            next_batch: start.next_batch,
            last_crc: start.last_crc,
            metadata: start.metadata,
            durable_metadata: start.metadata,
            batch: Batch::new(),
            changes: Vec::new(),
            entries: 0,
            mean_batch_bytes: 0,
            callbacks: Vec::new(),
            spare_queue: Vec::new(),
            failed: None,
            first_segment_bytes: options.first_segment_bytes,
            segment_bytes: options.segment_bytes,
            batch_bytes_max: options.batch_bytes_max,
            observer: options.observer.clone(),
        }
    }

    /// Writes until the log is closed.
    pub fn run(mut self, shared: &Shared) {
        while let Some(batch) = shared.wait(&mut self.spare_queue) {
            self.write(batch, shared);
        }
    }

    /// Writes queued changes until the queue is empty, without waiting for more.
    pub fn run_once(&mut self, shared: &Shared) {
        while let Some(batch) = shared.take(&mut self.spare_queue) {
            self.write(batch, shared);
        }
    }

    /// Releases the empty segments that recovery found. If there is no writable active segment,
    /// also waits until a new segment is ready for the first write.
    pub fn prepare(&mut self, empty: Vec<Arc<Segment>>) -> io::Result<()> {
        self.pool.retire(empty);
        match &self.active {
            Some(active) if !active.torn => Ok(()),
            _ => self.pool.ensure(self.first_segment_bytes),
        }
    }

    /// Encodes and commits everything that was taken from the queue.
    fn write(&mut self, batch: WriteBatch, shared: &Shared) {
        debug_assert!(self.callbacks.is_empty() && (self.batch.is_empty() || self.failed.is_some()));
        let WriteBatch { mut work, committed } = batch;
        for item in work.drain(..) {
            self.encode(item, shared);
        }
        if let Some(committed) = committed
            && self.failed.is_none()
        {
            self.metadata.committed = committed;
            self.batch.push_committed(committed);
        }

        // The error can be ignored: `commit` has passed it to all waiting callers.
        let _ = self.commit(shared);
        self.spare_queue = work;
    }

    /// Adds a change to the batch, or rejects it if the log has failed. A large append may commit
    /// the batch on the way.
    fn encode(&mut self, work: Work, shared: &Shared) {
        if let Some(failed) = &self.failed {
            if let Work::Append { done, .. } | Work::Vote { done, .. } = work {
                done(Err(failed.error()));
            }
            return;
        }

        match work {
            Work::Append { entries, done } => match self.encode_entries(&entries, shared) {
                Ok(()) => self.callbacks.push(done),
                Err(error) => done(Err(error)),
            },
            Work::Vote { vote, done } => {
                self.batch.push_vote(vote);
                self.metadata.vote = Some(vote);
                self.callbacks.push(done);
            }
            Work::Truncate(last) => {
                self.batch.push_truncation(last);
                self.metadata.last = last;
                self.changes.push(Change::Truncated(last));
            }
            Work::Purge { upto, evicted } => {
                // Freed here, so that the caller of `purge` does not pay for it.
                drop(evicted);
                self.batch.push_purge(upto);
                self.metadata.purged = Some(upto);
                if self.metadata.last.is_none_or(|last| last.index <= upto.index) {
                    self.metadata.last = Some(upto);
                }
                self.changes.push(Change::Purged(upto));
            }
        }
    }

    /// Adds entries to the batch, and commits it whenever it reaches `batch_bytes_max`.
    fn encode_entries(&mut self, entries: &[(LogId, Bytes)], shared: &Shared) -> io::Result<()> {
        for (id, payload) in entries {
            if self.batch.len() >= self.batch_bytes_max {
                self.commit(shared)?;
            }

            assert!(self.metadata.last.is_none_or(|last| last.index + 1 == id.index), "the log has no gap");
            let position = self.batch.push_entry(*id, payload);
            self.changes.push(Change::Appended { index: id.index, position, length: payload.len() });
            self.metadata.last = Some(*id);
            self.entries += 1;
        }
        Ok(())
    }

    /// Writes and syncs the batch, then runs its callbacks. An I/O error stops the log permanently.
    /// Also requests the next segment.
    fn commit(&mut self, shared: &Shared) -> io::Result<()> {
        if let Some(failed) = &self.failed {
            return Err(failed.error());
        }

        if !self.batch.is_empty() {
            match self.write_batch() {
                Ok(written) => self.publish(written, shared),
                Err(error) => return Err(self.fail(error, shared)),
            }
        }
        for done in self.callbacks.drain(..) {
            done(Ok(()));
        }

        // Prepare the next segment ahead of time.
        if let Some(active) = &self.active {
            self.pool.active = active.segment.number;
            self.pool.request(self.next_segment_bytes());
        }
        Ok(())
    }

    /// Seals, writes and syncs the batch, in a new segment if it does not fit into the active one.
    fn write_batch(&mut self) -> io::Result<Written> {
        assert!(self.failed.is_none(), "nothing is written after an error");
        let started = Instant::now();
        let sectors = self.batch.sectors();
        let stays_in_segment = match &self.active {
            Some(active) if active.has_capacity(sectors) => true,
            Some(active) if self.is_bulk() && active.fits_within(sectors, self.segment_bytes) => true,
            // Extend the active file instead of waiting for the next segment.
            Some(active) if active.can_grow(sectors) => self.pool.poll_preparing(),
            _ => false,
        };
        let new_segment = if stays_in_segment { None } else { Some(self.begin_segment()?) };

        let active = self.active.as_mut().expect("there is an active segment");
        assert!(!active.torn, "a torn batch is never overwritten");
        let Segment { number, generation, .. } = &*active.segment;
        let bytes = self.batch.finish();
        let last_crc = sector::seal(bytes, *number, *generation, active.end, self.next_batch, self.last_crc);
        active.appender.write(bytes, u64::from(active.end) * SECTOR as u64)?;
        let written_at = Instant::now();
        active.appender.sync()?;
        if active.segment.file.is_deleted() {
            let text = format!("{} was deleted while in use", active.segment.path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }

        // In a new segment, the records follow the checkpoint's sector.
        let checkpoint_sectors = u32::from(new_segment.is_some());
        let position = sector::position_of(active.end + checkpoint_sectors) as u32;

        // The batch is durable, so the next one continues from it.
        active.end += (bytes.len() / SECTOR) as u32;
        self.last_crc = last_crc;
        self.next_batch = self.next_batch.wrapping_add(1);
        self.durable_metadata = self.metadata;
        self.mean_batch_bytes =
            (self.mean_batch_bytes * (MEAN_BATCHES - 1) + bytes.len() as u64) / MEAN_BATCHES;

        Ok(Written {
            new_segment,
            position,
            bytes: bytes.len() as u64,
            write: written_at - started,
            sync: written_at.elapsed(),
        })
    }

    /// Switches to a new segment, and adds the segment's opening checkpoint to the current batch.
    fn begin_segment(&mut self) -> io::Result<Arc<Segment>> {
        let bytes = if self.active.is_some() { self.next_segment_bytes() } else { self.first_segment_bytes };
        let segment = Arc::new(self.pool.take(bytes)?);
        let sectors = segment.sector_count()?;

        let previous = self.active.as_ref().map(|active| (active.segment.number, active.end));
        assert!(previous.is_none_or(|(number, _)| number < segment.number), "segments are used in order");
        self.batch.set_checkpoint(&Checkpoint { metadata: self.durable_metadata, previous });
        // Sector 0 is the segment's header.
        self.active = Some(Active::new(segment.clone(), 1, sectors));
        Ok(segment)
    }

    fn is_bulk(&self) -> bool {
        self.mean_batch_bytes >= BULK_BATCH_BYTES
    }

    /// Returns the size of the next segment, which grows with the log to limit the number of files.
    /// Large batches get a small one, which they extend.
    fn next_segment_bytes(&self) -> u64 {
        if self.is_bulk() {
            return self.first_segment_bytes;
        }

        let doublings = (self.segments / SEGMENTS_PER_DOUBLING).min(DOUBLINGS_MAX);
        (BASE_SEGMENT_BYTES << doublings).min(self.segment_bytes)
    }

    /// Adds a durable batch to the map, and retires the segments that are no longer needed.
    fn publish(&mut self, written: Written, shared: &Shared) {
        let Written { new_segment, position, bytes, write, sync } = written;
        let entries = std::mem::take(&mut self.entries);
        if let Some(segment) = &new_segment {
            self.observer.notify(WalEvent::SegmentStarted { number: segment.number });
        }

        let released = {
            let mut state = shared.state();
            if let Some(segment) = new_segment {
                state.map.push_segment(segment);
            }
            state.apply_durable(self.changes.drain(..), position);
            let released = state.map.release();
            self.segments = state.map.segments();
            released
        };

        self.batch.clear();
        self.pool.retire(released);
        self.observer.notify(WalEvent::Synced { entries, bytes, write, sync });
    }

    /// Stops the log permanently, and fails all waiting callers with the returned error.
    fn fail(&mut self, error: io::Error, shared: &Shared) -> io::Error {
        let remedy = match error.kind() {
            io::ErrorKind::NotFound => "replace this member (tenure member replace), or restore a backup",
            _ => "restart this member to recover it from disk",
        };
        let text = format!("the log has failed: {error}; {remedy}");
        self.observer.notify(WalEvent::Broken(&text));

        let stopped = Stopped { kind: error.kind(), text };
        shared.stop(stopped.clone());
        for done in self.callbacks.drain(..) {
            done(Err(stopped.error()));
        }

        let error = stopped.error();
        self.failed = Some(stopped);
        error
    }
}

impl Active {
    pub fn new(segment: Arc<Segment>, end: u32, sectors: u32) -> Active {
        let appender = Appender::new(segment.file.clone(), u64::from(sectors) * SECTOR as u64);
        Active { segment, end, sectors, torn: false, appender }
    }

    fn has_capacity(&self, sectors: u32) -> bool {
        !self.torn && self.end.saturating_add(sectors) <= self.sectors
    }

    /// Returns whether the segment is not torn, and has at most `bytes_max` after `sectors` more sectors.
    fn fits_within(&self, sectors: u32, bytes_max: u64) -> bool {
        !self.torn && u64::from(self.end.saturating_add(sectors)) * SECTOR as u64 <= bytes_max
    }

    /// Returns whether `sectors` more sectors fit if the file is extended. Extending is slower than
    /// writing to preallocated space, but faster than waiting for the next segment.
    fn can_grow(&self, sectors: u32) -> bool {
        !self.torn && self.end.saturating_add(sectors) <= self.sectors + GROWTH_SECTORS_MAX
    }
}
