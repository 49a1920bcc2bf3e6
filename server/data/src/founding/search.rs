//! The memory of a candidate between two rounds of queries: the invitations that it sends or has
//! received.
//!
//! Lists of members go stale, so an empty member may not know the address of the seed. The seed
//! therefore *invites* the members of its own list, by sending its address with its queries. A member
//! that was invited never founds an empty cluster, and a seed counts only invited members. Nor does a
//! member that a cluster has called, as one that has grown calls its first member.

use tenure_proto::internal::DescribeRequest;

use super::{Candidate, Data, Decision, Response, Wait};
use crate::ids::ClusterId;
use crate::urls::Address;

/// Maximum number of addresses that an empty member learns from invitations.
pub const INVITERS_MAX: usize = 16;

/// A candidate's search for its cluster.
#[derive(Clone, Debug)]
pub struct Search {
    pub candidate: Candidate,
    /// False for an empty member whose `--initial-cluster-state` is not `new`.
    may_found: bool,
    /// For a seed: the previous round has shown no rival, so this one carries invitations.
    is_inviting: bool,
    /// For a seed: the previous round allowed it to found its cluster.
    was_free: bool,
    /// For an empty member: the members that have invited it, and the seeds that it has seen.
    inviters: Vec<Address>,
    /// For an empty member: a cluster that has called it as one of its members.
    pub caller: Option<ClusterId>,
}

impl Search {
    pub fn new(candidate: Candidate, may_found: bool) -> Search {
        Search {
            candidate,
            may_found,
            is_inviting: false,
            was_free: false,
            inviters: Vec::new(),
            caller: None,
        }
    }

    /// Records an invitation. A seed ignores it.
    pub fn accept(&mut self, inviter: Address) {
        let is_new = !inviter.overlaps(&self.candidate.address) && !self.inviters.contains(&inviter);
        if is_new && self.is_empty() && self.inviters.len() < INVITERS_MAX {
            self.inviters.push(inviter);
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self.candidate.data, Data::Empty)
    }

    /// Returns the addresses to query, like [`Candidate::addresses`].
    pub fn addresses(&self, responses: &[Response]) -> Vec<Address> {
        self.with_inviters().addresses(responses)
    }

    /// Returns the members to invite in this round.
    pub fn invitees(&self) -> impl Iterator<Item = &Address> {
        self.candidate.members.iter().filter(|member| self.is_inviting && **member != self.candidate.address)
    }

    /// Returns this round's query for `address`.
    pub fn request(&self, address: &Address) -> DescribeRequest {
        let is_invited = self.invitees().any(|invitee| invitee == address);
        let inviter = if is_invited { self.candidate.address.to_strings() } else { Vec::new() };
        DescribeRequest { inviter, ..DescribeRequest::default() }
    }

    /// Ends a round. Call [`Search::accept`] first for all invitations received so far.
    pub fn decide(&mut self, responses: &[Response]) -> Decision {
        if self.is_empty() {
            return self.decide_without_data(responses);
        }

        // Beside a rival, an invitation could take a member that is meant for that cluster.
        let decision = self.candidate.decide(responses);
        let has_rival = matches!(decision, Decision::Refuse(..) | Decision::Wait(Wait::ExistingData(..)));
        self.is_inviting = !has_rival;

        // Two rounds must agree. The second carries the invitations, and reveals a member that joined
        // another cluster between two responses of the first.
        let was_free = std::mem::replace(&mut self.was_free, decision == Decision::Found);
        match decision {
            Decision::Found if !was_free && self.invitees().count() > 0 => Decision::Wait(Wait::Inviting),
            decision => decision,
        }
    }

    fn decide_without_data(&mut self, responses: &[Response]) -> Decision {
        // A cluster that this member's own flags lead to comes before any invitation.
        let decision = self.candidate.decide(&self.found_by_flags(responses));
        if matches!(decision, Decision::Join(_) | Decision::Wait(Wait::Unlisted(_))) {
            return decision;
        }

        // An inviter that is silent may only be paused or restarting.
        let is_silent = |inviter: &&Address| responses.iter().all(|response| response.address != **inviter);
        let silent = self.inviters.iter().find(is_silent).cloned();

        match (self.with_inviters().decide(responses), silent) {
            (decision @ Decision::Join(_), _) => decision,
            (Decision::Wait(Wait::Seed(seed)), _) | (_, Some(seed)) => {
                self.accept(seed.clone());
                Decision::Wait(Wait::Seed(seed))
            }
            (decision @ (Decision::Found | Decision::Wait(Wait::AllEmpty { .. } | Wait::Member(_))), _) => {
                match self.caller {
                    _ if !self.may_found => Decision::Wait(Wait::Cluster),
                    Some(cluster) => Decision::Wait(Wait::Called(cluster)),
                    None => decision,
                }
            }
            (decision, _) => decision,
        }
    }

    fn with_inviters(&self) -> Candidate {
        let mut candidate = self.candidate.clone();
        candidate.configured.extend(self.inviters.iter().cloned());
        candidate
    }

    /// Returns the responses that this member would have received without invitations.
    fn found_by_flags(&self, responses: &[Response]) -> Vec<Response> {
        let mut found = Vec::new();
        loop {
            let addresses = self.candidate.addresses(&found);
            let reached = responses.iter().filter(|response| addresses.contains(&response.address));
            if reached.clone().count() == found.len() {
                return found;
            }
            found = reached.cloned().collect();
        }
    }
}
