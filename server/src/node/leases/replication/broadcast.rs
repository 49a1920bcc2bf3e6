//! Sends lease renewals to all voters and completes each one once a majority has recorded it. One
//! round runs at a time, and renewals that arrive meanwhile share the next. A slow or unreachable
//! voter misses rounds, which is harmless because a majority has the records. Between rounds,
//! voters that have lost their records receive the current times.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::witness_client::WitnessClient;
use tenure_proto::internal::{LeaseSync, WitnessRequest, WitnessResponse};
use tenure_proto::majority;
use tenure_state::{LeaseId, Millis};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use super::super::SharedLessor;
use super::{LEASES_PER_MESSAGE, to_wire};
use crate::node::forwarding::leader_stream::{LeaderStream, request_channel};
use crate::node::forwarding::renewals::{RenewalBatch, Renewals};
use crate::peers::{Peers, Purpose};
use crate::raft::{Consensus, LeaderTerm, Unavailable};
use crate::runtime::bulk;

/// Delay before the next request to a voter that failed to respond.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of checks per election timeout for voters with incomplete records and for a round that
/// takes too long.
const CHECKS_PER_TIMEOUT: u32 = 2;

/// Handle for submitting renewals. Clones share their state.
#[derive(Clone)]
pub struct RenewalBroadcast {
    shared_lessor: Arc<SharedLessor>,
    consensus: Consensus,
    peers: Peers,
    batch: Arc<Mutex<RenewalBatch<()>>>,
    submitted: Arc<Notify>,
}

impl RenewalBroadcast {
    pub fn new(shared_lessor: Arc<SharedLessor>, consensus: Consensus, peers: Peers) -> RenewalBroadcast {
        RenewalBroadcast { shared_lessor, consensus, peers, batch: Arc::default(), submitted: Arc::default() }
    }

    /// Replicates the renewal of the given leases, and waits until a majority of voters has
    /// recorded it. Fails if this member is not the leader or the voters do not respond in time.
    pub async fn replicate(&self, ids: &[LeaseId]) -> Result<(), Unavailable> {
        let leader = self.record_locally(ids.iter().copied())?;
        // A sole voter is a majority by itself.
        if self.consensus.voters() == [leader.member] {
            return Ok(());
        }

        let receiver = self.batch.lock().add(ids);
        self.submitted.notify_one();
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// Records renewals in this member's own replica of the lease deadlines, and returns the
    /// current leader term. Fails if this member is not the leader.
    fn record_locally(&self, ids: impl IntoIterator<Item = LeaseId>) -> Result<LeaderTerm, Unavailable> {
        let mut lessor = self.shared_lessor.lessor.lock();
        let term = lessor.term().ok_or(Unavailable::LeaderChanged)?;
        let leader = LeaderTerm { term, member: self.peers.local_id().0 };
        if self.consensus.vote() != leader {
            return Err(Unavailable::LeaderChanged);
        }

        lessor.renewal_announced(ids, self.shared_lessor.now());
        Ok(leader)
    }

    /// Returns the current leader term. Fails if this member is not the leader.
    fn leader_term(&self) -> Result<LeaderTerm, Unavailable> {
        self.record_locally([])
    }

    /// Periodically refills the leader's own replica of the lease deadlines from its lease timers,
    /// if the replica is incomplete. Like every voter, the leader keeps one for its successor.
    pub async fn sync_local_records(&self) {
        loop {
            tokio::time::sleep(self.peers.response_timeout() / CHECKS_PER_TIMEOUT).await;
            let Ok(leader) = self.leader_term() else { continue };

            let resets = self.shared_lessor.lessor.lock().record_status().resets;
            let mut after = self.sync_local_batch(leader, resets, None);
            while after.is_some() {
                bulk::turn().await;
                after = self.sync_local_batch(leader, resets, after);
            }
        }
    }

    /// Copies one batch of deadlines from the lease timers to the local replica. Returns the lease
    /// to continue after, or `None` if the sync is finished or obsolete. It is obsolete once the
    /// leadership differs from `leader`, or the replica's reset count from `resets`.
    fn sync_local_batch(&self, leader: LeaderTerm, resets: u64, after: Option<LeaseId>) -> Option<LeaseId> {
        let applied = *self.consensus.applied().borrow();
        let mut lessor = self.shared_lessor.lessor.lock();
        let status = lessor.record_status();

        // A later leader may already have sent this member newer times.
        let is_leader = lessor.term() == Some(leader.term) && self.consensus.vote() == leader;
        if !is_leader || status.complete || status.resets != resets {
            return None;
        }

        let now = self.shared_lessor.now();
        let times = lessor.lease_sync(after, LEASES_PER_MESSAGE, now)?;
        let is_last = times.is_empty();
        lessor.apply_sync(resets, applied, &times, is_last, now);
        times.last().map(|last| last.id)
    }

    /// Replicates submitted renewals to the voters, one round at a time. Never returns.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(self.peers.response_timeout() / CHECKS_PER_TIMEOUT);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let submitted = self.submitted.clone();
        let mut broadcaster = Broadcaster {
            broadcast: self,
            leader: LeaderTerm::default(),
            voters: Vec::new(),
            idle: BTreeMap::new(),
            busy: BTreeSet::new(),
            responses: FuturesUnordered::new(),
            round: None,
            round_number: 0,
        };

        loop {
            tokio::select! {
                biased;
                Some((voter, round, result)) = broadcaster.responses.next() => broadcaster.on_response(voter, round, result),
                () = submitted.notified() => {}
                _ = ticks.tick() => broadcaster.on_tick(),
            }
            broadcaster.start_round();
        }
    }
}

/// State of the task.
struct Broadcaster {
    broadcast: RenewalBroadcast,
    /// Leadership at the last round or check.
    leader: LeaderTerm,
    voters: Vec<u64>,
    /// Voters without a request in flight.
    idle: BTreeMap<u64, Voter>,
    /// Voters with a request in flight.
    busy: BTreeSet<u64>,
    /// Responses in flight, each with the number of its round. `None` if the request carried no
    /// renewals.
    responses: FuturesUnordered<BoxFuture<'static, (Voter, Option<u64>, VoterResult)>>,
    round: Option<Round>,
    /// Number of the latest round.
    round_number: u64,
}

type VoterResult = Result<WitnessResponse, Status>;

struct Round {
    waiting: Vec<Renewals<()>>,
    renewed: Vec<i64>,
    /// Other voters to which the round was sent.
    sent_to: BTreeSet<u64>,
    /// Number of voters that have recorded the round.
    acks: usize,
    deadline: Millis,
}

impl Broadcaster {
    /// Starts the next round if renewals wait and no round is in flight.
    fn start_round(&mut self) {
        while self.round.is_none() {
            let waiting = self.broadcast.batch.lock().take();
            if waiting.is_empty() {
                return;
            }

            let ids = || waiting.iter().flat_map(|renewals| renewals.ids.iter().copied());
            let leader = match self.broadcast.record_locally(ids()) {
                Ok(leader) => leader,
                Err(unavailable) => {
                    complete_all(waiting, Err(unavailable));
                    continue;
                }
            };

            let renewed: Vec<i64> = ids().map(|id| id.0).collect();
            self.round_number += 1;
            self.update_voters(leader);
            // The leader has just recorded the round itself, which counts if it is a voter.
            let acks = usize::from(self.voters.contains(&leader.member));
            let timeout_ms = self.broadcast.peers.response_timeout().as_millis() as u64;
            let deadline = self.broadcast.shared_lessor.now().plus(timeout_ms);
            self.round = Some(Round { waiting, renewed, sent_to: BTreeSet::new(), acks, deadline });

            self.send_round();
            self.complete_if_recorded();
        }
    }

    /// Times out an overdue round, and probes idle voters for missing lease deadlines.
    fn on_tick(&mut self) {
        let now = self.broadcast.shared_lessor.now();
        if let Some(round) = self.round.take_if(|round| round.deadline <= now) {
            complete_all(round.waiting, Err(Unavailable::TimedOut));
        }

        // Only a leader has deadlines to send.
        let Ok(leader) = self.broadcast.leader_term() else { return };
        if self.round.is_none() && self.broadcast.shared_lessor.lessor.lock().has_report() {
            self.update_voters(leader);
            self.send_round();
        }
    }

    /// Adopts the current voters, and drops the idle streams of former voters and earlier terms.
    fn update_voters(&mut self, leader: LeaderTerm) {
        self.leader = leader;
        self.voters = self.broadcast.consensus.voters();

        let voters = &self.voters;
        self.idle.retain(|member, voter| voters.contains(member) && voter.leader == leader);
        for member in voters.iter().filter(|member| **member != leader.member) {
            if !self.busy.contains(member) {
                self.idle.entry(*member).or_insert_with(|| Voter::new(*member, leader));
            }
        }
    }

    /// Sends the current round to every idle voter. If there is nothing to send, sends an empty
    /// request instead, whose response shows whether the voter needs a sync.
    fn send_round(&mut self) {
        for (_, voter) in std::mem::take(&mut self.idle) {
            if let Some(voter) = self.try_send_round(voter) {
                self.send_to(voter, Vec::new(), None);
            }
        }
    }

    /// Sends the current round to `voter`. Hands `voter` back if there is no round, or if the round
    /// was already sent to that voter.
    fn try_send_round(&mut self, voter: Voter) -> Option<Voter> {
        let Some(round) = &mut self.round else { return Some(voter) };
        if !self.voters.contains(&voter.member) || round.sent_to.contains(&voter.member) {
            return Some(voter);
        }

        round.sent_to.insert(voter.member);
        let renewed = round.renewed.clone();
        let round_number = self.round_number;
        self.send_to(voter, renewed, Some(round_number));
        None
    }

    /// Starts a request with these renewals and the next part of the voter's sync, if there is one.
    /// `round` is the number of the renewals' round, or `None` for a request without renewals.
    fn send_to(&mut self, mut voter: Voter, renewed: Vec<i64>, round: Option<u64>) {
        debug_assert!(!self.busy.contains(&voter.member) && !self.idle.contains_key(&voter.member));
        debug_assert_eq!(voter.leader, self.leader);
        let sync = voter.next_sync(&self.broadcast);
        let request = WitnessRequest { term: voter.leader.term, renewed, sync };
        self.busy.insert(voter.member);

        let peers = self.broadcast.peers.clone();
        self.responses.push(Box::pin(async move {
            let result = voter.request(&peers, request).await;
            // The voter stays busy during the delay, which paces the retries.
            if result.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            (voter, round, result)
        }));
    }

    /// Handles a voter's response, then sends the voter another request or marks the voter idle. A
    /// successful response to the current round counts as an acknowledgement, and may complete the
    /// round.
    fn on_response(&mut self, mut voter: Voter, round: Option<u64>, result: VoterResult) {
        let member = voter.member;
        debug_assert!(self.busy.contains(&member));
        self.busy.remove(&member);

        let is_current_round = round == Some(self.round_number);
        match result {
            Ok(response) => {
                voter.update_sync(&response, *self.broadcast.consensus.applied().borrow());
                if is_current_round && let Some(round) = &mut self.round {
                    debug_assert!(round.sent_to.contains(&member) && round.acks < self.voters.len());
                    round.acks += 1;
                }
                self.complete_if_recorded();
            }
            Err(status) => {
                tracing::debug!(member = %MemberId(member), %status, "cannot replicate lease renewals to a voter");
                // Start over with a new stream, and allow the round to be resent.
                voter = Voter::new(member, self.leader);
                if is_current_round && let Some(round) = &mut self.round {
                    round.sent_to.remove(&member);
                }
            }
        }

        // The stream and the sync of an earlier term cannot be continued.
        if voter.leader != self.leader {
            voter = Voter::new(member, self.leader);
        }
        let Some(voter) = self.try_send_round(voter) else { return };

        // Continue a sync only while no renewals wait, because they take priority.
        let has_queued = !self.broadcast.batch.lock().is_empty();
        let is_syncing = matches!(voter.sync, SyncProgress::Sending { .. });
        if is_syncing && !has_queued && self.broadcast.shared_lessor.lessor.lock().has_report() {
            self.send_to(voter, Vec::new(), None);
        } else {
            self.idle.insert(member, voter);
        }
    }

    /// Completes the current round if a majority has acknowledged it. If the set of voters changed
    /// during the round, requeues the renewals instead.
    fn complete_if_recorded(&mut self) {
        let quorum = majority(self.voters.len());
        let Some(round) = self.round.take_if(|round| round.acks >= quorum) else { return };

        // A majority of an outdated set of voters proves nothing, so the round is then repeated.
        if self.broadcast.consensus.voters() == self.voters {
            complete_all(round.waiting, Ok(()));
        } else {
            self.broadcast.batch.lock().requeue(round.waiting);
        }
    }
}

/// Another voter, from the leader's point of view.
struct Voter {
    member: u64,
    leader: LeaderTerm,
    stream: LeaderStream<WitnessRequest, WitnessResponse>,
    sync: SyncProgress,
}

/// Progress of sending the current lease times to a voter.
#[derive(Clone, Copy)]
enum SyncProgress {
    /// The voter's records are complete, as far as is known.
    None,
    /// The voter must first apply the log up to `until`, so that it does not later take old grants
    /// for new ones. `resets` identifies the period of its records.
    Waiting { resets: u64, until: u64 },
    /// The next part starts after this lease.
    Sending { resets: u64, after: Option<LeaseId> },
}

impl Voter {
    fn new(member: u64, leader: LeaderTerm) -> Voter {
        Voter { member, leader, stream: LeaderStream::default(), sync: SyncProgress::None }
    }

    /// Returns the next batch of lease deadlines for this voter, if a sync is in progress. The
    /// batch must be sent before any later renewal. Advances the sync past the returned batch.
    fn next_sync(
        &mut self,
        RenewalBroadcast { shared_lessor, consensus, .. }: &RenewalBroadcast,
    ) -> Option<LeaseSync> {
        let SyncProgress::Sending { resets, after } = self.sync else { return None };
        let applied = *consensus.applied().borrow();
        let leases =
            shared_lessor.lessor.lock().lease_sync(after, LEASES_PER_MESSAGE, shared_lessor.now())?;

        let is_last = leases.len() < LEASES_PER_MESSAGE;
        self.sync = match leases.last() {
            Some(lease) if !is_last => SyncProgress::Sending { resets, after: Some(lease.id) },
            _ => SyncProgress::None,
        };
        Some(LeaseSync { resets, leases: leases.iter().map(to_wire).collect(), last: is_last, applied })
    }

    /// Sends a request, opening the stream if necessary, and waits up to one election timeout.
    async fn request(&mut self, peers: &Peers, message: WitnessRequest) -> VoterResult {
        let exchange = async {
            let target = LeaderTerm { term: self.leader.term, member: self.member };
            if !self.stream.is_open_to(target) {
                let unknown = || Status::unavailable("the peer's address is unknown");
                let channel = peers.channel(self.member, Purpose::Forwarding).ok_or_else(unknown)?;
                let (requests, receiver) = request_channel();
                let request = peers.request_to(self.member, receiver);

                let mut client = WitnessClient::new(channel);
                // Boxed, because the compiler otherwise cannot resolve the lifetimes.
                let call: BoxFuture<'_, _> = Box::pin(client.tell(request));
                let responses = call.await?.into_inner();
                self.stream.attach(target, requests, responses);
            }

            self.stream.request(message).await
        };

        let timed_out = |_| Err(Status::deadline_exceeded("the peer did not respond in time"));
        tokio::time::timeout(peers.response_timeout(), exchange).await.unwrap_or_else(timed_out)
    }

    /// Updates the sync state from the voter's response. `applied` is the leader's applied index.
    fn update_sync(&mut self, response: &WitnessResponse, applied: u64) {
        self.sync = match self.sync {
            _ if response.complete => SyncProgress::None,
            progress @ (SyncProgress::Waiting { resets, .. } | SyncProgress::Sending { resets, .. })
                if resets == response.resets =>
            {
                progress
            }
            // The voter has lost its lease deadlines, perhaps during a sync: start a new sync.
            _ => SyncProgress::Waiting { resets: response.resets, until: applied },
        };

        // Begin to send once the voter has caught up with the log.
        if let SyncProgress::Waiting { resets, until } = self.sync
            && response.applied >= until
        {
            self.sync = SyncProgress::Sending { resets, after: None };
        }
    }
}

fn complete_all(waiting: Vec<Renewals<()>>, outcome: Result<(), Unavailable>) {
    for renewals in waiting {
        renewals.complete(outcome);
    }
}
