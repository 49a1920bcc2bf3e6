//! Prepares segment files before they are needed and recycles purged ones.
//!
//! Overwriting zeros that are already on disk makes an fdatasync 20 to 40 % cheaper than extending
//! a file, but writing zeros must not delay a log write. So a separate thread prepares the next
//! file as soon as a segment is begun. Purged files are reused without clearing them: the mark of
//! the next generation distinguishes old sectors from new ones.
//!
//! A file gets its final name only when its content is durable, and is used only when its name is.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

use super::segment::{self, Preparation, Segment};
use super::{Observer, WalEvent, WalOptions, Workers, sector};
use crate::background;
use crate::disk::Disk;

/// Size of a new segment while the log is short. It holds a second of writes, so that purged files
/// are soon there for reuse and few are ever filled with zeros.
pub(super) const BASE_SEGMENT_BYTES: u64 = 16 << 20;
/// Larger files are not reused, so that the log shrinks again after a burst of writes.
const REUSED_BYTES_MAX: u64 = 2 * BASE_SEGMENT_BYTES;

/// The writer's interface to the prepared files.
pub(super) struct SegmentPool {
    worker: PoolWorker,
    next_number: u64,
    ready: Option<Prepared>,
    requested: bool,
    /// Number of the newest segment that the writer has made durable, or 0.
    pub active: u64,
}

type Prepared = io::Result<Segment>;

enum PoolWorker {
    Caller(SegmentPreparer),
    Thread { jobs: Option<Sender<Job>>, prepared: Receiver<Prepared>, thread: Option<JoinHandle<()>> },
}

enum Job {
    Prepare { number: u64, wanted: Preparation },
    Retire(Vec<Arc<Segment>>),
}

impl SegmentPool {
    /// Starts the pool. `next_number` must never have been used; `ready` is a prepared segment
    /// that recovery found.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: &WalOptions,
        next_number: u64,
        ready: Option<Segment>,
    ) -> io::Result<SegmentPool> {
        let preparer = SegmentPreparer {
            disk,
            dir,
            reused_bytes_min: options.segment_bytes.min(BASE_SEGMENT_BYTES),
            spares_max: options.spares_max,
            spares: Vec::new(),
            observer: options.observer.clone(),
        };

        let worker = match options.workers {
            Workers::Caller | Workers::Manual => PoolWorker::Caller(preparer),
            Workers::Threads => preparer.spawn()?,
        };
        let requested = ready.is_some();
        Ok(SegmentPool { worker, next_number, ready: ready.map(Ok), requested, active: 0 })
    }

    /// Starts preparing the next segment with size `bytes`, unless one is already requested.
    /// Without a worker thread, prepares it before returning.
    pub fn request(&mut self, bytes: u64) {
        if self.requested {
            return;
        }

        self.requested = true;
        debug_assert!(self.ready.is_none());
        let number = self.next_number;
        self.next_number += 1;
        let wanted = Preparation { bytes, active: self.active };

        match &mut self.worker {
            PoolWorker::Caller(preparer) => self.ready = Some(preparer.prepare(number, wanted)),
            PoolWorker::Thread { jobs, .. } => {
                if let Some(jobs) = jobs {
                    // If the thread has exited, `take` reports the error.
                    let _ = jobs.send(Job::Prepare { number, wanted });
                }
            }
        }
    }

    /// Polls for the requested segment without blocking. Returns true if it is not ready yet.
    /// Returns false if none was requested or the thread has exited.
    pub fn poll_preparing(&mut self) -> bool {
        if let PoolWorker::Thread { prepared, .. } = &self.worker
            && self.requested
            && self.ready.is_none()
        {
            match prepared.try_recv() {
                Ok(segment) => self.ready = Some(segment),
                Err(error) => return error == TryRecvError::Empty,
            }
        }
        false
    }

    /// Takes the next segment, blocking until it is ready. If an earlier request failed, retries
    /// once, because disk space may have been freed since.
    pub fn take(&mut self, bytes: u64) -> io::Result<Segment> {
        let was_requested = self.requested;
        self.request(bytes);
        match self.receive() {
            // The cause of an earlier request's failure, such as a full disk, may be gone by now.
            Err(_) if was_requested => {
                self.request(bytes);
                self.receive()
            }
            prepared => prepared,
        }
    }

    /// Waits until the next segment is ready, without taking it.
    pub fn ensure(&mut self, bytes: u64) -> io::Result<()> {
        let segment = self.take(bytes)?;
        self.ready = Some(Ok(segment));
        self.requested = true;
        Ok(())
    }

    /// Recycles or deletes segments that are no longer needed.
    pub fn retire(&mut self, segments: Vec<Arc<Segment>>) {
        if segments.is_empty() {
            return;
        }

        match &mut self.worker {
            PoolWorker::Caller(preparer) => preparer.retire(segments),
            PoolWorker::Thread { jobs, .. } => {
                if let Some(jobs) = jobs {
                    // If the thread has exited, recovery releases the files at the next start.
                    let _ = jobs.send(Job::Retire(segments));
                }
            }
        }
    }

    /// Waits for the result of the outstanding request.
    fn receive(&mut self) -> Prepared {
        debug_assert!(self.requested);
        self.requested = false;
        if let Some(ready) = self.ready.take() {
            return ready;
        }

        match &self.worker {
            PoolWorker::Caller(_) => Err(io::Error::other("no log segment was prepared")),
            PoolWorker::Thread { prepared, .. } => prepared.recv().unwrap_or_else(|_| {
                Err(io::Error::other("the thread that prepares log segments exited unexpectedly"))
            }),
        }
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        if let PoolWorker::Thread { jobs, thread, .. } = &mut self.worker {
            // Closing the channel makes the thread exit.
            *jobs = None;
            if let Some(thread) = thread.take() {
                // A panic of the thread has already been reported.
                let _ = thread.join();
            }
        }
    }
}

/// Creates, recycles and deletes segment files.
struct SegmentPreparer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Smaller files are not worth keeping.
    reused_bytes_min: u64,
    spares_max: usize,
    /// Purged files, each with its current generation.
    spares: Vec<(PathBuf, u8)>,
    observer: Observer,
}

/// Zeros are written and synced in pieces of this size, so that a sync of the log waits for one
/// piece at most.
const ZERO_CHUNK_BYTES: usize = 256 << 10;

impl SegmentPreparer {
    /// Moves the preparer to a background thread, which runs jobs until either channel is closed.
    fn spawn(mut self) -> io::Result<PoolWorker> {
        let (jobs, receiver) = channel();
        let (done, prepared) = channel();
        let work = move || {
            for job in receiver {
                match job {
                    Job::Retire(segments) => self.retire(segments),
                    Job::Prepare { number, wanted } => {
                        let segment = self.prepare(number, wanted);
                        if done.send(segment).is_err() {
                            return;
                        }
                    }
                }
            }
        };

        let thread = background::start("wal-segments", work)?;
        Ok(PoolWorker::Thread { jobs: Some(jobs), prepared, thread: Some(thread) })
    }

    /// Prepares a segment from a spare file, or else from a new file of the wanted size.
    fn prepare(&mut self, number: u64, wanted: Preparation) -> Prepared {
        let (temporary, generation) = match self.spares.pop() {
            Some((path, generation)) => (path, generation + 1),
            None => (self.dir.join(format!("{number:020}.new")), 0),
        };

        let result = self.initialize(&temporary, number, generation, wanted);
        result.map_err(|error| {
            // Best effort: recovery also removes unfinished files.
            let _ = self.disk.remove(&temporary);
            let text = format!("could not prepare log segment {number} in {}: {error}", self.dir.display());
            self.observer.notify(WalEvent::Warning(&text));
            io::Error::new(error.kind(), text)
        })
    }

    /// Zero-fills the file if it is new, writes the segment header, and renames the file durably.
    /// `generation` counts the earlier uses of the file.
    fn initialize(&self, temporary: &Path, number: u64, generation: u8, wanted: Preparation) -> Prepared {
        let Preparation { bytes, active } = wanted;
        let is_new = generation == 0;
        let file = if is_new { self.disk.create(temporary)? } else { self.disk.open(temporary)? };

        if is_new {
            let zeros = vec![0; ZERO_CHUNK_BYTES.min(bytes as usize)];
            let mut filled = 0;
            while filled < bytes {
                let count = (bytes - filled).min(zeros.len() as u64);
                file.write_all_at(&zeros[..count as usize], filled)?;
                file.sync_data()?;
                filled += count;
            }
        }

        let preparation = Preparation { bytes: file.size()?, active };
        file.write_all_at(&Segment::encode_header(number, generation, preparation), 0)?;
        file.sync_data()?;

        let path = segment::path(&self.dir, number);
        self.disk.rename(temporary, &path)?;
        self.disk.sync_dir(&self.dir)?;
        Ok(Segment { number, generation, preparation, path, file })
    }

    /// Recycles or deletes segments, oldest first. Syncs after each one and stops at the first
    /// error, so that a power cut cannot leave a gap in the log.
    fn retire(&mut self, segments: Vec<Arc<Segment>>) {
        for segment in segments {
            let number = segment.number;
            let path = segment.path.clone();
            if let Err(error) = self.retire_one(segment) {
                let text = format!("could not release the purged log file {}: {error}", path.display());
                self.observer.notify(WalEvent::Warning(&text));
                return;
            }
            self.observer.notify(WalEvent::SegmentRemoved { number });
        }
    }

    /// Returns the segment if a spare is needed and its file can serve as one.
    fn take_if_reusable(&self, segment: Arc<Segment>) -> io::Result<Option<Segment>> {
        // Recycle the file only if no reader still holds it. A deleted file stays readable through
        // open handles, whereas a recycled file is overwritten.
        let Ok(segment) = Arc::try_unwrap(segment) else { return Ok(None) };

        let needs_spare = self.spares.len() < self.spares_max;
        let has_generation_left = segment.generation + 1 < sector::GENERATIONS;
        if !needs_spare || !has_generation_left {
            return Ok(None);
        }

        let is_suitable = (self.reused_bytes_min..=REUSED_BYTES_MAX).contains(&segment.file.size()?);
        Ok(is_suitable.then_some(segment))
    }

    /// Keeps the segment's file as a spare if it can be reused, and deletes it otherwise.
    fn retire_one(&mut self, segment: Arc<Segment>) -> io::Result<()> {
        let path = segment.path.clone();
        let Some(segment) = self.take_if_reusable(segment)? else {
            self.disk.remove(&path)?;
            return self.disk.sync_dir(&self.dir);
        };

        let spare = path.with_extension("spare");
        self.disk.rename(&path, &spare)?;
        // Sync the rename before the file is reused. Otherwise a power cut could leave new contents
        // under the old name, which recovery would report as damage.
        self.disk.sync_dir(&self.dir)?;
        self.spares.push((spare, segment.generation));
        Ok(())
    }
}
