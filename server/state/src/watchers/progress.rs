//! Reports how far a stream has come when there are no events. Progress at a revision means that
//! every event up to it has been sent. So it waits behind those events, and is not reported for a
//! watcher that is behind.

use std::ops::Range;

use super::publish::schedule;
use super::watcher::State;
use super::{Pull, Stream, StreamId, Turn, WatchId, Watchers};
use crate::revision::Revision;

impl Watchers {
    /// Queues a progress notification behind the stream's pending events. Returns whether one was
    /// queued.
    ///
    /// As in etcd, the request is ignored if the stream has no active watchers, or if any of them
    /// is unsynced or starts at a future revision.
    pub fn progress_request(&mut self, id: StreamId) -> bool {
        let open_stream = self.streams.get(id.slot).filter(|stream| stream.id == id);
        let is_accepted = open_stream.is_some_and(|stream| self.can_report_progress(stream));
        if !is_accepted {
            return false;
        }

        let stream = self.streams.get_mut(id.slot).expect("the stream is open");
        // One queue entry serves all outstanding requests.
        if stream.progress_requests == 0 {
            stream.send_queue.push_back(Turn::Progress);
        }
        stream.progress_requests = stream.progress_requests.saturating_add(1);
        stream.progress_from = self.current;
        true
    }

    /// Returns whether the stream has active watchers, all of which are synced and have started.
    fn can_report_progress(&self, stream: &Stream) -> bool {
        let current = self.current;
        let ring_first = self.ring.first();
        let active_watcher =
            |slot: &u32| self.watchers.get(*slot).filter(|watcher| watcher.state != State::Ended);
        let active_watchers = || stream.watchers.values().filter_map(active_watcher);

        // An unsynced watcher is either queued or reading history, so idle ones can be skipped.
        let mut queued = stream.send_queue.iter().filter_map(|entry| match entry {
            Turn::Watcher(slot) => active_watcher(slot),
            Turn::Progress => None,
        });
        if stream.history_reads > 0 || queued.any(|watcher| !watcher.is_synced(ring_first)) {
            return false;
        }

        // `latest_start` usually rules this out without a visit to every watcher.
        let starts_in_future =
            stream.latest_start > current && active_watchers().any(|watcher| watcher.start > current);
        !starts_in_future && active_watchers().next().is_some()
    }

    /// Queues a periodic progress notification for each `progress_notify` watcher of the stream
    /// that had no events since the last tick. Returns true if any was queued; the caller must then
    /// pull the stream.
    pub fn tick_progress(&mut self, id: StreamId) -> bool {
        let current = self.current;
        let ring_first = self.ring.first();
        let Some(stream) = self.streams.get_mut(id.slot).filter(|stream| stream.id == id) else {
            return false;
        };

        let slots: Vec<u32> = stream.watchers.values().copied().collect();
        let mut any_due = false;
        for slot in slots {
            let watcher = self.watchers.get_mut(slot).expect("a stream's watcher exists");
            let is_due = watcher.tick(ring_first, current);
            if is_due {
                stream.queue(slot, watcher);
                any_due = true;
            }
        }
        any_due
    }

    /// Marks the watchers in a range of [`Watchers::slots`] that are due for a periodic progress
    /// notification. Returns the streams to wake.
    pub fn tick_progress_of(&mut self, slots: Range<u32>) -> &[StreamId] {
        self.woken.clear();
        for slot in slots {
            let Some(watcher) = self.watchers.get_mut(slot) else { continue };
            let is_due = watcher.tick(self.ring.first(), self.current);
            if is_due {
                self.woken.extend(schedule(&mut self.streams, slot, watcher));
            }
        }
        &self.woken
    }

    /// Wakes the streams with a pending progress request whose revision has now been matched
    /// against all watchers.
    pub(super) fn wake_for_progress(&mut self) {
        while let Some(&(revision, id)) = self.awaiting_backlog.first()
            && revision <= self.matched_upto
        {
            self.awaiting_backlog.pop_first();
            let Some(stream) = self.stream(id) else { continue };
            if stream.wake() {
                self.woken.push(id);
            }
        }
    }

    /// Serves a progress request that has reached the front of the stream's send queue. Responds if
    /// all earlier events have been sent. Otherwise requeues the request and returns `None`, or
    /// [`Pull::Idle`] if the stream has no other work.
    pub(super) fn progress_turn(&mut self, id: StreamId) -> Option<Pull> {
        let sent_upto = self.sent_upto(id);
        let stream = self.streams.get_mut(id.slot).expect("the stream is open");

        if let Some(header_revision) = sent_upto
            && header_revision >= stream.progress_from
        {
            // Each request gets a response of its own.
            stream.progress_requests -= 1;
            if stream.progress_requests > 0 {
                stream.send_queue.push_front(Turn::Progress);
            }
            return Some(Pull::Progress { watch_id: WatchId::ALL, header_revision });
        }

        // Retry after the queued watchers, and once the backlog has been matched far enough.
        stream.send_queue.push_back(Turn::Progress);
        if stream.progress_from > self.matched_upto {
            self.awaiting_backlog.insert((stream.progress_from, id));
        }

        if stream.send_queue.len() > 1 {
            return None;
        }

        // Nothing else is queued, so wait for the backlog or for watchers that read history.
        stream.awake = false;
        Some(Pull::Idle)
    }

    /// Returns the revision up to which every watcher of the stream has sent its events, or `None`
    /// if a watcher is not synced.
    fn sent_upto(&self, id: StreamId) -> Option<Revision> {
        let stream = self.streams.get(id.slot).expect("the stream is open");
        if stream.history_reads > 0 {
            return None;
        }

        // The remaining watchers can have unsent events only if they are queued.
        let mut upto = self.matched_upto;
        for entry in &stream.send_queue {
            let Turn::Watcher(slot) = entry else { continue };
            let watcher = self.watchers.get(*slot).expect("a queued watcher exists");
            if !watcher.is_synced(self.ring.first()) {
                return None;
            }
            if let Some(first_unsent) = watcher.pending.front() {
                upto = upto.min(Revision(first_unsent.0 - 1));
            }
        }
        Some(upto)
    }
}
