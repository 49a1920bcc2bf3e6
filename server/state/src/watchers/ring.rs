//! The most recent changes, for watchers that are slightly behind.

use std::collections::VecDeque;

use super::runs::IndexedChange;
use crate::revision::Revision;

/// Changes of consecutive revisions, limited in number and bytes. The newest always stays.
#[derive(Debug)]
pub(super) struct Ring {
    changes: VecDeque<IndexedChange>,
    /// Oldest revision held, or the next one if the ring is empty.
    first: Revision,
    bytes: usize,
    changes_max: usize,
    bytes_max: usize,
}

impl Ring {
    pub fn new(first: Revision, changes_max: usize, bytes_max: usize) -> Ring {
        Ring { changes: VecDeque::new(), first, bytes: 0, changes_max, bytes_max }
    }

    pub fn first(&self) -> Revision {
        self.first
    }

    /// Returns the newest revision held, or the one before `first` if the ring is empty.
    pub fn last(&self) -> Revision {
        Revision(self.first.0 + self.changes.len() as i64 - 1)
    }

    pub fn get(&self, revision: Revision) -> Option<&IndexedChange> {
        self.changes.get(usize::try_from(revision.0 - self.first.0).ok()?)
    }

    /// Appends a change, and evicts the oldest ones beyond the limits. The newest always stays.
    pub fn push(&mut self, change: IndexedChange) {
        debug_assert_eq!(change.change.revision, self.last().next());
        self.bytes += change.bytes;
        self.changes.push_back(change);

        while self.changes.len() > 1 && (self.changes.len() > self.changes_max || self.bytes > self.bytes_max)
        {
            let oldest = self.changes.pop_front().expect("the ring has at least two changes");
            self.bytes -= oldest.bytes;
            self.first = self.first.next();
        }
    }

    /// Empties the ring; the next change will have revision `first`.
    pub fn restart(&mut self, first: Revision) {
        self.changes.clear();
        self.bytes = 0;
        self.first = first;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::change::{Change, Event, Previous};

    fn change(revision: i64, bytes: usize) -> IndexedChange {
        let record_id = crate::RecordId::first_of(Revision(revision));
        let record = Bytes::from(vec![0; bytes]);
        let event = Event { record_id, key: Arc::from(&b"k"[..]), record, previous: Previous::Nothing };
        IndexedChange::new(Arc::new(Change { revision: Revision(revision), events: Box::new([event]) }))
    }

    #[test]
    fn ring_evicts_oldest_beyond_count_limit() {
        let mut ring = Ring::new(Revision(5), 3, usize::MAX);
        assert_eq!((ring.first(), ring.get(Revision(5))), (Revision(5), None));

        for revision in 5..10 {
            ring.push(change(revision, 1));
        }
        assert_eq!(ring.first(), Revision(7));
        let held = |revision| ring.get(Revision(revision)).map(|held| held.change.revision.0);
        assert_eq!([6, 7, 8, 9, 10].map(held), [None, Some(7), Some(8), Some(9), None]);
    }

    #[test]
    fn ring_evicts_beyond_byte_limit_but_keeps_newest() {
        let mut ring = Ring::new(Revision(5), 100, 1_000);
        for revision in 5..8 {
            ring.push(change(revision, 100));
        }
        assert_eq!(ring.first(), Revision(5));

        ring.push(change(8, 5_000));
        assert_eq!(ring.first(), Revision(8));

        ring.push(change(9, 10));
        assert_eq!(ring.first(), Revision(9));

        ring.push(change(10, 10));
        assert_eq!(ring.first(), Revision(9), "evicted changes no longer count");
    }
}
