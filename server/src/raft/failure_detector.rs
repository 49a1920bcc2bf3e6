//! Replaces a leader whose process has ended at once, instead of after the election timeout.
//!
//! When a process ends, its kernel closes its connections and refuses new ones. So a member whose
//! stream from the leader has ended tries to connect to it, and a refusal means that the leader no
//! longer runs. A paused leader still accepts connections, as does one behind a network that resets
//! them, and a machine without power does not respond. The election timeout decides about these. A
//! firewall that resets and rejects connections looks like an ended process, and a proxy hides one.
//! A leader that is restarted before the voters have tried to connect tells them so itself.
//!
//! A member that was refused *suspects* the leader, until it can reach the leader again or an
//! election timeout has passed. Meanwhile it grants votes despite the leader's lease, and asks the
//! voters for pre-votes. It campaigns only once a quorum has granted them. So a leader that a
//! majority can reach stays, whatever a single member believes.
//!
//! openraft learns nothing of a suspicion. It could drop the leader's lease, but would not restore
//! it for the rest of the term, so that false alarms would add up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, ready};
use futures::stream::{self, FuturesUnordered, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tenure_data::ids::MemberId;
use tenure_proto::majority;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Raft;
use super::network::{self, Inbound};
use super::own_vote::OwnVote;
use super::types::{Membership, TypeConfig, Vote};
use crate::peers::Peers;

/// Number of attempts to connect. The kernel may close a process's port some time after its
/// connections.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Time in which the voters learn that the leader has ended, as a fraction of the election timeout.
const DETECTION_DIVISOR: u32 = 100;
/// The voters ask for votes one after another, so that they do not split them. This is the pause
/// between two of them, as a fraction of the election timeout: one round trip, if the timeout is
/// ten of them, as etcd advises.
const STAGGER_DIVISOR: u32 = 10;

/// Handle to the task, which ends with the last handle or with consensus.
#[derive(Clone)]
pub struct FailureDetector {
    stream_ended: mpsc::Sender<()>,
    resigned: mpsc::Sender<Vote>,
    raft: Raft,
    own_vote: OwnVote,
    /// The vote of the leader that is suspected.
    suspected: Arc<Mutex<Option<Vote>>>,
}

/// Triggers a check of the leader when it is dropped.
pub struct WatchedStream(mpsc::Sender<()>);

impl Drop for WatchedStream {
    fn drop(&mut self) {
        // A full channel means that a check is already pending.
        let _ = self.0.try_send(());
    }
}

impl FailureDetector {
    /// Spawns the task that starts an early election when the leader exits or resigns.
    pub fn start(raft: Raft, peers: Peers, inbound: Inbound, own_vote: OwnVote) -> FailureDetector {
        let (stream_ended, mut streams) = mpsc::channel(1);
        let (resigned, mut resignations) = mpsc::channel(1);
        let detector = FailureDetector {
            stream_ended,
            resigned,
            raft: raft.clone(),
            own_vote,
            suspected: Arc::default(),
        };
        let suspected = detector.suspected.clone();

        tokio::spawn(async move {
            loop {
                let leader_vote = tokio::select! {
                    biased;
                    vote = resignations.recv() => vote,
                    vote = wait_for_leader_exit(&raft, &peers, &mut streams) => vote,
                };
                let Some(leader_vote) = leader_vote else { return };

                *suspected.lock() = Some(leader_vote);
                replace_leader(&raft, &peers, &inbound, leader_vote).await;
                *suspected.lock() = None;
            }
        });
        detector
    }

    /// Responds to a request for a vote. The leader's lease does not count for a transfer, or if the
    /// leader is suspected. That is safe because no read relies on the lease.
    pub async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
        is_transfer: bool,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        // The message does not name the leader that transfers, so it counts for the current one.
        // A candidate that campaigns after its timeout or a restart does not mark its request.
        let vote = self.raft.metrics().borrow_watched().vote;
        request.leadership_transfer_from = (is_transfer || self.suspects(vote)).then_some(vote);
        self.raft.vote(request).await
    }

    /// Responds to a request for a pre-vote. The lease of a suspected leader does not count, but an
    /// election that this member protects does.
    pub async fn pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let mut response = self.raft.pre_vote(request.clone()).await?;

        let is_eligible = request.vote.leader_id.term > response.vote.leader_id.term
            && request.last_log_id >= response.last_log_id;
        response.vote_granted |= is_eligible && self.suspects(response.vote);
        response.vote_granted &= !self.own_vote.is_protecting();
        Ok(response)
    }

    fn suspects(&self, leader_vote: Vote) -> bool {
        *self.suspected.lock() == Some(leader_vote)
    }

    /// Returns a guard for an inbound stream. Dropping it triggers a check of the leader.
    pub fn watch_stream(&self) -> WatchedStream {
        WatchedStream(self.stream_ended.clone())
    }

    /// Reports that the leader with this vote has been restarted.
    pub fn resigned(&self, vote: Vote) {
        // If this fails, the election timeout applies.
        let _ = self.resigned.try_send(vote);
    }
}

/// Notifies the voters that this member, the leader under `vote`, has restarted, so that they can
/// hold an election immediately. Campaigns itself if none of them does.
pub async fn announce_restart(raft: Raft, peers: Peers, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    let stored = raft.with_raft_state(|state| state.membership_state.effective().clone()).await?;
    let voters = other_voters(&peers, stored.membership());
    join_all(voters.iter().map(|voter| network::resign(&peers, *voter, vote))).await;

    // Give each voter time to campaign first. A changed vote means that one of them has.
    sleep(peers.response_timeout() / STAGGER_DIVISOR * voters.len() as u32).await;
    let current = raft.with_raft_state(|state| state.vote_ref().leader_id).await?;
    if !voters.is_empty() && current == vote.leader_id {
        let pre_vote = true;
        raft.trigger().elect(pre_vote).await?;
    }
    Ok(())
}

/// Returns the voters except this member, and tells `peers` their addresses.
fn other_voters(peers: &Peers, membership: &Membership) -> Vec<u64> {
    let voters: Vec<u64> = membership.voter_ids().filter(|id| *id != peers.local_id().0).collect();
    for (id, peer) in membership.nodes().filter(|(id, _)| voters.contains(id)) {
        peers.set_addresses(*id, &peer.peer_urls);
    }
    voters
}

/// Probes the leader each time an inbound stream ends. Returns the leader's vote once the leader
/// refuses connections, or `None` if the channel closes.
async fn wait_for_leader_exit(
    raft: &Raft,
    peers: &Peers,
    stream_ended: &mut mpsc::Receiver<()>,
) -> Option<Vote> {
    loop {
        stream_ended.recv().await?;
        let vote = raft.metrics().borrow_watched().vote;
        let leader = vote.leader_id.node_id;
        // A vote is committed once its candidate has won the election.
        if vote.committed && leader != peers.local_id().0 && has_exited(peers, leader).await {
            return Some(vote);
        }
    }
}

/// Returns whether the leader refuses a connection within [`ATTEMPTS`] attempts.
async fn has_exited(peers: &Peers, leader: u64) -> bool {
    for _ in 0..ATTEMPTS {
        match timeout(peers.response_timeout(), peers.refuses_connections(leader)).await {
            Ok(true) => return true,
            Ok(false) => sleep(RETRY_DELAY).await,
            // The host is down or partitioned. Leave that case to the election timeout.
            Err(_) => return false,
        }
    }
    false
}

/// Tries to replace a suspected leader. Returns when an election has begun, when the leader turns
/// out to run, or after one election timeout, when a normal election starts.
async fn replace_leader(raft: &Raft, peers: &Peers, inbound: &Inbound, leader_vote: Vote) {
    // A changed vote means that another election has already begun.
    if raft.metrics().borrow_watched().vote != leader_vote {
        return;
    }

    let leader = leader_vote.leader_id.node_id;
    tracing::warn!(
        leader = %MemberId(leader), address = peers.urls(leader),
        "the leader's process has ended, or a firewall rejects connections to it; starting an election"
    );

    let campaign_and_wait = async {
        // A member with a stalled disk only votes.
        if !inbound.is_stalled() {
            campaign(raft, peers, leader_vote).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = wait_for_new_vote(raft, leader_vote) => {}
        () = wait_for_leader_return(peers, inbound, leader) => {
            tracing::info!(leader = %MemberId(leader), "the leader is reachable again; no election is needed");
        }
        () = sleep(peers.response_timeout()) => {}
        () = campaign_and_wait => {}
    }
}

/// Asks for pre-votes until a quorum grants them, then starts an election. The voters take turns in
/// the order of their IDs. Does nothing on a learner.
async fn campaign(raft: &Raft, peers: &Peers, leader_vote: Vote) {
    let local_id = peers.local_id().0;
    let voters: Vec<u64> = raft.voter_ids().filter(|id| *id != leader_vote.leader_id.node_id).collect();
    let Some(rank) = voters.iter().position(|id| *id == local_id) else { return };

    let stagger = peers.response_timeout() / STAGGER_DIVISOR;
    let first_delay = peers.response_timeout() / DETECTION_DIVISOR + stagger * rank as u32;
    let period = stagger * voters.len() as u32;
    let starts = stream::unfold(first_delay, |delay| async move {
        sleep(delay).await;
        Some(((), period))
    });

    // Rounds overlap, so that neither a distant nor a hung voter delays the next one.
    let rounds =
        starts.map(|()| wins_pre_vote(raft, peers, leader_vote)).buffer_unordered(STAGGER_DIVISOR as usize);
    rounds.any(ready).await;

    // Submit a transfer on the leader's behalf, which openraft ignores if the vote has changed.
    // After a failure, the election timeout applies.
    let _ = raft.handle_transfer_leader(TransferLeaderRequest::new(leader_vote, local_id, None)).await;
}

/// Returns whether a quorum would elect this member as the successor of the suspected leader.
async fn wins_pre_vote(raft: &Raft, peers: &Peers, leader_vote: Vote) -> bool {
    let local_id = peers.local_id().0;
    let stored = raft.metrics().borrow_watched().membership_config.clone();
    let last_log_id = raft.data_metrics().borrow_watched().last_log;
    let request = &VoteRequest::new(Vote::new(leader_vote.leader_id.term + 1, local_id), last_log_id);

    let mut responses: FuturesUnordered<_> = other_voters(peers, stored.membership())
        .into_iter()
        .filter(|voter| *voter != leader_vote.leader_id.node_id)
        .map(|voter| async move { network::grants_pre_vote(peers, voter, request).await.then_some(voter) })
        .collect();

    let mut granted = BTreeSet::from([local_id]);
    let is_quorum = |granted: &BTreeSet<u64>| {
        let mut configurations = stored.membership().get_joint_config().iter();
        configurations.all(|voters| voters.intersection(granted).count() >= majority(voters.len()))
    };
    while !is_quorum(&granted) {
        let Some(voter) = responses.next().await else { return false };
        granted.extend(voter);
    }
    true
}

/// Waits until the leader sends a heartbeat and no longer refuses connections. Neither suffices: a
/// heartbeat can outlive its sender, and a restarted leader accepts connections.
async fn wait_for_leader_return(peers: &Peers, inbound: &Inbound, leader: u64) {
    loop {
        inbound.next_heartbeat().await;
        if !peers.refuses_connections(leader).await {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits until this member has voted for or follows another leader, or consensus has ended.
async fn wait_for_new_vote(raft: &Raft, leader_vote: Vote) {
    let mut metrics = raft.server_metrics();
    while metrics.borrow_watched().vote == leader_vote && metrics.changed().await.is_ok() {}
}
