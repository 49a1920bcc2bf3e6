//! Tells whether this member is the cluster's only voter. No other member can then become the
//! leader, so reads need no leadership confirmation.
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

    /// Returns `Some` if this member is known to be the only voter. The value is the change
    /// counter, which is odd in that state and differs each time the state is entered.
    pub fn period(&self) -> Option<u64> {
        Some(self.changes.load(Ordering::Acquire)).filter(|changes| changes % 2 == 1)
    }

    /// Returns whether `leader` is this member and other voters follow it.
    pub fn leads_others(&self, leader: u64) -> bool {
        leader == self.member && self.period().is_none()
    }

    /// Updates the flag for a membership entry by `leader` that is about to be appended. Only this
    /// member's own entries can set the flag, as another leader may have unreplicated writes.
    pub fn on_membership(&self, leader: u64, membership: &Membership) {
        self.set(leader == self.member && membership.voter_ids().eq([self.member]));
    }

    /// Sets the flag. Called at startup if the log names this member as the only voter.
    pub fn begin(&self) {
        self.set(true);
    }

    /// Clears the flag. Called on log truncation, which may remove a membership entry.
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
    fn sole_voter_period_requires_this_member_as_leader_and_only_voter() {
        let sole_voter = SoleVoter::new(1);
        sole_voter.on_membership(2, &membership(&[1]));
        assert_eq!(sole_voter.period(), None);

        sole_voter.on_membership(1, &membership(&[2]));
        assert_eq!(sole_voter.period(), None);
    }
}
