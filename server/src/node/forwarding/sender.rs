//! The task that sends this member's proposals to the leader, which may be this member itself. It
//! decides when and to which member; `PendingProposals` tracks the outcomes.

use std::error::Error;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_grpc::internal::forwarding_client::ForwardingClient;
use tenure_grpc::root_cause;
use tenure_proto::internal::refused_proposal::Reason;
use tenure_proto::internal::{ForwardedProposals, RefusedProposal, RefusedProposals};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;
use tonic::transport::Channel;

use super::REFUSALS_MAX;
use super::leader_stream::request_channel;
use super::pending::{Outgoing, PendingProposals, Refusal};
use crate::peers::{Peers, Purpose};
use crate::raft::{Consensus, LeaderTerm, Leadership, Unavailable};
use crate::runtime::clock::Clock;

/// Delay after a leader was unreachable or refused proposals.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval between two checks for expired proposals.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

pub struct Sender {
    pub pending: Arc<PendingProposals>,
    pub consensus: Consensus,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
}

impl Sender {
    /// Sends pending proposals to the leader and times out old ones, until Raft stops.
    pub async fn run(self) {
        let mut leadership = self.consensus.leadership();
        tokio::select! {
            biased;
            () = self.expire() => {}
            () = self.send(&mut leadership) => {}
        }
    }

    async fn expire(&self) {
        loop {
            self.pending.expire(self.clock.now_ms());
            tokio::time::sleep(EXPIRY_INTERVAL).await;
        }
    }

    /// Sends proposals to the current leader, starting over after a failure or a change of leader.
    async fn send(&self, leadership: &mut watch::Receiver<Leadership>) {
        let mut failed_leader = None;
        loop {
            let current = *leadership.borrow_and_update();
            let sending = async {
                match current.leader_term() {
                    Some(leader_term) if current.is_leader => self.propose(leader_term).await,
                    Some(leader_term) if leader_term.member != self.peers.local_id().0 => {
                        let is_retry = failed_leader == Some(leader_term);
                        let Err(status) = self.stay_connected(leader_term, is_retry).await;
                        failed_leader = Some(leader_term);
                        self.peers.detect_removal(&status);
                        let cause = status.source().map_or_else(|| status.message().to_owned(), root_cause);
                        self.consensus.link_failed(leader_term.member, cause);
                    }
                    // There is no leader to send to, so wait for the leadership to change.
                    _ => std::future::pending().await,
                }
                tokio::time::sleep(RETRY_DELAY).await;
            };

            let has_changed = |other: &Leadership| {
                (other.leader_term(), other.is_leader) != (current.leader_term(), current.is_leader)
            };
            tokio::select! {
                biased;
                changed = leadership.wait_for(has_changed) => if changed.is_err() { return },
                () = sending => {}
            }
        }
    }

    /// Forwards proposals until either of the two connections to the leader fails.
    ///
    /// Renewals and reads use a second connection, which is monitored with an idle stream. The
    /// leader can therefore take an open proposal stream to mean that both connections work.
    /// `is_retry` is true if an earlier attempt with this leader has failed.
    async fn stay_connected(&self, leader_term: LeaderTerm, is_retry: bool) -> Result<!, Status> {
        // No request is ever sent. Holding `_open` keeps the idle stream open.
        let (_open, requests) = request_channel();
        let request = self.peers.request_to(leader_term.member, requests);
        let mut client = self.client(leader_term, Purpose::Forwarding)?;
        let mut idle_call: BoxFuture<'_, _> = Box::pin(client.read_index(request));

        // On a retry, check the second connection before forwarding. The first attempt opens both
        // streams concurrently, so that writes resume quickly after an election.
        if is_retry {
            let opened = idle_call.await?;
            idle_call = Box::pin(std::future::ready(Ok(opened)));
        }

        let idle_stream_failed = async {
            idle_call.await?.into_inner().message().await?;
            Err(Status::unavailable("the leader closed the stream"))
        };
        tokio::select! {
            biased;
            // New calls go to the new address, so these streams no longer show that they get through.
            () = self.peers.moved(leader_term.member) => Err(Status::unavailable("the leader's peer URLs have changed")),
            failure = self.forward(leader_term) => failure,
            failure = idle_stream_failed => failure,
        }
    }

    fn client(&self, leader_term: LeaderTerm, purpose: Purpose) -> Result<ForwardingClient<Channel>, Status> {
        let channel = self.peers.channel(leader_term.member, purpose);
        channel
            .map(ForwardingClient::new)
            .ok_or_else(|| Status::unavailable("the leader's address is unknown"))
    }

    /// Sends proposals to a leader on another member until that fails. Also resends those that were
    /// lost on an earlier stream to the same leader.
    async fn forward(&self, leader_term: LeaderTerm) -> Result<!, Status> {
        let mut client = self.client(leader_term, Purpose::Bulk)?;
        let unconfirmed = self.pending.sent_to(leader_term);
        let pending = self.pending.clone();
        let batches = stream::poll_fn(move |context| {
            let batch = pending.poll_batch(leader_term, context);
            batch.map(|batch| Some(encode_batch(leader_term, batch)))
        });

        // The connection owns the request stream. Dropping `_open` on return ends that stream.
        let (_open, closed) = oneshot::channel::<()>();
        let request = self.peers.request_to(leader_term.member, batches.take_until(closed));
        let mut refusals = client.propose(request).await?.into_inner();

        // The first message says where the entries from earlier streams end in the leader's log.
        let handshake = refusals.message().await?.filter(|first| first.term == leader_term.term);
        let Some(earlier_end) = handshake.and_then(|first| first.earlier_end) else {
            return Err(Status::unavailable("the leader is in a different term"));
        };
        // While this guard lives, the health monitor counts the leader as reachable.
        let _link = self.consensus.link(leader_term.member);

        let receive_refusals = async {
            while let Some(RefusedProposals { refused, .. }) = refusals.message().await? {
                let is_leader = self.handle_refusals(refused, leader_term);
                if !is_leader {
                    break;
                }
            }
            Err(Status::unavailable("the peer is no longer the leader"))
        };
        tokio::select! {
            biased;
            failure = receive_refusals => failure,
            never = self.resend_lost(unconfirmed, leader_term, earlier_end) => match never {},
        }
    }

    /// Retries or fails each refused proposal. Returns false if `leader` is no longer the leader.
    fn handle_refusals(&self, refused: Vec<RefusedProposal>, leader: LeaderTerm) -> bool {
        let mut is_leader = true;
        for proposal in refused {
            let refusal = match proposal.reason() {
                Reason::Busy => Refusal::Busy,
                Reason::Unknown | Reason::NotLeader => {
                    is_leader = false;
                    Refusal::NotLeader
                }
            };
            self.pending.refuse(proposal.number, leader, refusal);
        }
        is_leader
    }

    /// Waits until the log is applied up to `end`, then resends the `unconfirmed` proposals that
    /// are still pending, since they never reached the log. Never returns, so that the other
    /// branches of the caller's `select!` keep running.
    async fn resend_lost(&self, unconfirmed: Vec<u64>, leader_term: LeaderTerm, end: u64) -> ! {
        if !unconfirmed.is_empty() {
            // Once the log is applied up to `end`, the proposals that are still pending were lost.
            let is_applied = self.consensus.applied().wait_for(|index| *index >= end).await.is_ok();
            if is_applied {
                self.pending.resend(&unconfirmed, leader_term);
            }
        }

        std::future::pending().await
    }

    /// Submits the queued proposals to the local Raft node, after this member became the leader.
    /// Returns when leadership is lost or Raft stops.
    async fn propose(&self, leader_term: LeaderTerm) {
        let unconfirmed = self.pending.sent_to(leader_term);
        let end = match self.consensus.leader_log_end().await {
            Ok((term, end)) if term == leader_term.term => end,
            Ok(_) | Err(_) => return,
        };

        let (refusal_sender, mut refusals) = mpsc::channel(REFUSALS_MAX);
        let proposing = async {
            loop {
                let batch = poll_fn(|context| self.pending.poll_batch(leader_term, context)).await;
                let proposed = self.propose_batch(batch, leader_term, &refusal_sender);
                if proposed.is_err() {
                    return;
                }
            }
        };

        tokio::select! {
            biased;
            Some(number) = refusals.recv() => {
                self.pending.refuse(number, leader_term, Refusal::NotLeader);
                while let Ok(number) = refusals.try_recv() {
                    self.pending.refuse(number, leader_term, Refusal::NotLeader);
                }
            }
            never = self.resend_lost(unconfirmed, leader_term, end) => match never {},
            () = proposing => {}
        }
    }

    /// Submits a batch to the local Raft node, and fails the proposals that it does not accept.
    /// Raft reports later refusals to `refusal_sender`. Returns an error only if Raft has stopped.
    fn propose_batch(
        &self,
        batch: Vec<Outgoing>,
        leader_term: LeaderTerm,
        refusal_sender: &mpsc::Sender<u64>,
    ) -> Result<(), Unavailable> {
        for Outgoing { proposal, .. } in batch {
            let Some(trailer) = ProposalTrailer::decode(&proposal) else { continue };
            // `PendingProposals` already holds the reserved capacity.
            let reservation = Box::new(());
            let number = trailer.number;
            let proposed = self.consensus.propose_for(
                leader_term,
                Proposal(proposal),
                number,
                refusal_sender,
                reservation,
            );
            match proposed {
                Ok(()) => {}
                Err(Unavailable::Stopped) => return Err(Unavailable::Stopped),
                Err(_) => self.pending.refuse(number, leader_term, Refusal::Busy),
            }
        }
        Ok(())
    }
}

fn encode_batch(leader_term: LeaderTerm, batch: Vec<Outgoing>) -> ForwardedProposals {
    let deferrable = batch.iter().zip(0..).filter(|(outgoing, _)| outgoing.deferrable);
    ForwardedProposals {
        term: leader_term.term,
        deferrable: deferrable.map(|(_, position)| position).collect(),
        payloads: batch.into_iter().map(|outgoing| outgoing.proposal).collect(),
    }
}
