//! Tracks applied proposals, so that none is applied twice. A member that does not know whether the
//! leader logged a proposal sends it again, and both copies may end up in the log.
//!
//! Each member numbers its proposals in runs. A run starts with the process, at a random number.
//! Each proposal carries a floor: the member will not send lower numbers again. Only the floor and
//! the applied numbers above it must therefore be stored per member. Usually there are none above
//! it, because a number that directly follows the floor raises it.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::AppliedProposals;

use crate::change::Write;
use crate::records::Fatal;
use crate::stored;

/// Maximum number of separate ranges of applied numbers stored per member. Beyond it, the lowest
/// gap counts as applied. A proposal in that gap is no longer applied, and its client is told that
/// the outcome is unknown.
const RANGES_MAX: usize = 1_024;
/// Maximum number of earlier runs stored per member. The log already orders all entries of a run
/// before those of the next; this is an additional safeguard.
const EARLIER_RUNS_MAX: usize = 8;

/// Identifies a proposal that was made through another member, uniquely in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalId {
    /// The member that waits for the result.
    pub member: u64,
    /// 0 if the member had not applied the feature level that introduces runs when it encoded the
    /// proposal.
    pub run: u64,
    pub number: u64,
    /// The member sends no lower number of this run again.
    pub floor: u64,
}

/// Decision about a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Apply it.
    First,
    /// Skip it: it was applied, or its member has given it up.
    Repeated,
}

/// The applied proposals of all members. Those of removed members are kept, because a last proposal
/// may arrive late.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Proposals {
    members: BTreeMap<u64, MemberProposals>,
}

/// The applied proposals of one member.
#[derive(Clone, Debug, Default, PartialEq)]
struct MemberProposals {
    run: u64,
    /// All lower numbers count as applied.
    floor: u64,
    /// Applied numbers above the floor, as ascending half-open ranges. No range touches another or
    /// the floor.
    ranges: Vec<Range<u64>>,
    earlier_runs: Vec<u64>,
}

/// A member's applied proposals before an admission.
pub struct AdmissionUndo {
    member: u64,
    applied: Option<MemberProposals>,
}

impl Proposals {
    /// Checks whether a proposal is a duplicate, and records it as applied if not. Every proposal
    /// from an earlier run of its member counts as a duplicate. So does one without a run ID (0),
    /// which only old logs contain: its member sent it again with a run.
    pub fn deduplicate(&mut self, id: ProposalId) -> Admission {
        if id.run == 0 {
            return Admission::Repeated;
        }

        let applied = self.members.entry(id.member).or_default();
        if applied.earlier_runs.contains(&id.run) {
            return Admission::Repeated;
        }
        if applied.run != id.run {
            applied.start_run(id.run, id.floor);
        }

        applied.raise_floor(id.floor);
        let is_first = applied.insert(id.number);
        if is_first { Admission::First } else { Admission::Repeated }
    }

    /// Saves the set of a member's applied proposals, so that [`Proposals::roll_back`] can restore
    /// it.
    pub fn checkpoint(&self, member: u64) -> AdmissionUndo {
        AdmissionUndo { member, applied: self.members.get(&member).cloned() }
    }

    pub fn roll_back(&mut self, undo: AdmissionUndo) {
        match undo.applied {
            Some(applied) => self.members.insert(undo.member, applied),
            None => self.members.remove(&undo.member),
        };
    }

    /// Returns the write that stores a member's applied proposals.
    pub fn write(&self, member: u64) -> Option<Write> {
        let applied = self.members.get(&member)?;
        let value = Some(Bytes::from(applied.to_stored().encode_to_vec()));
        Some(Write::Meta { key: stored::proposals_key(member), value })
    }

    pub fn restore(&mut self, member: u64, stored: AppliedProposals) -> Result<(), Fatal> {
        self.members.insert(member, MemberProposals::from_stored(stored)?);
        Ok(())
    }
}

impl MemberProposals {
    /// Resets the state after the member has restarted with a new `run` id. Remembers the previous
    /// id, to reject delayed proposals from before the restart.
    fn start_run(&mut self, run: u64, floor: u64) {
        let mut earlier_runs = std::mem::take(&mut self.earlier_runs);
        // Run 0 means that the member has made no proposal yet.
        if self.run != 0 {
            earlier_runs.push(self.run);
        }
        let excess = earlier_runs.len().saturating_sub(EARLIER_RUNS_MAX);
        earlier_runs.drain(..excess);

        *self = MemberProposals { run, floor, ranges: Vec::new(), earlier_runs };
    }

    /// Counts all numbers below `floor` as applied.
    fn raise_floor(&mut self, floor: u64) {
        if floor <= self.floor {
            return;
        }

        self.floor = floor;
        let below = self.ranges.partition_point(|range| range.end < floor);
        self.ranges.drain(..below);
        self.merge_into_floor();
    }

    /// Marks a proposal number as applied. Returns false if it was already applied.
    fn insert(&mut self, number: u64) -> bool {
        if number < self.floor {
            return false;
        }

        // The number lies before the range at `next`, and in or after the range that precedes it.
        let next = self.ranges.partition_point(|range| range.start <= number);
        let previous_end = self.ranges[..next].last().map(|range| range.end);
        if previous_end.is_some_and(|end| number < end) {
            return false;
        }

        // Extend or join the neighbouring ranges.
        let joins_previous = previous_end == Some(number);
        let joins_next = self.ranges.get(next).is_some_and(|range| range.start == number + 1);
        match (joins_previous, joins_next) {
            (true, true) => {
                let absorbed = self.ranges.remove(next);
                self.ranges[next - 1].end = absorbed.end;
            }
            (true, false) => self.ranges[next - 1].end = number + 1,
            (false, true) => self.ranges[next].start = number,
            (false, false) => self.ranges.insert(next, number..number + 1),
        }

        // With too many ranges, the lowest gap counts as applied.
        if self.ranges.len() > RANGES_MAX {
            self.floor = self.ranges[0].start;
        }
        self.merge_into_floor();
        true
    }

    /// Advances the floor past the first range of applied numbers if there is no gap between them.
    fn merge_into_floor(&mut self) {
        if let Some(first) = self.ranges.first()
            && first.start <= self.floor
        {
            self.floor = self.floor.max(first.end);
            self.ranges.remove(0);
        }
    }

    /// Encodes each range as the gap before it and its length, which keeps the varints short.
    fn to_stored(&self) -> AppliedProposals {
        let mut previous_end = self.floor;
        let mut ranges = Vec::with_capacity(2 * self.ranges.len());
        for Range { start, end } in &self.ranges {
            ranges.extend([start - previous_end, end - start]);
            previous_end = *end;
        }

        let MemberProposals { run, floor, earlier_runs, .. } = self.clone();
        AppliedProposals { run, floor, ranges, earlier_runs }
    }

    /// Decodes the stored form, in which each range is a pair of the preceding gap and the length.
    fn from_stored(stored: AppliedProposals) -> Result<MemberProposals, Fatal> {
        let AppliedProposals { run, floor, ranges: lengths, earlier_runs } = stored;
        let damaged = || Fatal("the stored record of applied proposals is damaged".into());

        let mut end = floor;
        let mut ranges = Vec::with_capacity(lengths.len() / 2);
        for pair in lengths.chunks(2) {
            let &[gap, length] = pair else { return Err(damaged()) };
            let start = end.checked_add(gap).ok_or_else(damaged)?;
            end = start.checked_add(length).ok_or_else(damaged)?;
            ranges.push(start..end);
        }

        Ok(MemberProposals { run, floor, ranges, earlier_runs })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MEMBER: u64 = 0xa;

    fn id(run: u64, number: u64, floor: u64) -> ProposalId {
        ProposalId { member: MEMBER, run, number, floor }
    }

    fn round_trip(proposals: &Proposals) -> Proposals {
        let mut restored = Proposals::default();
        for member in proposals.members.keys() {
            let Some(Write::Meta { value: Some(value), .. }) = proposals.write(*member) else {
                panic!("a member that proposed has a record");
            };
            restored
                .restore(*member, AppliedProposals::decode(value).expect("the record was just encoded"))
                .expect("the record was just encoded");
        }
        restored
    }

    #[test]
    fn each_number_is_admitted_once_in_any_order() {
        let mut proposals = Proposals::default();
        let mut seen = BTreeSet::new();
        let mut rng = 7_u64;

        for step in 0..20_000 {
            // A linear congruential generator, whose high bits are the most random.
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let floor = 1_000 + step / 20;
            let number = floor + (rng >> 33) % 300;

            let expected = if seen.insert(number) { Admission::First } else { Admission::Repeated };
            assert_eq!(proposals.deduplicate(id(1_000, number, floor)), expected, "{number}");
            if step % 1_000 == 0 {
                assert_eq!(round_trip(&proposals), proposals);
            }
        }
    }

    #[test]
    fn consecutive_numbers_only_raise_the_floor() {
        let mut proposals = Proposals::default();
        for number in 5..500 {
            assert_eq!(proposals.deduplicate(id(5, number, 5)), Admission::First);
        }

        let applied = &proposals.members[&MEMBER];
        assert_eq!((applied.floor, applied.ranges.len()), (500, 0));
    }

    #[test]
    fn proposal_below_floor_is_skipped() {
        let mut proposals = Proposals::default();
        assert_eq!(proposals.deduplicate(id(5, 9, 8)), Admission::First);
        assert_eq!(proposals.deduplicate(id(5, 7, 5)), Admission::Repeated);
        assert_eq!(proposals.deduplicate(id(5, 8, 5)), Admission::First);
    }

    #[test]
    fn new_run_supersedes_earlier_runs() {
        let mut proposals = Proposals::default();
        for run in [900, 5, 70] {
            assert_eq!(proposals.deduplicate(id(run, run, run)), Admission::First);
        }

        for run in [900, 5] {
            assert_eq!(proposals.deduplicate(id(run, run + 1, run)), Admission::Repeated);
        }
        assert_eq!(proposals.deduplicate(id(70, 71, 70)), Admission::First);
        assert_eq!(round_trip(&proposals), proposals);
    }

    #[test]
    fn admission_is_per_member_and_requires_a_run() {
        let mut proposals = Proposals::default();
        assert_eq!(proposals.deduplicate(id(5, 5, 5)), Admission::First);
        assert_eq!(proposals.deduplicate(ProposalId { member: 0xb, ..id(5, 5, 5) }), Admission::First);
        assert_eq!(proposals.deduplicate(id(0, 6, 0)), Admission::Repeated);
    }

    #[test]
    fn stored_ranges_are_bounded() {
        let mut proposals = Proposals::default();
        let numbers = |upto: u64| (0..upto).map(|number| 10 + 2 * number);

        for number in numbers(3 * RANGES_MAX as u64) {
            assert_eq!(proposals.deduplicate(id(5, number, 5)), Admission::First);
        }
        assert_eq!(proposals.members[&MEMBER].ranges.len(), RANGES_MAX);

        for number in numbers(3 * RANGES_MAX as u64) {
            assert_eq!(proposals.deduplicate(id(5, number, 5)), Admission::Repeated);
        }
    }

    #[test]
    fn damaged_record_is_rejected() {
        for ranges in [vec![1], vec![u64::MAX, u64::MAX]] {
            let stored = AppliedProposals { run: 1, floor: 5, ranges, earlier_runs: Vec::new() };
            assert!(MemberProposals::from_stored(stored).is_err());
        }
    }
}
