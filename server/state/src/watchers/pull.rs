//! Decides what a stream receives next. Watchers take turns. Each turn returns one response, or
//! moves the cursor over changes that do not match.

use std::sync::Arc;

use super::delivery::{Batch, Delivery, Piece};
use super::runs::IndexedChange;
use super::watcher::State;
use super::{StreamId, Turn, WatchId, Watchers, is_compacted};
use crate::change::Change;
use crate::interval::Interval;
use crate::revision::Revision;

/// Next item of a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Pull {
    Events(Delivery),
    /// Events that the watcher needs were compacted. Its client receives a header with revision 0
    /// and no reason, and can watch again from `compact_revision`.
    Canceled {
        watch_id: WatchId,
        compact_revision: Revision,
    },
    /// Everything up to `header_revision` was sent: to one watcher, or to all ([`WatchId::ALL`]).
    Progress {
        watch_id: WatchId,
        header_revision: Revision,
    },
    /// Read the store and call [`Watchers::receive_history`] or [`Watchers::history_compacted`]. The
    /// stream's other watchers can be pulled meanwhile.
    NeedHistory(HistoryRequest),
    /// There is more to examine. Let others run, then pull again.
    Again,
    /// Nothing until the stream is woken.
    Idle,
}

/// Request for all changes in `interval` from revision `from` to `upto`, both included.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryRequest {
    pub stream: StreamId,
    pub watch_id: WatchId,
    pub interval: Interval,
    pub from: Revision,
    pub upto: Revision,
    /// Distinguishes requests: when the result arrives, a watcher with the same id may need
    /// something else.
    number: u64,
}

impl Watchers {
    /// Returns the next item of a stream, or [`Pull::Idle`] if it is closed. Pull until `Idle`
    /// after being woken and after each call for the stream (create, cancel, history, progress),
    /// then wait to be woken.
    pub fn pull(&mut self, id: StreamId) -> Pull {
        let mut budget = self.limits.step_cost;
        let fragment_bytes = self.limits.fragment_bytes;

        loop {
            let Some(stream) = self.stream(id) else { return Pull::Idle };
            if let Some(delivery) = stream.next_response(fragment_bytes) {
                return Pull::Events(delivery);
            }

            let item = match stream.send_queue.pop_front() {
                None => {
                    stream.awake = false;
                    return Pull::Idle;
                }
                Some(Turn::Progress) => self.progress_turn(id),
                Some(Turn::Watcher(slot)) => self.serve_watcher(slot, &mut budget),
            };
            // An entry with nothing to send costs budget too, which bounds the work of one call.
            match item {
                Some(item) => return item,
                None if budget == 0 => return Pull::Again,
                None => budget -= 1,
            }
        }
    }

    /// Returns the next item of a stream if that is a pending revision of a synced watcher, which is
    /// cheap to find. Any other item is left for [`Watchers::pull`].
    pub fn pull_pending(&mut self, id: StreamId) -> Option<Delivery> {
        let stream = self.streams.get_mut(id.slot).filter(|stream| stream.id == id)?;
        let Some(&Turn::Watcher(slot)) = stream.send_queue.front() else { return None };
        let watcher = self.watchers.get_mut(slot).expect("a queued watcher exists");
        if !stream.outbox.is_empty() || !watcher.is_synced(self.ring.first()) {
            return None;
        }

        let revision = watcher.take_pending()?;
        watcher.queued = false;
        stream.send_queue.pop_front();
        self.send_revision(slot, revision)
    }

    /// Completes a [`HistoryRequest`] with changes read from the store. Does nothing if the watcher
    /// is no longer waiting for this request.
    ///
    /// `changes` must contain, in order, every matching change from `request.from` to `upto`; other
    /// events are filtered out. `upto` may be below `request.upto`, to read one batch at a time, or
    /// above it, which spares the watcher a scan of the ring.
    pub fn receive_history(&mut self, request: &HistoryRequest, upto: Revision, changes: &[Arc<Change>]) {
        let changes: Vec<_> = changes.iter().cloned().map(IndexedChange::new).collect();
        self.receive_indexed_history(request, upto, &changes);
    }

    /// Completes a [`HistoryRequest`]: queues the matching events up to revision `upto`, and
    /// advances the watcher's cursor. The changes are already indexed, so large ones need no linear
    /// scan here.
    pub fn receive_indexed_history(
        &mut self,
        request: &HistoryRequest,
        upto: Revision,
        changes: &[IndexedChange],
    ) {
        debug_assert!(request.from <= upto);
        let upto = upto.min(self.ring.last());
        debug_assert!(changes.is_sorted_by(|a, b| a.change.revision < b.change.revision));
        let Some(slot) = self.finish_history_read(request) else { return };
        let watcher = self.watchers.get_mut(slot).expect("the watcher was just found");
        watcher.cursor = watcher.cursor.max(upto.next());

        let requested = request.from..=upto;
        let mut batches = vec![Batch::new(&self.limits)];
        for change in changes.iter().filter(|indexed| requested.contains(&indexed.change.revision)) {
            if batches.last().is_none_or(Batch::is_full) {
                batches.push(Batch::new(&self.limits));
            }
            let batch = batches.last_mut().expect("there is at least one batch");
            batch.add_matching(change, &request.interval, watcher);
        }

        for batch in batches {
            self.push_to_outbox(slot, self.ring.last(), batch.pieces);
        }
    }

    /// Fails a [`HistoryRequest`] because the history was compacted at `compacted`. Only the
    /// requesting watcher is cancelled, because internal keys have a compaction revision of their
    /// own.
    pub fn history_compacted(&mut self, request: &HistoryRequest, compacted: Revision) {
        let Some(slot) = self.finish_history_read(request) else { return };
        let watcher = self.watchers.get_mut(slot).expect("the watcher was just found");
        watcher.state = State::Compacted;
        // The cancellation reports the cursor as the compaction revision.
        watcher.cursor = compacted;
    }

    /// Requeues the watcher that issued `request`, and returns its slot. Returns `None` if the
    /// watcher was cancelled or is no longer waiting for this request.
    fn finish_history_read(&mut self, request: &HistoryRequest) -> Option<u32> {
        let stream =
            self.streams.get_mut(request.stream.slot).filter(|stream| stream.id == request.stream)?;
        let slot = *stream.watchers.get(&request.watch_id)?;
        let watcher = self.watchers.get_mut(slot).expect("a stream's watcher exists");
        if watcher.state != State::Reading || watcher.history_request != request.number {
            return None;
        }

        watcher.state = State::Behind;
        stream.history_reads -= 1;
        stream.queue(slot, watcher);
        Some(slot)
    }

    /// Serves one watcher according to its state. Returns `None` if it has nothing to send.
    fn serve_watcher(&mut self, slot: u32, budget: &mut usize) -> Option<Pull> {
        let ring_first = self.ring.first();
        let watcher = self.watchers.get_mut(slot).expect("a queued watcher exists");
        watcher.queued = false;
        // The watcher's first pending revision may have been evicted from the ring buffer.
        if !watcher.is_synced(ring_first) {
            watcher.fall_behind(ring_first);
        }

        match watcher.state {
            State::Synced => self.next_pending(slot),
            State::Behind if watcher.cursor < ring_first => Some(self.request_history(slot)),
            State::Behind => self.scan_ring(slot, budget),
            State::Compacted => Some(self.cancel_compacted(slot)),
            State::Reading | State::Ended => None,
        }
    }

    /// Returns the events of a synced watcher's next pending revision. Without pending revisions,
    /// returns a progress notification if one is due.
    fn next_pending(&mut self, slot: u32) -> Option<Pull> {
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        let Some(revision) = watcher.take_pending() else {
            // A watcher that has scanned the ring may be ahead of the matching.
            let header_revision = self.matched_upto.max(Revision(watcher.cursor.0 - 1));
            let is_progress_due = std::mem::take(&mut watcher.progress_due);
            return is_progress_due.then_some(Pull::Progress { watch_id: watcher.id, header_revision });
        };
        self.send_revision(slot, revision).map(Pull::Events)
    }

    /// Returns the events of a revision that was pending, and requeues the watcher if more are.
    fn send_revision(&mut self, slot: u32, revision: Revision) -> Option<Delivery> {
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        let change = self.ring.get(revision).expect("the front of a synced watcher is in the ring");
        let piece = Piece::select(change, self.index.interval(watcher.group), watcher);
        if !watcher.pending.is_empty() {
            let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
            stream.queue(slot, watcher);
        }

        self.send(slot, revision, piece.into_iter().collect())
    }

    /// Returns the next batch of events for an unsynced watcher from the ring buffer of recent
    /// changes. Marks the watcher as synced if it has caught up, and requeues it otherwise.
    fn scan_ring(&mut self, slot: u32, budget: &mut usize) -> Option<Pull> {
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        debug_assert!(watcher.state == State::Behind && watcher.pending.is_empty());
        let interval = self.index.interval(watcher.group);

        let mut batch = Batch::new(&self.limits);
        while let Some(change) = self.ring.get(watcher.cursor) {
            batch.add_matching(change, interval, watcher);
            watcher.cursor = watcher.cursor.next();
            *budget = budget.saturating_sub(change.runs());
            // Checked after the first change, so that every turn makes progress.
            if batch.is_full() || *budget == 0 {
                break;
            }
        }

        if watcher.cursor > self.ring.last() {
            watcher.state = State::Synced;
        } else {
            let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
            stream.queue(slot, watcher);
        }

        self.send(slot, self.ring.last(), batch.pieces).map(Pull::Events)
    }

    /// Requests the revisions between a watcher's cursor and the ring, or cancels the watcher if
    /// they were compacted.
    fn request_history(&mut self, slot: u32) -> Pull {
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        if is_compacted(self.index.interval(watcher.group), watcher.cursor, self.compacted) {
            return self.cancel_compacted(slot);
        }

        self.history_requests += 1;
        watcher.history_request = self.history_requests;
        watcher.state = State::Reading;
        let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
        stream.history_reads += 1;

        Pull::NeedHistory(HistoryRequest {
            stream: stream.id,
            watch_id: watcher.id,
            interval: self.index.interval(watcher.group).clone(),
            from: watcher.cursor,
            upto: Revision(self.ring.first().0 - 1),
            number: self.history_requests,
        })
    }

    /// Cancels a watcher whose events were compacted. The watch id stays in use until the client
    /// sends a cancel request.
    fn cancel_compacted(&mut self, slot: u32) -> Pull {
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        watcher.state = State::Ended;

        // `history_compacted` may have stored a later compaction revision in the cursor.
        let compact_revision = self.compacted.max(watcher.cursor);
        let watch_id = watcher.id;
        let group = watcher.group;
        let group_index = watcher.group_index;
        self.remove_from_index(group, group_index);
        Pull::Canceled { watch_id, compact_revision }
    }

    /// Queues `pieces` as a response to the watcher, and returns the stream's next response or
    /// fragment, if any.
    fn send(&mut self, slot: u32, header_revision: Revision, pieces: Vec<Piece>) -> Option<Delivery> {
        let stream = self.push_to_outbox(slot, header_revision, pieces);
        self.streams.get_mut(stream)?.next_response(self.limits.fragment_bytes)
    }

    /// Queues a response with these events, if there are any. Returns the slot of the stream. The
    /// events replace any periodic progress notification that is due for the watcher.
    fn push_to_outbox(&mut self, slot: u32, header_revision: Revision, pieces: Vec<Piece>) -> u32 {
        debug_assert!(pieces.iter().all(|piece| piece.revision() <= header_revision));
        let watcher = self.watchers.get_mut(slot).expect("a scheduled watcher exists");
        if !pieces.is_empty() {
            watcher.quiet = false;
            watcher.progress_due = false;

            let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
            // Clients resume after the reported progress, so it must not be below a sent event.
            stream.progress_from = stream.progress_from.max(header_revision);
            stream.outbox.push_back(Delivery {
                watch_id: watcher.id,
                header_revision,
                prev_kv: watcher.options.prev_kv,
                may_split: watcher.options.fragment,
                fragment: false,
                pieces,
            });
        }
        watcher.stream
    }
}

impl super::Stream {
    /// Takes the next response from the outbox, or its next fragment if it is too large and may be
    /// split. An event is never split.
    fn next_response(&mut self, fragment_bytes: usize) -> Option<Delivery> {
        let delivery = self.outbox.front_mut()?;
        if delivery.may_split {
            let count = delivery.count_within(fragment_bytes).max(1);
            if count < delivery.count() {
                return Some(delivery.take_front(count));
            }
        }
        self.outbox.pop_front()
    }
}
