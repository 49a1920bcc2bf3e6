//! Decides whether a member with an unused log may take part in Raft.
//!
//! It first asks all others whether they know it, and gives up if one does. Once those that respond
//! form a quorum with it, they store its incarnation. So before its first vote or acknowledgement,
//! a quorum can refuse any later incarnation. docs/reference/guarantees.md describes the limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::data_dir::{Identity, Origin};
use tenure_data::ids::MemberId;
use tenure_proto::internal::{ClusterDescription, DescribeRequest};
use tenure_proto::majority;

use super::{Error, check_cluster, check_first_start, describe};
use crate::peers::Peers;
use crate::peers::incarnations::Stage;
use crate::runtime::clock::Clock;
use crate::transport::net::Net;

/// The delay between two rounds of requests doubles from the first value to the second.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_millis(250);

/// Responses by member id.
type Responses = BTreeMap<u64, ClusterDescription>;

/// A member's attempt to enter its cluster.
pub struct Admission<'a> {
    identity: &'a Identity,
    peers: &'a Peers,
    net: &'a Arc<dyn Net>,
    clock: &'a dyn Clock,
    /// Peer URLs and voters by the newest membership seen so far, and its applied index.
    members: BTreeMap<u64, Vec<String>>,
    voters: Vec<u64>,
    applied: u64,
}

impl<'a> Admission<'a> {
    pub fn new(
        identity: &'a Identity,
        peers: &'a Peers,
        net: &'a Arc<dyn Net>,
        clock: &'a dyn Clock,
    ) -> Self {
        let members = identity.first_members.clone();
        let voters = members.keys().copied().collect();
        Admission { identity, peers, net, clock, members, voters, applied: 0 }
    }

    /// Waits until a quorum has stored this member's incarnation (the random id of its Raft log).
    /// Calls `claim` once to claim the data directory, before sending the incarnation to any peer.
    pub async fn run<E: From<Error>>(
        mut self,
        grace: Duration,
        claim: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut claim = Some(claim);
        let mut known_incarnations = self.peers.incarnations().known();
        let mut delay = DELAY_MIN;
        let grace_ends_ms = self.clock.now_ms() + grace.as_millis() as u64;

        loop {
            let mut responses = self.query_members().await?;

            // The slowest member to start may be the only one with data. Before bootstrapping a
            // cluster, wait up to `grace` for all members to respond.
            let have_all_responded = self.members.keys().all(|id| self.is_present(*id, &responses));
            let is_cluster_running = responses.values().any(|response| !response.voters.is_empty());
            let may_proceed =
                have_all_responded || is_cluster_running || self.clock.now_ms() >= grace_ends_ms;
            if may_proceed && self.is_quorum(&responses) {
                if let Some(claim) = claim.take() {
                    claim()?;
                }
                responses = self.register(&responses).await?;
                // Checked again, because only the members that stored the incarnation count now.
                if self.is_quorum(&responses) {
                    return Ok(());
                }
            }

            // Retry early if a peer registers its incarnation: that peer has just found a quorum.
            let _ = tokio::time::timeout(delay, known_incarnations.changed()).await;
            delay = (2 * delay).min(DELAY_MAX);
        }
    }

    /// Queries all members. Repeats until the responses no longer change the list of members.
    async fn query_members(&mut self) -> Result<Responses, Error> {
        loop {
            let queried = self.members.clone();
            let responses = self.send(DescribeRequest::default(), |_| true).await?;
            for response in responses.values() {
                self.update_membership(response);
            }
            if self.members == queried {
                return Ok(responses);
            }
        }
    }

    /// Adopts the membership in a response if it is newer than the known one.
    fn update_membership(&mut self, response: &ClusterDescription) {
        if response.applied <= self.applied || response.members.is_empty() {
            return;
        }

        self.applied = response.applied;
        self.members.extend(response.members.iter().map(|member| (member.id, member.peer_urls.clone())));
        self.members.retain(|member, _| !response.removed.contains(member));
        self.voters = response.voters.clone();
    }

    /// Asks the members in `responded` to store this member's incarnation, and returns the
    /// responses that confirm it.
    ///
    /// Also merges the incarnations that the peers know into the local table. Fails if a peer knows
    /// another incarnation of this member.
    async fn register(&self, responded: &Responses) -> Result<Responses, Error> {
        let incarnations = self.peers.incarnations();
        incarnations.set_stage(Stage::Registering);

        let responses = self.send(registration_request(self.peers), |id| responded.contains_key(&id)).await?;
        let mut confirmations = Responses::new();
        for (id, response) in responses {
            let is_stored = response.incarnations.contains_key(&self.identity.member.0);
            let is_merged = incarnations.merge(MemberId(id), &response.incarnations).is_ok();
            if is_stored && is_merged {
                confirmations.insert(id, response);
            }
        }

        incarnations.flushed().await;
        // Merging sets this stage if a peer knows another incarnation of this member.
        if incarnations.stage() == Stage::Refused {
            return Err(Error::AlreadyBootstrapped(self.identity.member));
        }
        Ok(confirmations)
    }

    /// Sends `request` to the selected peers concurrently. Fails if a response shows that this
    /// member must not start.
    async fn send(
        &self,
        request: DescribeRequest,
        selected: impl Fn(u64) -> bool,
    ) -> Result<Responses, Error> {
        let Identity { cluster, member: local_id, origin, .. } = *self.identity;
        let mut calls = Vec::new();
        for (&id, urls) in &self.members {
            if id != local_id.0 && selected(id) {
                let call = describe(urls, request.clone(), self.net, self.peers.response_timeout());
                calls.push(async move { Some((id, call.await.ok()?)) });
            }
        }

        let incarnation = self.peers.incarnations().known().borrow().get(&local_id.0).copied();
        let mut responses = Responses::new();
        for (id, response) in join_all(calls).await.into_iter().flatten() {
            if origin == Origin::Founded {
                check_cluster(cluster, &response)?;
            }
            check_first_start(self.identity, incarnation, &response)?;

            // A different member may be listening at the address; its response does not count.
            if response.cluster == cluster.0 && response.member == id {
                self.peers.secret().require_digest(response.secret_digest.to_vec());
                responses.insert(id, response);
            }
        }
        Ok(responses)
    }

    fn is_present(&self, member: u64, responses: &Responses) -> bool {
        member == self.identity.member.0 || responses.contains_key(&member)
    }

    fn is_quorum(&self, responses: &Responses) -> bool {
        let present = self.voters.iter().filter(|voter| self.is_present(**voter, responses));
        present.count() >= majority(self.voters.len())
    }
}

/// Builds a request that asks a peer to store the incarnations known to this member.
pub fn registration_request(peers: &Peers) -> DescribeRequest {
    let incarnations = peers.incarnations().table_for_peers();
    DescribeRequest {
        cluster: peers.cluster().0,
        member: peers.local_id().0,
        incarnations,
        inviter: Vec::new(),
    }
}
