//! Matches changes with watchers, in order and in bounded steps. A change is first indexed, then
//! enters the ring, and only then marks its watchers. So a watcher that is created or catches up
//! between two steps either finds the change in the ring or is still to be marked.

use std::sync::Arc;

use super::runs::IndexedChange;
use super::watcher::Watcher;
use super::{Stream, StreamId, Watchers};
use crate::change::Change;
use crate::slab::Slab;

impl Watchers {
    /// Enqueues a change and matches it against all watchers immediately. Returns the streams to
    /// wake.
    pub fn publish(&mut self, change: Arc<Change>) -> &[StreamId] {
        let mut unlimited = usize::MAX;
        self.enqueue(change);
        self.advance(&mut unlimited)
    }

    /// Accepts the next change in constant time. Call [`Watchers::advance`] to process it.
    pub fn enqueue(&mut self, change: Arc<Change>) {
        assert_eq!(change.revision, self.current.next(), "changes must have consecutive revisions");
        self.current = change.revision;
        self.queued.push_back(IndexedChange::begin(change));
    }

    /// Returns the number of changes that have not yet been matched against all watchers.
    pub fn backlog(&self) -> usize {
        (self.current.0 - self.matched_upto.0) as usize
    }

    /// Matches queued changes against watchers until `budget` runs out, charging it for each event
    /// and watcher examined. Returns the idle streams that now have something to send.
    pub fn advance(&mut self, budget: &mut usize) -> &[StreamId] {
        self.woken.clear();

        while *budget > 0 && self.matched_upto < self.current {
            let cost = match self.next_slot {
                Some(slot) => self.match_slot(slot),
                None => self.index_next(*budget),
            };
            *budget = budget.saturating_sub(cost.max(1));
        }
        &self.woken
    }

    /// Indexes up to `events_max` more events of the oldest queued change. Once the change is fully
    /// indexed, schedules the matching watchers and moves the change to the ring buffer. Returns
    /// the amount of work done.
    fn index_next(&mut self, events_max: usize) -> usize {
        let indexed = self.queued.front_mut().expect("there is a backlog");
        let mut cost = indexed.extend(events_max);
        if !indexed.is_complete() {
            return cost;
        }

        let indexed = self.queued.pop_front().expect("there is a backlog");
        debug_assert_eq!(indexed.change.revision, self.matched_upto.next());
        if let Some(matches) = self.index.matches(&indexed.change, self.limits.step_cost, &mut cost) {
            for (slot, kinds) in matches.watchers() {
                let watcher = self.watchers.get_mut(slot).expect("an indexed watcher exists");
                if !watcher.options.kinds.intersects(kinds) {
                    continue;
                }

                let has_work = watcher.mark(indexed.change.revision, self.limits.pending);
                if has_work {
                    self.woken.extend(schedule(&mut self.streams, slot, watcher));
                }
            }
            self.finish_change();
        } else {
            // Matching would exceed one step, so compare the watchers one at a time.
            self.next_slot = Some(0);
        }

        self.ring.push(indexed);
        cost
    }

    /// Schedules the watcher in `slot` if it matches the newest change in the ring buffer, and
    /// advances to the next slot. Returns the amount of work done.
    fn match_slot(&mut self, slot: u32) -> usize {
        // After the last slot, every watcher has been compared with the change.
        if slot >= self.slots {
            self.finish_change();
            return 0;
        }

        self.next_slot = Some(slot + 1);
        let revision = self.ring.last();
        debug_assert_eq!(revision, self.matched_upto.next());
        let Some(watcher) = self.watchers.get_mut(slot).filter(|watcher| watcher.expects(revision)) else {
            return 0;
        };

        let indexed = self.ring.get(revision).expect("the newest change stays in the ring");
        let found = indexed.find(self.index.interval(watcher.group), watcher.options.kinds).next();
        let has_work = found.is_some() && watcher.mark(revision, self.limits.pending);
        if has_work {
            self.woken.extend(schedule(&mut self.streams, slot, watcher));
        }
        indexed.runs()
    }

    /// Records that the oldest change of the backlog has been matched against all watchers.
    fn finish_change(&mut self) {
        self.next_slot = None;
        self.matched_upto = self.matched_upto.next();
        self.wake_for_progress();
    }
}

/// Queues a watcher on its stream. Returns the stream's id if the stream was idle and must be
/// woken.
pub(super) fn schedule(streams: &mut Slab<Stream>, slot: u32, watcher: &mut Watcher) -> Option<StreamId> {
    let stream = streams.get_mut(watcher.stream).expect("a watcher has a stream");
    stream.queue(slot, watcher);
    stream.wake().then_some(stream.id)
}
