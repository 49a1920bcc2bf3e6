//! The size of the history by revision, from which the server chooses where to compact.
//!
//! A value becomes history at the revision that replaces it, and a deletion at its own. The sizes
//! follow from the records, so they are rebuilt at start. They are estimates that differ between
//! members: apply must never depend on them.

use std::collections::VecDeque;

use crate::internal::{Floors, V2_NODES, V2_PREFIX, is_internal};
use crate::revision::Revision;

/// A step covers about the history divided by this. The number of steps thus grows only with the
/// logarithm of the history's size.
const STEP_DIVISOR: u64 = 256;
/// Number of v2 events that automatic compactions keep, as in etcd.
const V2_EVENTS: usize = 1_000;

#[derive(Clone, Debug, Default)]
pub struct HistorySizes {
    pub clients: Growth,
    /// The history of clients' keys, measured in bytes of memory instead of stored bytes.
    pub clients_memory: Growth,
    /// Includes the v2 tree.
    pub internal: Growth,
    pub v2: V2Events,
}

/// Estimates are not part of the replicated state.
impl PartialEq for HistorySizes {
    fn eq(&self, _: &HistorySizes) -> bool {
        true
    }
}

impl HistorySizes {
    /// Counts a change of `key` that added `bytes` of history. Revisions must not decrease.
    pub(crate) fn add(&mut self, key: &[u8], revision: Revision, bytes: u64) {
        if !is_internal(key) {
            return self.clients.add(revision, bytes);
        }

        self.internal.add(revision, bytes);
        if key.starts_with(V2_PREFIX) {
            self.v2.add(key, revision, bytes);
        }
    }

    /// Drops the steps of compacted history.
    pub(crate) fn trim(&mut self, floors: Floors) {
        self.clients.trim(floors.all);
        self.clients_memory.trim(floors.all);
        self.internal.trim(floors.all.max(floors.internal));
    }
}

/// The bytes of history that had arisen by the end of a revision.
#[derive(Clone, Copy, Debug, Default)]
struct Total {
    revision: Revision,
    bytes: u64,
}

/// The growth of a history, in steps.
#[derive(Clone, Debug, Default)]
pub struct Growth {
    /// Total of the last step that was dropped.
    trimmed_bytes: u64,
    steps: VecDeque<Total>,
    latest: Total,
}

impl Growth {
    pub(crate) fn add(&mut self, revision: Revision, bytes: u64) {
        if bytes == 0 {
            return;
        }

        let step_bytes = self.latest.bytes - self.steps.back().map_or(self.trimmed_bytes, |step| step.bytes);
        let is_step_full = step_bytes > (self.latest.bytes - self.trimmed_bytes) / STEP_DIVISOR;
        if is_step_full && revision > self.latest.revision {
            self.steps.push_back(self.latest);
        }
        self.latest = Total { revision, bytes: self.latest.bytes + bytes };
    }

    fn trim(&mut self, floor: Revision) {
        let compacted = self.steps.partition_point(|step| step.revision <= floor);
        if let Some(last) = self.steps.drain(..compacted).next_back() {
            self.trimmed_bytes = last.bytes;
        }
    }

    /// Returns the last revision at which history arose.
    pub fn latest_revision(&self) -> Revision {
        self.latest.revision
    }

    /// Returns the bytes of history that arose after `floor`, rounded up to a step.
    pub fn bytes_after(&self, floor: Revision) -> u64 {
        if floor >= self.latest.revision {
            return 0;
        }

        let compacted = self.steps.iter().take_while(|step| step.revision <= floor).last();
        self.latest.bytes - compacted.map_or(self.trimmed_bytes, |step| step.bytes)
    }

    /// Returns the end of the first step after which at most `bytes` of history arose. It may be
    /// the revision of a large entry that is not visible yet.
    pub fn floor_keeping(&self, bytes: u64) -> Revision {
        let first = self.steps.partition_point(|step| self.latest.bytes - step.bytes > bytes);
        self.steps.get(first).unwrap_or(&self.latest).revision
    }
}

/// The latest revisions that changed a node of the v2 tree.
#[derive(Clone, Debug, Default)]
pub struct V2Events {
    /// The event before `events`.
    dropped: Total,
    events: VecDeque<Total>,
    bytes: u64,
}

impl V2Events {
    fn add(&mut self, key: &[u8], revision: Revision, bytes: u64) {
        self.bytes += bytes;
        match self.events.back_mut() {
            Some(last) if last.revision == revision => last.bytes = self.bytes,
            _ if key.starts_with(V2_NODES) => self.events.push_back(Total { revision, bytes: self.bytes }),
            _ => {}
        }

        if self.events.len() > V2_EVENTS {
            self.dropped = self.events.pop_front().unwrap_or_default();
        }
    }

    /// Returns the floor that keeps the latest 1,000 events, or as many as fit in `bytes`.
    pub fn floor_keeping(&self, bytes: u64) -> Revision {
        let mut floors = [&self.dropped].into_iter().chain(&self.events);
        let floor = floors.find(|floor| self.bytes - floor.bytes <= bytes).or(self.events.back());
        floor.unwrap_or(&self.dropped).revision
    }

    /// Returns the first revision from `from` on that may have an event, or `None` if none has.
    pub fn next(&self, from: Revision) -> Option<Revision> {
        if from <= self.dropped.revision {
            return Some(from);
        }

        let first = self.events.partition_point(|event| event.revision < from);
        self.events.get(first).map(|event| event.revision)
    }
}
