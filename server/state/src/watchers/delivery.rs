//! The events of one response. They refer to changes that all watchers share.

use std::ops::Range;
use std::sync::Arc;

use super::runs::IndexedChange;
use super::watcher::Watcher;
use super::{Limits, WatchId};
use crate::change::{Change, Event, Previous};
use crate::interval::Interval;
use crate::revision::Revision;

/// Events for one watcher, in order: all that match per revision, unless `fragment` is set.
#[derive(Clone, Debug, PartialEq)]
pub struct Delivery {
    pub watch_id: WatchId,
    pub header_revision: Revision,
    /// The watcher wants the replaced values.
    pub prev_kv: bool,
    /// The watcher accepts fragments.
    pub may_split: bool,
    /// The rest of the response follows.
    pub fragment: bool,
    pub pieces: Vec<Piece>,
}

impl Delivery {
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.pieces.iter().flat_map(Piece::events)
    }

    /// Returns the number of events without visiting them.
    pub fn count(&self) -> usize {
        self.pieces.iter().map(Piece::count).sum()
    }

    /// Splits off the first `count` events. The result is marked as a fragment if more events
    /// follow.
    pub fn take_front(&mut self, mut count: usize) -> Delivery {
        let mut whole_pieces = 0;
        while let Some(piece) = self.pieces.get(whole_pieces).filter(|piece| piece.count() <= count) {
            count -= piece.count();
            whole_pieces += 1;
        }

        let mut pieces: Vec<Piece> = self.pieces.drain(..whole_pieces).collect();
        if count > 0
            && let Some(piece) = self.pieces.first_mut()
        {
            pieces.push(piece.take_front(count));
        }
        Delivery { pieces, fragment: self.fragment || !self.pieces.is_empty(), ..*self }
    }

    /// Returns the estimated size of the events, or `bytes_max` if that is less.
    pub fn size_up_to(&self, bytes_max: usize) -> usize {
        let add = |bytes, event| Some(bytes + wire_size(event, self.prev_kv)).filter(|sum| *sum < bytes_max);
        self.events().try_fold(0, add).unwrap_or(bytes_max)
    }

    /// Returns the number of leading events whose estimated size is below `bytes_max`.
    pub fn count_within(&self, bytes_max: usize) -> usize {
        let mut bytes = 0;
        for (count, event) in self.events().enumerate() {
            bytes += wire_size(event, self.prev_kv);
            if bytes >= bytes_max {
                return count;
            }
        }
        self.count()
    }
}

/// The events of one change that match a watcher. Never empty.
#[derive(Clone, Debug, PartialEq)]
pub struct Piece {
    change: Arc<Change>,
    /// Positions in the change's events, ascending. The first range needs no allocation.
    first: Range<usize>,
    rest: Vec<Range<usize>>,
}

impl Piece {
    /// Selects the events of a change that match a watcher, or returns `None`.
    pub(super) fn select(indexed: &IndexedChange, interval: &Interval, watcher: &Watcher) -> Option<Piece> {
        Piece::of(&indexed.change, indexed.find(interval, watcher.options.kinds))
    }

    fn of(change: &Arc<Change>, ranges: impl IntoIterator<Item = Range<usize>>) -> Option<Piece> {
        let mut ranges = ranges.into_iter().filter(|range| !range.is_empty());
        Some(Piece { first: ranges.next()?, rest: ranges.collect(), change: change.clone() })
    }

    pub fn revision(&self) -> Revision {
        self.change.revision
    }

    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.ranges().flat_map(|range| &self.change.events[range])
    }

    fn count(&self) -> usize {
        self.ranges().map(|range| range.len()).sum()
    }

    /// Splits off the first `count` events. Panics if either part would be empty.
    fn take_front(&mut self, mut count: usize) -> Piece {
        // Cut each range in two. Once `count` is used up, the front parts are empty.
        let split = |range: Range<usize>| {
            let taken = count.min(range.len());
            count -= taken;
            (range.start..range.start + taken, range.start + taken..range.end)
        };
        let (front, back): (Vec<_>, Vec<_>) = self.ranges().map(split).unzip();

        *self = Piece::of(&self.change, back).expect("some events remain");
        Piece::of(&self.change, front).expect("some events are taken")
    }

    fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        std::iter::once(&self.first).chain(&self.rest).cloned()
    }
}

/// Returns the encoded size of an event: its record, the replaced value if requested, and overhead.
/// If the replaced value is not in memory, it is assumed to be as large as the new one.
fn wire_size(event: &Event, prev_kv: bool) -> usize {
    const OVERHEAD: usize = 24;

    let record = if event.record_id.tombstone { event.key.len() } else { event.record.len() };
    let previous = match &event.previous {
        Previous::Record(previous) => previous.len(),
        Previous::At(_) => event.record.len(),
        Previous::Nothing => 0,
    };
    OVERHEAD + record + if prev_kv { previous } else { 0 }
}

/// Revisions to send in one response.
pub(super) struct Batch {
    pub pieces: Vec<Piece>,
    bytes: usize,
    revisions_max: usize,
    bytes_max: usize,
}

impl Batch {
    pub fn new(limits: &Limits) -> Batch {
        let revisions_max = limits.batch_revisions;
        let bytes_max = limits.batch_bytes;
        Batch { pieces: Vec::new(), bytes: 0, revisions_max, bytes_max }
    }

    pub fn is_full(&self) -> bool {
        self.pieces.len() >= self.revisions_max || self.bytes >= self.bytes_max
    }

    /// Adds the events of a change that match the watcher.
    pub fn add_matching(&mut self, change: &IndexedChange, interval: &Interval, watcher: &Watcher) {
        let Some(piece) = Piece::select(change, interval, watcher) else { return };

        // A revision is always added whole. Measuring stops early only to bound the work.
        for event in piece.events() {
            self.bytes += wire_size(event, watcher.options.prev_kv);
            if self.bytes >= self.bytes_max {
                break;
            }
        }
        self.pieces.push(piece);
    }
}
