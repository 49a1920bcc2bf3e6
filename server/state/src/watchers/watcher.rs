//! One watcher: its request, its position and its pending events.

use std::collections::VecDeque;

use super::WatchId;
use super::index::{Group, Kinds};
use crate::revision::Revision;

/// State of a watcher. The module's documentation has the invariant of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Synced,
    Behind,
    Reading,
    /// The requested revisions were compacted. To be cancelled in its turn.
    Compacted,
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WatcherOptions {
    pub kinds: Kinds,
    pub prev_kv: bool,
    pub fragment: bool,
    pub progress_notify: bool,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub stream: u32,
    pub id: WatchId,
    pub group: Group,
    /// Position in its group's list.
    pub group_index: u32,
    pub memory_bytes: u32,
    /// Requested start revision; 0: from the creation on.
    pub start: Revision,
    pub cursor: Revision,
    /// Synced: matching revisions from the cursor on, ascending.
    pub pending: VecDeque<Revision>,
    pub state: State,
    /// Reading: number of the request that it waits for.
    pub history_request: u64,
    pub options: WatcherOptions,
    /// True while it is queued for a turn of its stream.
    pub queued: bool,
    /// No event was sent since the last progress tick.
    pub quiet: bool,
    /// Progress is to be reported in its turn.
    pub progress_due: bool,
}

/// Capacity for pending revisions to keep after they were sent, so that a burst does not leave
/// every watcher large.
const PENDING_KEPT: usize = 8;

impl Watcher {
    /// Returns whether the watcher is synced and its cursor has not passed `revision`.
    pub fn expects(&self, revision: Revision) -> bool {
        self.state == State::Synced && revision >= self.cursor
    }

    /// Adds a matching revision to the pending queue, or makes the watcher unsynced if the queue is
    /// full. Returns false, and does nothing, if the watcher is already unsynced or past
    /// `revision`.
    pub fn mark(&mut self, revision: Revision, pending_max: usize) -> bool {
        if !self.expects(revision) {
            return false;
        }

        debug_assert!(self.pending.back().is_none_or(|last| *last < revision));
        if self.pending.len() >= pending_max {
            self.fall_behind(revision);
        } else {
            self.pending.push_back(revision);
        }
        true
    }

    /// Marks a synced watcher as behind. It will catch up from its first pending revision, or from
    /// `unsent` if none is pending.
    pub fn fall_behind(&mut self, unsent: Revision) {
        if self.state == State::Synced {
            self.cursor = self.cursor.max(self.pending.front().copied().unwrap_or(unsent));
            self.pending = VecDeque::new();
            self.state = State::Behind;
        }
    }

    /// Pops the first pending revision, and advances the cursor past it.
    pub fn take_pending(&mut self) -> Option<Revision> {
        let revision = self.pending.pop_front()?;
        debug_assert!(self.state == State::Synced && revision >= self.cursor);
        self.cursor = revision.next();
        // Free the memory that a burst of changes has allocated.
        if self.pending.is_empty() && self.pending.capacity() > PENDING_KEPT {
            self.pending = VecDeque::new();
        }
        Some(revision)
    }

    /// Starts a new progress interval. Returns true if the watcher is due a progress notification
    /// because the previous interval had no events.
    pub fn tick(&mut self, ring_first: Revision, current: Revision) -> bool {
        let quiet = std::mem::replace(&mut self.quiet, true);
        let due =
            self.options.progress_notify && quiet && self.is_synced(ring_first) && self.start <= current;
        self.progress_due |= due;
        due
    }

    /// Returns whether the watcher is synced and everything pending is still in the ring, which
    /// starts at `ring_first`.
    pub fn is_synced(&self, ring_first: Revision) -> bool {
        self.state == State::Synced && self.pending.front().is_none_or(|front| *front >= ring_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_fits_in_96_bytes() {
        assert!(size_of::<Option<Watcher>>() <= 96, "{}", size_of::<Option<Watcher>>());
    }
}
