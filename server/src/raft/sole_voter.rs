//! Tells whether this member is the cluster's only voter. No other member can then become the
//! leader, so reads need no proof of leadership.
//!
//! A membership takes effect when it is written to the log, before any other member can receive it.
//! The log reports it here first, so the flag is cleared before a new voter can take part in an
//! election.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::types::Membership;

/// A flag that is set while this member is the only voter. Clones share it.
#[derive(Clone)]
pub struct SoleVoter {
    /// This member.
    pub member: u64,
    /// Number of changes. It is odd while this member is the only voter.
    changes: Arc<AtomicU64>,
}

impl SoleVoter {
    pub fn new(member: u64) -> SoleVoter {
        SoleVoter { member, changes: Arc::default() }
    }

    /// Returns a number for the current period in which this member is the only voter, or `None` if
    /// there may be others.
    pub fn period(&self) -> Option<u64> {
        Some(self.changes.load(Ordering::Acquire)).filter(|changes| changes % 2 == 1)
    }

    /// Returns whether `leader` is this member and other voters follow it.
    pub fn leads_others(&self, leader: u64) -> bool {
        leader == self.member && self.period().is_none()
    }

    /// Follows a membership that is about to be written to the log. If this member made itself the
    /// only voter, the others can no longer elect anyone. If another leader did, that leader may
    /// still have writes that this member lacks.
    pub fn on_membership(&self, leader: u64, membership: &Membership) {
        self.set(leader == self.member && membership.voter_ids().eq([self.member]));
    }

    /// Begins a period at the start, when the log names this member as the only voter.
    pub fn begin(&self) {
        self.set(true);
    }

    /// Ends the period, because entries were cut off and with them perhaps a membership.
    pub fn end(&self) {
        self.set(false);
    }

    fn set(&self, is_sole_voter: bool) {
        // All changes come from the thread that runs consensus.
        if self.period().is_some() != is_sole_voter {
            self.changes.fetch_add(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::types::Peer;

    fn membership(voters: &[u64]) -> Membership {
        voters.iter().map(|voter| (*voter, Peer::default())).collect::<BTreeMap<_, _>>().into()
    }

    #[test]
    fn sole_voter_period_ends_with_a_second_voter_and_is_not_reused() {
        let sole_voter = SoleVoter::new(1);
        assert_eq!(sole_voter.period(), None);

        sole_voter.on_membership(1, &membership(&[1]));
        let first = sole_voter.period();
        assert!(first.is_some());
        sole_voter.on_membership(1, &membership(&[1]));
        assert_eq!(sole_voter.period(), first);

        sole_voter.on_membership(1, &membership(&[1, 2]));
        assert_eq!(sole_voter.period(), None);

        sole_voter.on_membership(1, &membership(&[1]));
        assert!(sole_voter.period() > first);

        sole_voter.end();
        assert_eq!(sole_voter.period(), None);
    }

    #[test]
    fn membership_from_another_leader_starts_no_period() {
        let sole_voter = SoleVoter::new(1);
        sole_voter.on_membership(2, &membership(&[1]));
        assert_eq!(sole_voter.period(), None);

        sole_voter.on_membership(1, &membership(&[2]));
        assert_eq!(sole_voter.period(), None);
    }
}
