//! Lets an election finish however long its votes take to reach the disks.
//!
//! openraft's timers start before a vote is saved, and an uncommitted vote has no lease. On slow
//! disks, every election would thus be overtaken by the next. So a member *protects* the election
//! in which it votes: while it saves the vote, and for a few round trips after that, it neither
//! grants nor requests a pre-vote.
//!
//! The next election needs the pre-votes of a quorum. If these members have voted for a live
//! candidate, their votes were saved a while ago, so it has won and they have its heartbeats.

use std::time::Duration;

use tokio::sync::watch;

use super::types::Vote;

/// The protection after a save, as a fraction of the election timeout. It is shorter than openraft's
/// earliest retry, so that it delays nothing on quick disks.
const PROTECTION_DIVISOR: u32 = 3;

/// This member's latest vote, from the moment at which its save begins. Clones share their state.
#[derive(Clone)]
pub struct OwnVote {
    state: watch::Sender<State>,
    protection: Duration,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// `None` until the first vote since the start.
    vote: Option<Vote>,
    is_protecting: bool,
}

impl OwnVote {
    pub fn new(election_timeout: Duration) -> OwnVote {
        OwnVote { state: watch::Sender::default(), protection: election_timeout / PROTECTION_DIVISOR }
    }

    pub fn saving(&self, vote: Vote) {
        self.state.send_replace(State { vote: Some(vote), is_protecting: true });
    }

    /// Ends the protection: at once if the vote is committed, because the leader's lease takes over.
    pub fn saved(&self, vote: Vote) {
        let state = self.state.clone();
        let end = move || state.send_modify(|state| state.is_protecting &= state.vote != Some(vote));
        if vote.committed {
            return end();
        }

        let protected = tokio::time::sleep(self.protection);
        tokio::spawn(async move {
            protected.await;
            end();
        });
    }

    pub fn is_protecting(&self) -> bool {
        self.state.borrow().is_protecting
    }

    /// Returns whether this member has voted in an election whose winner it does not know.
    pub fn is_undecided(&self) -> bool {
        self.state.borrow().vote.is_some_and(|vote| !vote.committed)
    }

    /// Waits until the election of `candidacy` has been won or given up.
    pub async fn wait_for_end_of(&self, candidacy: Vote) {
        // This cannot fail while `self` holds the sender.
        let _ = self.state.subscribe().wait_for(|state| state.vote != Some(candidacy)).await;
    }
}
