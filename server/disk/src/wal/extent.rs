//! Tracks which entries the log holds by their ids: the first and last index, the last purged
//! entry, and the id of each index in between.
//!
//! Pure. The running log and the replay at start use the same rules, so they cannot disagree.

use std::collections::VecDeque;

use super::LogId;

/// Ids of the entries held, stored as runs of one leader: a few dozen bytes per change of leader.
#[derive(Clone, Debug, Default)]
pub(super) struct Extent {
    purged: Option<LogId>,
    last: Option<LogId>,
    first: u64,
    /// First id of each run, in order.
    runs: VecDeque<LogId>,
}

impl Extent {
    /// Creates the extent of a log whose entries up to `last` are in earlier segments.
    pub fn resume(last: Option<LogId>, purged: Option<LogId>) -> Extent {
        Extent { purged, last, first: last.map_or(0, |id| id.index + 1), runs: VecDeque::new() }
    }

    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the index of the first entry, or the next index to append if the log is empty.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the index after the last entry.
    pub fn end(&self) -> u64 {
        self.last.map_or(self.first, |id| id.index + 1)
    }

    /// Returns the id at `index` if that entry is in the log or is the last purged entry.
    pub fn id(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged.filter(|id| id.index == index) {
            return Some(purged);
        }
        if index < self.first || index >= self.end() {
            return None;
        }

        // The entry has the term and leader of the last run that starts at or before it.
        let run = self.runs.partition_point(|id| id.index <= index).checked_sub(1)?;
        Some(LogId { index, ..self.runs[run] })
    }

    /// Returns whether an entry with this index would be the next one. An empty log accepts any
    /// index. `u64::MAX` is never accepted, because [`Extent::end`] would overflow.
    pub fn is_next(&self, index: u64) -> bool {
        self.last.is_none_or(|last| last.index + 1 == index) && index < u64::MAX
    }

    /// Appends `id`. Returns false, changing nothing, if its index does not follow the last entry.
    pub fn append(&mut self, id: LogId) -> bool {
        if !self.is_next(id.index) {
            return false;
        }

        let is_empty = self.first >= self.end();
        if is_empty {
            self.first = id.index;
        }
        // `runs` holds only the first id of each sequence of entries from one leader and term.
        let same_leader = self.runs.back().is_some_and(|run| (run.term, run.node) == (id.term, id.node));
        if !same_leader {
            self.runs.push_back(id);
        }
        self.last = Some(id);
        true
    }

    /// Returns the id that would be last after truncating all entries after `index`. Returns `None`
    /// if nothing would be removed, and `Some(None)` if no id would remain.
    pub fn last_after_truncation(&self, index: Option<u64>) -> Option<Option<LogId>> {
        // Purged entries cannot be truncated. `None` sorts below every index.
        let floor = self.purged.map(|id| id.index);
        let kept = index.max(floor);
        if kept >= self.last.map(|id| id.index) {
            return None;
        }
        Some(kept.and_then(|index| self.id(index)))
    }

    /// Removes all entries after `last`, or all entries if `last` is `None`.
    pub fn truncate(&mut self, last: Option<LogId>) {
        while self.runs.pop_back_if(|run| last.is_none_or(|last| run.index > last.index)).is_some() {}

        self.last = last;
        self.first = self.first.min(self.end());
        if last.is_none() {
            self.first = 0;
        }
    }

    /// Purges the entries up to and including `upto`, which may be beyond the end of the log.
    /// Returns false if `upto` is already purged, or if its index is `u64::MAX` and would overflow.
    pub fn purge(&mut self, upto: LogId) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) || upto.index == u64::MAX {
            return false;
        }

        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
            self.runs.clear();
        }

        self.first = self.first.max(upto.index + 1);
        // Keep the run that contains the first entry.
        while self.runs.get(1).is_some_and(|run| run.index <= self.first) {
            self.runs.pop_front();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, node: 1, index }
    }

    /// Ids survive changes of leader, truncation and purging, and no index outside the extent has
    /// one.
    #[test]
    fn ids_survive_truncation_and_purge() {
        let mut extent = Extent::default();
        for n in 1..=10 {
            assert!(extent.append(id(n / 4, n)));
        }
        assert!(!extent.append(id(3, 12)) && !extent.append(id(3, 10)), "only the next index fits");
        assert_eq!(extent.id(7), Some(id(1, 7)));

        assert_eq!(extent.last_after_truncation(Some(10)), None);
        let last = extent.last_after_truncation(Some(8));
        assert_eq!(last, Some(Some(id(2, 8))));
        extent.truncate(Some(id(2, 8)));
        assert!(extent.append(id(9, 9)));

        assert!(extent.purge(id(1, 5)) && !extent.purge(id(1, 5)));
        assert_eq!((extent.first(), extent.end()), (6, 10));
        let ids: Vec<_> = (4..=10).map(|n| extent.id(n)).collect();
        let held = [id(1, 5), id(1, 6), id(1, 7), id(2, 8), id(9, 9)].map(Some);
        assert_eq!(ids, [&[None], &held[..], &[None]].concat());
    }

    /// Truncation never goes below what was purged. Purging beyond the end empties the log, which
    /// continues after it.
    #[test]
    fn truncation_stops_at_purged_entry() {
        let mut extent = Extent::default();
        for n in 0..5 {
            assert!(extent.append(id(1, n)));
        }

        assert!(extent.purge(id(1, 2)));
        assert_eq!(extent.last_after_truncation(None), Some(Some(id(1, 2))));
        extent.truncate(Some(id(1, 2)));
        assert_eq!((extent.first(), extent.end()), (3, 3));

        assert!(extent.purge(id(7, 20)));
        assert_eq!((extent.last(), extent.first(), extent.end()), (Some(id(7, 20)), 21, 21));
        assert!(!extent.append(id(7, 20)) && extent.append(id(7, 21)));
        assert_eq!(extent.id(21), Some(id(7, 21)));
    }
}
