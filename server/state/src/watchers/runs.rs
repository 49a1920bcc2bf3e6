//! Finds the events of an interval in a change by binary search. A change consists of *runs*:
//! events of one kind in key order. Each operation of a transaction and each removed lease adds at
//! most one run, however many keys it has.

use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

use super::index::Kinds;
use crate::change::{Change, Previous};
use crate::interval::Interval;

/// A change with the boundaries of its runs.
#[derive(Clone, Debug, PartialEq)]
pub struct IndexedChange {
    pub(super) change: Arc<Change>,
    /// Start of each run but the first.
    starts: Vec<usize>,
    /// Number of events indexed so far.
    indexed: usize,
    /// Approximate memory of these events. Shared records count too, because the change can be
    /// their last owner.
    pub(super) bytes: usize,
}

impl IndexedChange {
    /// Indexes a change, in time linear in its events.
    pub fn new(change: Arc<Change>) -> IndexedChange {
        let mut indexed = IndexedChange::begin(change);
        indexed.extend(usize::MAX);
        indexed
    }

    pub fn change(&self) -> &Change {
        &self.change
    }

    pub(super) fn begin(change: Arc<Change>) -> IndexedChange {
        IndexedChange { change, starts: Vec::new(), indexed: 0, bytes: size_of::<Change>() }
    }

    /// Indexes up to `events_max` further events and returns their number.
    pub(super) fn extend(&mut self, events_max: usize) -> usize {
        let events = &self.change.events;
        let count = events_max.min(events.len() - self.indexed);

        for (position, event) in (self.indexed..).zip(&events[self.indexed..][..count]) {
            // A run ends where the key order or the kind of event changes.
            if let Some(previous) = events[..position].last()
                && (previous.key > event.key || previous.record_id.tombstone != event.record_id.tombstone)
            {
                self.starts.push(position);
            }

            self.bytes += size_of_val(event) + event.key.len() + event.record.len();
            if let Previous::Record(record) = &event.previous {
                self.bytes += record.len();
            }
        }

        self.indexed += count;
        count
    }

    pub(super) fn is_complete(&self) -> bool {
        self.indexed == self.change.events.len()
    }

    /// Returns the number of runs: sequences of events of one kind in key order.
    pub(super) fn runs(&self) -> usize {
        self.starts.len() + 1
    }

    /// Returns the positions of the matching events, in order. No range is empty.
    pub(super) fn find(&self, interval: &Interval, kinds: Kinds) -> impl Iterator<Item = Range<usize>> {
        debug_assert!(self.is_complete());
        let starts = once(0).chain(self.starts.iter().copied());
        let ends = self.starts.iter().copied().chain(once(self.indexed));

        starts.zip(ends).filter_map(move |(start, end)| {
            let run = &self.change.events[start..end];
            if !kinds.intersects(Kinds::of(run.first()?)) {
                return None;
            }

            // A run is sorted by key, so its matching events are adjacent.
            let skipped = run.partition_point(|event| *event.key < *interval.start());
            let count = run[skipped..].partition_point(|event| interval.contains(&event.key));
            (count > 0).then(|| start + skipped..start + skipped + count)
        })
    }
}
