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
    /// Processes the next change at once. Returns the streams to wake, like [`Watchers::advance`].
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

    /// Returns the number of changes that have not marked all their watchers yet.
    pub fn backlog(&self) -> usize {
        (self.current.0 - self.marked.0) as usize
    }

    /// Processes the backlog, and subtracts the examined events and watchers from `budget` until it
    /// is zero. Returns the streams to wake: those that have been idle and have something to send.
    pub fn advance(&mut self, budget: &mut usize) -> &[StreamId] {
        self.woken.clear();

        while *budget > 0 && self.marked < self.current {
            let cost = match self.next_slot {
                Some(slot) => self.mark_slot(slot),
                None => self.index_next(*budget),
            };
            *budget = budget.saturating_sub(cost.max(1));
        }
        &self.woken
    }

    /// Continues to index the oldest queued change, and moves it to the ring when that is done.
    /// Returns the cost.
    fn index_next(&mut self, events_max: usize) -> usize {
        let indexed = self.queued.front_mut().expect("there is a backlog");
        let mut cost = indexed.extend(events_max);
        if !indexed.is_complete() {
            return cost;
        }

        let indexed = self.queued.pop_front().expect("there is a backlog");
        if let Some(matches) = self.index.matches(&indexed.change, self.limits.step_cost, &mut cost) {
            for (slot, kinds) in matches.watchers() {
                let watcher = self.watchers.get_mut(slot).expect("an indexed watcher exists");
                if watcher.options.kinds.intersects(kinds)
                    && watcher.mark(indexed.change.revision, self.limits.pending)
                {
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

    /// Compares one watcher with the newest change of the ring. Returns the cost.
    fn mark_slot(&mut self, slot: u32) -> usize {
        if slot >= self.slots {
            self.finish_change();
            return 0;
        }

        self.next_slot = Some(slot + 1);
        let revision = self.ring.last();
        let Some(watcher) = self.watchers.get_mut(slot).filter(|watcher| watcher.expects(revision)) else {
            return 0;
        };

        let indexed = self.ring.get(revision).expect("the newest change stays in the ring");
        let found = indexed.find(self.index.interval(watcher.group), watcher.options.kinds).next();
        if found.is_some() && watcher.mark(revision, self.limits.pending) {
            self.woken.extend(schedule(&mut self.streams, slot, watcher));
        }
        indexed.runs()
    }

    /// Records that the oldest change of the backlog has marked all its watchers.
    fn finish_change(&mut self) {
        self.next_slot = None;
        self.marked = self.marked.next();
        self.wake_for_progress();
    }
}

/// Gives the watcher a turn. Returns its stream if that must be woken.
pub(super) fn schedule(streams: &mut Slab<Stream>, slot: u32, watcher: &mut Watcher) -> Option<StreamId> {
    let stream = streams.get_mut(watcher.stream).expect("a watcher has a stream");
    stream.queue(slot, watcher);
    stream.wake().then_some(stream.id)
}
