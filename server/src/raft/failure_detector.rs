//! Replaces a leader whose process has ended at once, instead of after the election timeout.
//!
//! When a process ends, its kernel closes its connections and refuses new ones. So a member whose
//! stream from the leader has ended tries to connect to it, and a refusal means that the leader no
//! longer runs. A paused leader still accepts connections, as does one behind a network that resets
//! them, and a machine without power does not respond. The election timeout decides about these. A
//! firewall that resets and rejects connections looks like an ended process, and a proxy hides one.
//! A leader that is restarted before the voters have tried to connect tells them so itself.
//!
//! Each voter grants an early vote only if it has been refused itself. So a leader that a majority
//! can reach stays, whatever a single member believes.

use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tenure_data::ids::MemberId;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Raft;
use super::network::{self, Inbound};
use super::types::{TypeConfig, Vote};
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
    pub fn start(raft: Raft, peers: Peers, inbound: Inbound) -> FailureDetector {
        let (stream_ended, mut streams) = mpsc::channel(1);
        let (resigned, mut resignations) = mpsc::channel(1);

        tokio::spawn(async move {
            loop {
                let leader_vote = tokio::select! {
                    biased;
                    vote = resignations.recv() => vote,
                    vote = wait_for_leader_exit(&raft, &peers, &mut streams) => vote,
                };
                let Some(leader_vote) = leader_vote else { return };
                let replaced = replace_leader(&raft, &peers, leader_vote, inbound.is_stalled()).await;
                if replaced.is_err() {
                    return;
                }
            }
        });
        FailureDetector { stream_ended, resigned }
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
/// hold an election immediately. Campaigns itself if none of them does, as with older versions.
pub async fn announce_restart(raft: Raft, peers: Peers, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    let stored = raft.with_raft_state(|state| state.membership_state.effective().clone()).await?;
    let voters: Vec<u64> = stored.membership().voter_ids().filter(|id| *id != peers.local_id().0).collect();
    for (id, peer) in stored.membership().nodes().filter(|(id, _)| voters.contains(id)) {
        peers.set_addresses(*id, &peer.peer_urls);
    }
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

/// Starts an early election after the leader has exited: drops the leader lease, then campaigns
/// after a staggered delay. Gives up after one election timeout, when a normal election starts.
async fn replace_leader(
    raft: &Raft,
    peers: &Peers,
    leader_vote: Vote,
    stalled: bool,
) -> Result<(), Fatal<TypeConfig>> {
    // A changed vote means that another election has already begun.
    if raft.metrics().borrow_watched().vote != leader_vote {
        return Ok(());
    }

    let leader = leader_vote.leader_id.node_id;
    tracing::warn!(
        leader = %MemberId(leader), address = peers.urls(leader),
        "the leader's process has ended, or a firewall rejects connections to it; starting an election"
    );

    // openraft drops a leader's lease when the leader resigns, so submit a resignation without a
    // successor on the leader's behalf.
    let resignation = TransferLeaderRequest::new(leader_vote, leader, None);
    // A refusal means that there is a new leader already.
    let _ = raft.handle_transfer_leader(resignation).await?;

    // Voters campaign in the order of their IDs. Learners and stalled members do not campaign.
    let voters: Vec<u64> = raft.voter_ids().filter(|id| *id != leader).collect();
    let rank = voters.iter().position(|id| *id == peers.local_id().0);
    let Some(rank) = rank.filter(|_| !stalled) else { return Ok(()) };

    let election_timeout = peers.response_timeout();
    let mut delay = election_timeout / DETECTION_DIVISOR + election_timeout / STAGGER_DIVISOR * rank as u32;

    let campaign = async {
        while !wait_for_new_vote(raft, leader_vote, delay).await {
            let pre_vote = true;
            raft.trigger().elect(pre_vote).await?;
            delay = election_timeout / STAGGER_DIVISOR * voters.len() as u32;
        }
        Ok(())
    };
    timeout(election_timeout, campaign).await.unwrap_or(Ok(()))
}

/// Waits until this member has voted for or follows another leader. Returns false if that takes
/// longer than `max_wait`.
async fn wait_for_new_vote(raft: &Raft, leader_vote: Vote, max_wait: Duration) -> bool {
    let mut metrics = raft.server_metrics();
    let replaced =
        async { while metrics.borrow_watched().vote == leader_vote && metrics.changed().await.is_ok() {} };
    timeout(max_wait, replaced).await.is_ok()
}
