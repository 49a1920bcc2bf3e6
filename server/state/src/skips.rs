//! The revisions that raises have skipped. They have no changes, so they do not count wherever a
//! number of revisions measures history.

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::SkippedRevisions;

use crate::change::Write;
use crate::machine::Machine;
use crate::revision::Revision;
use crate::stored;

/// Maximum number of ranges. Beyond it, the oldest two are joined, so the changes between them no
/// longer count, and a retention keeps more.
const RANGES_MAX: usize = 256;

impl Machine {
    /// Returns the Raft term of the latest raise, or 0 if none is recorded.
    pub fn raised_term(&self) -> u64 {
        self.skips.term
    }

    /// Returns the skipped revisions, the oldest first. Compacted ones may be missing.
    pub fn skipped(&self) -> &[SkippedRevisions] {
        &self.skips.ranges
    }

    /// Returns whether a raise has skipped `revision`, which only a lost history can then have had.
    pub fn has_skipped(&self, revision: Revision) -> bool {
        self.end_of_skip(revision).is_some()
    }

    /// Returns the first revision that a watch may start from, if a client that asks for `start` has
    /// followed a lost history. The revision of the raise itself is one that clients have seen.
    pub fn floor_after_loss(&self, start: Revision) -> Option<Revision> {
        self.end_of_skip(Revision(start.0.saturating_sub(1))).filter(|end| start < *end)
    }

    /// Returns the revision of the raise that has skipped `revision`.
    fn end_of_skip(&self, Revision(revision): Revision) -> Option<Revision> {
        // Ignore the oldest range of a full list, because it may be joined and so contain real revisions.
        let mut ranges = self.skipped().iter().skip(usize::from(self.skipped().len() == RANGES_MAX));
        ranges.find(|range| range.after < revision && revision < range.upto).map(|range| Revision(range.upto))
    }

    /// Returns the revision that lies `changes` changes before the current one.
    pub fn revision_before(&self, changes: i64) -> Revision {
        let mut revision = self.revision().0.saturating_sub(changes);
        for range in self.skipped().iter().rev() {
            if revision < range.upto {
                revision = revision.saturating_sub(range.upto - range.after);
            }
        }
        Revision(revision)
    }

    /// Returns the number of changes after `revision`.
    pub fn changes_after(&self, revision: Revision) -> i64 {
        let skipped = self.skipped().iter().map(|range| (range.upto - range.after.max(revision.0)).max(0));
        self.revision().0 - revision.0 - skipped.sum::<i64>()
    }

    /// Records a raise from the current revision to `upto`, and returns the write that persists it.
    pub(crate) fn record_skip(&mut self, Revision(upto): Revision, term: u64) -> Write {
        let Revision(after) = self.revision();
        let Revision(compacted) = self.compacted();
        let ranges = &mut self.skips.ranges;

        ranges.retain(|range| range.upto > compacted);
        if upto > after {
            ranges.push(SkippedRevisions { after, upto });
        }
        if ranges.len() > RANGES_MAX {
            let oldest = ranges.remove(0);
            ranges[0].after = oldest.after;
        }

        self.skips.term = term;
        Write::Meta { key: Bytes::from_static(stored::SKIPS), value: Some(self.skips.encode_to_vec().into()) }
    }
}
