//! The log's content as callers see it, the queue to the writer, and the lock that protects both.
//!
//! Callers see queued changes at once; the disk follows. The content is therefore ahead of the map
//! of positions on disk by exactly the queue. An entry leaves the in-memory tail only when the map
//! contains it and no queued truncation could remove it from the map again.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::extent::Extent;
use super::map::{Change, Map, Span};
use super::tail::Tail;
use super::{LogId, LogState, PAYLOAD_BYTES_MAX, Vote};

pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A change to be written, in the order of the requests.
pub(super) enum Work {
    Append {
        entries: Vec<(LogId, Bytes)>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// Removes all entries after this one.
    Truncate(Option<LogId>),
    Purge {
        upto: LogId,
        /// The purged part of the tail. The writer frees it, which may take milliseconds.
        evicted: Vec<(LogId, Bytes)>,
    },
}

pub(super) struct Shared {
    state: Mutex<State>,
    /// Wakes the writer thread.
    wake: Condvar,
}

pub(super) struct State {
    extent: Extent,
    tail: Tail,
    tail_bytes_max: u64,
    pub map: Map,
    pub vote: Option<Vote>,
    /// A vote that was marked as committed, and precedes the next batch.
    unsaved_vote: Option<Vote>,
    pub committed: Option<LogId>,
    committed_unsaved: bool,
    queue: Vec<Work>,
    /// The writer has taken work from the queue and not finished it.
    writing: bool,
    /// Number of batches that have become durable since the log was opened.
    batches: u64,
    /// Number of truncations that the map does not know of yet.
    pending_truncations: usize,
    /// Reason why nothing more is written: the first failure, or closing the log.
    stopped: Option<Stopped>,
    closing: bool,
    writer_asleep: bool,
    /// [`Shared::append`] has returned true to a caller, which will wake the writer.
    wake_promised: bool,
}

#[derive(Clone)]
pub(super) struct Stopped {
    pub kind: io::ErrorKind,
    pub text: String,
}

impl Stopped {
    pub fn error(&self) -> io::Error {
        io::Error::new(self.kind, self.text.clone())
    }
}

/// Everything that the writer takes from the queue at once.
#[derive(Default)]
pub(super) struct WriteBatch {
    pub work: Vec<Work>,
    pub committed: Option<Option<LogId>>,
}

impl State {
    pub fn new(
        extent: Extent,
        map: Map,
        vote: Option<Vote>,
        committed: Option<LogId>,
        tail_bytes_max: u64,
    ) -> State {
        State {
            extent,
            tail: Tail::default(),
            tail_bytes_max,
            map,
            vote,
            unsaved_vote: None,
            committed,
            committed_unsaved: false,
            queue: Vec::new(),
            writing: false,
            batches: 0,
            pending_truncations: 0,
            stopped: None,
            closing: false,
            writer_asleep: false,
            wake_promised: false,
        }
    }

    pub fn log_state(&self) -> LogState {
        LogState { last_purged: self.extent.purged(), last: self.extent.last() }
    }

    pub fn id(&self, index: u64) -> Option<LogId> {
        self.extent.id(index)
    }

    pub fn stopped(&self) -> Option<&Stopped> {
        self.stopped.as_ref()
    }

    /// Returns the number of durable batches if a write is queued or in progress.
    pub fn pending_write(&self) -> Option<u64> {
        (self.writing || self.has_work()).then_some(self.batches)
    }

    /// Returns whether there is something to write. A committed index or vote alone is written only
    /// when the log is being closed.
    fn has_work(&self) -> bool {
        !self.queue.is_empty() || (self.closing && (self.committed_unsaved || self.unsaved_vote.is_some()))
    }

    /// Appends all entries, or none if one is too large or their indexes do not continue the log.
    fn append(&mut self, entries: &[(LogId, Bytes)]) -> io::Result<()> {
        if let Some((id, _)) = entries.iter().find(|(_, payload)| payload.len() > PAYLOAD_BYTES_MAX) {
            return Err(append_error(format!(
                "entry {} exceeds the maximum of {PAYLOAD_BYTES_MAX} bytes",
                id.index
            )));
        }

        let Some((first, _)) = entries.first() else { return Ok(()) };
        let is_consecutive = entries
            .is_sorted_by(|(previous, _), (next, _)| previous.index.checked_add(1) == Some(next.index));
        let would_overflow = entries.last().is_some_and(|(id, _)| id.index == u64::MAX);
        if !is_consecutive || would_overflow || !self.extent.is_next(first.index) {
            let end = self.extent.end();
            return Err(append_error(format!(
                "entries starting at {} are not consecutive; expected index {end}",
                first.index
            )));
        }

        for (id, payload) in entries {
            self.extent.append(*id);
            self.tail.push(*id, payload.clone());
        }
        Ok(())
    }

    /// Locates the entries in `range`. Returns the spans on disk and the cached entries after them.
    pub fn find(&self, range: Range<u64>, bytes_max: u64) -> (Vec<Span>, Vec<(LogId, Bytes)>) {
        let range = range.start.max(self.extent.first())..range.end.min(self.extent.end());
        let mut recent = Vec::new();
        if range.start >= range.end {
            return (Vec::new(), recent);
        }

        let tail_first = self.tail.first().unwrap_or(self.extent.end());
        let spans = self.map.spans(range.start..range.end.min(tail_first), bytes_max);
        let reached = spans.last().map_or(range.start, Span::end);
        // If `bytes_max` cut the part on disk short, adding the tail would leave a gap.
        if reached >= tail_first {
            self.tail.read(reached..range.end, bytes_max, &mut recent);
        }
        (spans, recent)
    }

    /// Updates the position map after a batch was synced at position `base`, and evicts durable
    /// entries from the in-memory tail if it is over its limit.
    pub fn apply_durable(&mut self, changes: impl Iterator<Item = Change>, base: u32) {
        debug_assert!(self.writing);
        self.batches += 1;
        for change in changes {
            if matches!(change, Change::Truncated(_)) {
                self.pending_truncations -= 1;
            }
            self.map.apply(change, base);
        }

        // While a truncation is queued, the map may still point at entries that were replaced.
        if self.pending_truncations == 0 {
            self.tail.evict(self.tail_bytes_max, self.map.end());
        }
    }
}

impl Shared {
    pub fn new(state: State) -> Shared {
        Shared { state: Mutex::new(state), wake: Condvar::new() }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues entries without waking the writer thread. Returns true if the caller must call
    /// [`Shared::wake`], because the writer is asleep and no other caller is about to wake it. If
    /// the log has stopped or the entries are invalid, calls `done` with the error at once and
    /// returns false.
    pub fn append(&self, entries: Vec<(LogId, Bytes)>, done: Done) -> bool {
        let mut state = self.state.lock();
        let result = match &state.stopped {
            Some(stopped) => Err(stopped.error()),
            None => state.append(&entries),
        };
        if let Err(error) = result {
            // The callback may call into the log, so unlock first.
            drop(state);
            done(Err(error));
            return false;
        }

        state.queue.push(Work::Append { entries, done });
        let must_wake = state.writer_asleep && !state.wake_promised;
        state.wake_promised |= must_wake;
        must_wake
    }

    /// Wakes the writer thread if it is asleep.
    pub fn wake(&self) {
        self.wake_writer(self.state.lock());
    }

    pub fn save_vote(&self, vote: Vote, done: Done) {
        let mut state = self.state.lock();
        if let Some(stopped) = &state.stopped {
            let error = stopped.error();
            // The callback may call into the log, so unlock first.
            drop(state);
            return done(Err(error));
        }

        state.vote = Some(vote);
        self.enqueue(state, Work::Vote { vote, done });
    }

    /// Marks the vote as committed without waking the writer. It is saved with the next batch.
    pub fn commit_vote(&self) {
        let mut state = self.state.lock();
        state.vote = state.vote.map(|vote| Vote { committed: true, ..vote });
        state.unsaved_vote = state.vote;
    }

    pub fn truncate_after(&self, index: Option<u64>) {
        let mut state = self.state.lock();
        if let Some(last) = state.extent.last_after_truncation(index) {
            state.extent.truncate(last);
            state.tail.truncate(last);
            state.pending_truncations += 1;
            self.enqueue(state, Work::Truncate(last));
        }
    }

    pub fn purge(&self, upto: LogId) {
        let mut state = self.state.lock();
        if state.extent.purge(upto) {
            let evicted = state.tail.purge(upto.index);
            self.enqueue(state, Work::Purge { upto, evicted });
        }
    }

    /// Records the committed id without waking the writer. It is saved with the next batch.
    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut state = self.state.lock();
        if state.committed != committed {
            state.committed = committed;
            state.committed_unsaved = true;
        }
    }

    /// Refuses all later writes.
    pub fn stop(&self, stopped: Stopped) {
        let mut state = self.state.lock();
        state.stopped = Some(stopped);
        state.unsaved_vote = None;
        state.committed_unsaved = false;
    }

    /// Rejects further writes, and signals the writer thread to exit after draining the queue.
    pub fn close(&self) {
        let mut state = self.state.lock();
        let text = "the log is closed".to_owned();
        state.stopped.get_or_insert(Stopped { kind: io::ErrorKind::BrokenPipe, text });
        state.closing = true;
        self.wake.notify_one();
    }

    pub fn has_work(&self) -> bool {
        self.state.lock().has_work()
    }

    /// Takes the whole queue without waiting, or `None` if it is empty. Reuses the memory of
    /// `spare`.
    pub fn take(&self, spare: &mut Vec<Work>) -> Option<WriteBatch> {
        take(&mut self.state.lock(), spare)
    }

    /// Blocks until there is work, and takes the whole queue. Returns `None` once the log is closed
    /// and drained. Reuses the memory of `spare`.
    pub fn wait(&self, spare: &mut Vec<Work>) -> Option<WriteBatch> {
        let mut state = self.state.lock();
        loop {
            if let Some(batch) = take(&mut state, spare) {
                return Some(batch);
            }
            if state.closing {
                return None;
            }

            state.writer_asleep = true;
            self.wake.wait(&mut state);
            state.writer_asleep = false;
        }
    }

    /// Queues `work` and wakes the writer thread. Discards the work if the log has stopped.
    fn enqueue(&self, mut state: MutexGuard<'_, State>, work: Work) {
        // Only truncations and purges get here after a stop, and they have no callback to fail.
        if state.stopped.is_some() {
            return;
        }
        state.queue.push(work);
        self.wake_writer(state);
    }

    /// Releases the lock, then wakes the writer thread if it is asleep. Notifying under the lock
    /// could hand the lock to the writer before it is scheduled, blocking all other threads.
    fn wake_writer(&self, mut state: MutexGuard<'_, State>) {
        state.wake_promised = false;
        let asleep = std::mem::take(&mut state.writer_asleep);
        drop(state);
        if asleep {
            self.wake.notify_one();
        }
    }
}

/// Swaps the queue with the empty `spare`, and records whether the writer is now busy. Also takes
/// an unsaved vote and committed id. Returns `None` if there is no work.
fn take(state: &mut State, spare: &mut Vec<Work>) -> Option<WriteBatch> {
    state.writing = state.has_work();
    if !state.writing {
        return None;
    }

    debug_assert!(spare.is_empty());
    let mut work = std::mem::replace(&mut state.queue, std::mem::take(spare));
    if let Some(vote) = state.unsaved_vote.take() {
        work.insert(0, Work::Vote { vote, done: Box::new(drop) });
    }

    let committed = state.committed_unsaved.then_some(state.committed);
    state.committed_unsaved = false;
    Some(WriteBatch { work, committed })
}

fn append_error(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("could not append to the log: {text}"))
}
