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
use tenure_state::{LeaseId, Millis};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use super::super::SharedLessor;
use super::{LEASES_AT_ONCE, to_wire};
use crate::bulk;
use crate::node::forwarding::leader_stream::{LeaderStream, request_channel};
use crate::node::forwarding::renewals::{RenewalBatch, Renewals};
use crate::peers::{Lane, Peers};
use crate::raft::{Consensus, LeaderTerm, Unavailable};

/// Delay before the next request to a voter that failed to respond.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of checks per election timeout for voters with incomplete records and for a round that
/// takes too long.
const LOOKS: u32 = 2;

/// Handle for submitting renewals. Clones share their state.
#[derive(Clone)]
pub struct RenewalBroadcast {
    counting: Arc<SharedLessor>,
    consensus: Consensus,
    peers: Peers,
    batch: Arc<Mutex<RenewalBatch<()>>>,
    come: Arc<Notify>,
}

impl RenewalBroadcast {
    pub fn new(shared_lessor: Arc<SharedLessor>, consensus: Consensus, peers: Peers) -> RenewalBroadcast {
        RenewalBroadcast {
            counting: shared_lessor,
            consensus,
            peers,
            batch: Arc::default(),
            come: Arc::default(),
        }
    }

    /// Waits until a majority of the voters has recorded, after this call, that these leases may
    /// last their TTL from then. Fails if this member does not lead, or is no longer sure to.
    pub async fn tell(&self, ids: &[LeaseId]) -> Result<(), Unavailable> {
        let leader = self.record_locally(ids.iter().copied())?;
        if self.consensus.voters() == [leader.member] {
            return Ok(());
        }

        let receiver = self.batch.lock().add(ids);
        self.come.notify_one();
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// Records renewals on this member, which is a voter too. Returns the leadership for which it
    /// tracks deadlines.
    fn record_locally(&self, ids: impl IntoIterator<Item = LeaseId>) -> Result<LeaderTerm, Unavailable> {
        let mut lessor = self.counting.lessor.lock();
        let term = lessor.term().ok_or(Unavailable::LeaderChanged)?;
        let leader = LeaderTerm { term, member: self.peers.own().0 };
        if self.consensus.vote() != leader {
            return Err(Unavailable::LeaderChanged);
        }

        lessor.renewal_announced(ids, self.counting.now());
        Ok(leader)
    }

    /// Keeps this member's records as a voter complete while it leads. They are separate from its
    /// deadlines as the leader.
    pub async fn sync_own_records(&self) {
        loop {
            tokio::time::sleep(self.peers.answer_timeout() / LOOKS).await;
            let Ok(leader) = self.record_locally([]) else { continue };

            let resets = self.counting.lessor.lock().record_status().resets;
            let mut after = self.sync_own_part(leader, resets, None);
            while after.is_some() {
                bulk::turn().await;
                after = self.sync_own_part(leader, resets, after);
            }
        }
    }

    /// Copies the next batch of the leader's deadlines to the records. Returns where to continue.
    fn sync_own_part(&self, leader: LeaderTerm, resets: u64, after: Option<LeaseId>) -> Option<LeaseId> {
        let applied = *self.consensus.applied().borrow();
        let mut lessor = self.counting.lessor.lock();
        let status = lessor.record_status();

        // A later leader may already have sent this member newer times.
        let is_leader = lessor.term() == Some(leader.term) && self.consensus.vote() == leader;
        if !is_leader || status.complete || status.resets != resets {
            return None;
        }

        let now = self.counting.now();
        let times = lessor.lease_sync(after, LEASES_AT_ONCE, now)?;
        lessor.apply_sync(resets, applied, &times, times.is_empty(), now);
        times.last().map(|last| last.id)
    }

    /// Runs the task that sends to the voters.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(self.peers.answer_timeout() / LOOKS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let submitted = self.come.clone();
        let mut broadcaster = Broadcaster {
            broadcast: self,
            leader: LeaderTerm::default(),
            voters: Vec::new(),
            idle: BTreeMap::new(),
            spoken_to: BTreeSet::new(),
            answers: FuturesUnordered::new(),
            round: None,
            rounds: 0,
        };

        loop {
            tokio::select! {
                biased;
                Some((voter, round, result)) = broadcaster.answers.next() => broadcaster.listen(voter, round, result),
                () = submitted.notified() => {}
                _ = ticks.tick() => broadcaster.look(),
            }
            broadcaster.begin();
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
    spoken_to: BTreeSet<u64>,
    /// Responses in flight, each with the number of its round. `None` if the request carried no
    /// renewals.
    answers: FuturesUnordered<BoxFuture<'static, (Voter, Option<u64>, Heard)>>,
    round: Option<Round>,
    /// Number of rounds started so far.
    rounds: u64,
}

type Heard = Result<WitnessResponse, Status>;

struct Round {
    waiting: Vec<Renewals<()>>,
    renewed: Vec<i64>,
    /// Other voters to which the round was sent.
    told: BTreeSet<u64>,
    /// Number of voters that have recorded the round.
    noted: usize,
    until: Millis,
}

impl Broadcaster {
    /// Starts the next round if renewals wait and no round is in flight.
    fn begin(&mut self) {
        while self.round.is_none() {
            let waiting = self.broadcast.batch.lock().take();
            if waiting.is_empty() {
                return;
            }

            let ids = || waiting.iter().flat_map(|renewals| renewals.ids.iter().copied());
            let leader = match self.broadcast.record_locally(ids()) {
                Ok(leader) => leader,
                Err(unavailable) => {
                    settle(waiting, Err(unavailable));
                    continue;
                }
            };

            let renewed: Vec<i64> = ids().map(|id| id.0).collect();
            self.rounds += 1;
            self.update_voters(leader);
            let acks = usize::from(self.voters.contains(&leader.member));
            let timeout_ms = self.broadcast.peers.answer_timeout().as_millis() as u64;
            let deadline = self.broadcast.counting.now().plus(timeout_ms);
            self.round =
                Some(Round { waiting, renewed, told: BTreeSet::new(), noted: acks, until: deadline });

            self.send_round();
            self.complete_if_recorded();
        }
    }

    /// Runs periodically. Fails a round that takes too long, and finds voters with incomplete
    /// records.
    fn look(&mut self) {
        let now = self.broadcast.counting.now();
        if let Some(round) = self.round.take_if(|round| round.until <= now) {
            settle(round.waiting, Err(Unavailable::TimedOut));
        }

        // Only a leader has deadlines to send.
        let Ok(leader) = self.broadcast.record_locally([]) else { return };
        if self.round.is_none() && self.broadcast.counting.lessor.lock().has_report() {
            self.update_voters(leader);
            self.send_round();
        }
    }

    fn update_voters(&mut self, leader: LeaderTerm) {
        self.leader = leader;
        self.voters = self.broadcast.consensus.voters();

        let voters = &self.voters;
        self.idle.retain(|member, voter| voters.contains(member) && voter.leader == leader);
        for member in voters.iter().filter(|member| **member != leader.member) {
            if !self.spoken_to.contains(member) {
                self.idle.entry(*member).or_insert_with(|| Voter::new(*member, leader));
            }
        }
    }

    /// Sends a request to every idle voter: the current round, or an empty one to learn the state
    /// of its records.
    fn send_round(&mut self) {
        for (_, voter) in std::mem::take(&mut self.idle) {
            if let Some(voter) = self.tell(voter) {
                self.send_to(voter, Vec::new(), None);
            }
        }
    }

    /// Sends the current round to a voter. Returns the voter if there is no round or it has been
    /// sent already.
    fn tell(&mut self, voter: Voter) -> Option<Voter> {
        if let Some(round) = &mut self.round
            && self.voters.contains(&voter.member)
            && round.told.insert(voter.member)
        {
            let renewed = round.renewed.clone();
            let round = self.rounds;
            self.send_to(voter, renewed, Some(round));
            return None;
        }
        Some(voter)
    }

    fn send_to(&mut self, mut voter: Voter, renewed: Vec<i64>, round: Option<u64>) {
        let sync = voter.next_sync(&self.broadcast);
        let request = WitnessRequest { term: voter.leader.term, renewed, sync };
        self.spoken_to.insert(voter.member);

        let peers = self.broadcast.peers.clone();
        self.answers.push(Box::pin(async move {
            let result = voter.ask(&peers, request).await;
            if result.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
            (voter, round, result)
        }));
    }

    fn listen(&mut self, mut voter: Voter, round: Option<u64>, result: Heard) {
        let member = voter.member;
        self.spoken_to.remove(&member);

        let is_current_round = round == Some(self.rounds);
        match result {
            Ok(response) => {
                voter.record_answer(&response, *self.broadcast.consensus.applied().borrow());
                if is_current_round && let Some(round) = &mut self.round {
                    round.noted += 1;
                }
                self.complete_if_recorded();
            }
            Err(status) => {
                tracing::debug!(member = %MemberId(member), %status, "cannot replicate lease renewals to a voter");
                voter = Voter::new(member, self.leader);
                if is_current_round && let Some(round) = &mut self.round {
                    round.told.remove(&member);
                }
            }
        }

        if voter.leader != self.leader {
            voter = Voter::new(member, self.leader);
        }
        let Some(voter) = self.tell(voter) else { return };

        let has_queued = !self.broadcast.batch.lock().is_empty();
        let is_syncing = matches!(voter.sync, SyncProgress::Goes { .. });
        if is_syncing && !has_queued && self.broadcast.counting.lessor.lock().has_report() {
            self.send_to(voter, Vec::new(), None);
        } else {
            self.idle.insert(member, voter);
        }
    }

    /// Completes the round's renewals if a majority has recorded them. If the voters have changed
    /// meanwhile, the renewals are submitted again.
    fn complete_if_recorded(&mut self) {
        let majority = self.voters.len() / 2 + 1;
        let Some(round) = self.round.take_if(|round| round.noted >= majority) else { return };
        if self.broadcast.consensus.voters() == self.voters {
            settle(round.waiting, Ok(()));
        } else {
            self.broadcast.batch.lock().add_again(round.waiting);
        }
    }
}

/// Another voter, from the leader's point of view.
struct Voter {
    member: u64,
    leader: LeaderTerm,
    asking: LeaderStream<WitnessRequest, WitnessResponse>,
    sync: SyncProgress,
}

/// Progress of sending the current lease times to a voter.
#[derive(Clone, Copy)]
enum SyncProgress {
    /// The voter's records are complete, as far as is known.
    None,
    /// The voter must first apply the log up to `until`, so that it does not later take old grants
    /// for new ones. `resets` identifies the period of its records.
    Waits { resets: u64, until: u64 },
    /// The next part starts after this lease.
    Goes { resets: u64, after: Option<LeaseId> },
}

impl Voter {
    fn new(member: u64, leader: LeaderTerm) -> Voter {
        Voter { member, leader, asking: LeaderStream::default(), sync: SyncProgress::None }
    }

    /// Returns the next part of the current lease times. It must be sent before anything that the
    /// leader learns later.
    fn next_sync(
        &mut self,
        RenewalBroadcast { counting: shared_lessor, consensus, .. }: &RenewalBroadcast,
    ) -> Option<LeaseSync> {
        let SyncProgress::Goes { resets, after } = self.sync else { return None };
        let applied = *consensus.applied().borrow();
        let leases = shared_lessor.lessor.lock().lease_sync(after, LEASES_AT_ONCE, shared_lessor.now())?;

        let is_last = leases.len() < LEASES_AT_ONCE;
        self.sync = match leases.last() {
            Some(lease) if !is_last => SyncProgress::Goes { resets, after: Some(lease.id) },
            _ => SyncProgress::None,
        };
        Some(LeaseSync { resets, leases: leases.iter().map(to_wire).collect(), last: is_last, applied })
    }

    async fn ask(&mut self, peers: &Peers, message: WitnessRequest) -> Heard {
        let exchange = async {
            let target = LeaderTerm { term: self.leader.term, member: self.member };
            if !self.asking.is_with(target) {
                let unknown = || Status::unavailable("the peer's address is unknown");
                let channel = peers.channel(self.member, Lane::Forwarding).ok_or_else(unknown)?;
                let (requests, receiver) = request_channel();
                let request = peers.address(self.member, receiver);
                let mut client = WitnessClient::new(channel);
                // Boxed, because the compiler otherwise cannot resolve the lifetimes.
                let call: BoxFuture<'_, _> = Box::pin(client.tell(request));
                self.asking.begin(target, requests, call.await?.into_inner());
            }
            self.asking.ask(message).await
        };

        let timed_out = |_| Err(Status::deadline_exceeded("the peer did not respond in time"));
        tokio::time::timeout(peers.answer_timeout(), exchange).await.unwrap_or_else(timed_out)
    }

    /// Updates the progress from a response. `applied` is the log index that the leader has
    /// applied.
    fn record_answer(&mut self, response: &WitnessResponse, applied: u64) {
        self.sync = match self.sync {
            _ if response.complete => SyncProgress::None,
            progress @ (SyncProgress::Waits { resets, .. } | SyncProgress::Goes { resets, .. })
                if resets == response.resets =>
            {
                progress
            }
            _ => SyncProgress::Waits { resets: response.resets, until: applied },
        };

        if let SyncProgress::Waits { resets, until } = self.sync
            && response.applied >= until
        {
            self.sync = SyncProgress::Goes { resets, after: None };
        }
    }
}

fn settle(waiting: Vec<Renewals<()>>, outcome: Result<(), Unavailable>) {
    for renewals in waiting {
        renewals.tell(outcome);
    }
}
