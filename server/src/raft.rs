//! Consensus: orders commands in the Raft log and applies them on every member. Only this module
//! uses openraft. The layers above use [`Consensus`], [`View`] and [`ApplyListener`].
//!
//! ```text
//!   propose ─► core task ─► log.rs ─► write-ahead log (its own thread: one fsync for all queued entries)
//!                                          │ durable
//!              apply task ◄────────────────┘
//!                 apply.rs: machine ─► store (its own thread, behind) ─► listener ─► response to the proposer
//! ```
//!
//! | task            | owns            | input                        | bound                    | when full            |
//! |-----------------|-----------------|------------------------------|--------------------------|----------------------|
//! | core (openraft)  | Raft's state    | proposals, read requests     | the node's admission     | refused before here  |
//! | apply (openraft) | the machine     | committed entries, from log  | store's backlog in bytes | waits for the disk   |
//! | log thread      | segment files   | entries, votes               | the node's admission     | refused before here  |
//! | store thread    | the database    | batches of writes            | bytes                    | apply waits          |
//! | replication, heartbeat (openraft, one of each per follower) | a stream to the follower | the log | the connection's window | stops reading |
//! | appending (one per incoming stream) | its requests | a leader's entries | 8 MiB not yet written | stops reading |
//! | heartbeat relay | the latest heartbeat | the leader's heartbeats | 4,096 waiting for the disk | keeps the latest |
//! | monitor         | the health      | disks, contacts, the clock   |                          |                      |
//! | log limit       |                 | the size of the log          |                          |                      |
//! | receiving a snapshot | a store being filled | chunks       | one at a time            | the sender waits     |

mod apply;
mod codec;
mod config;
mod contacts;
mod disks;
mod distance;
mod durable;
mod erased;
mod failure_detector;
mod handover;
mod health;
mod leadership;
mod log;
mod log_guard;
mod log_holds;
mod log_limit;
mod membership;
mod monitor;
mod network;
mod own_vote;
mod revocations;
mod runtime;
mod snapshot;
mod sole_voter;
mod store_reads;
#[cfg(test)]
mod suite;
mod types;
mod view;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, LinearizableReadError, RaftError};
use openraft::raft::ClientWriteResult;
use openraft::{LinearizerOption, ReadPolicy, ServerState};
use tenure_data::entry::Proposal;
use tenure_data::load;
use tenure_disk::wal::{Inspector, Wal};
use tenure_grpc::internal::replication_server::ReplicationServer;
use tenure_state::Position;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::unconstrained;

pub use apply::ApplyListener;
pub use contacts::Link;
pub use disks::Disk;
pub use health::{Health, Impairment};
pub use leadership::Leadership;
pub use membership::{Change, ChangeError, Follower, Participant, Roster};
pub use types::{Deferred, LeaderTerm, Reply, Reservation};
pub use view::{HistoryGuard, Pin, View};

use crate::metrics::Meters;
use crate::peers::Peers;
use apply::StateMachine;
use contacts::Contacts;
use durable::Durable;
use erased::Erased;
use failure_detector::FailureDetector;
use log_guard::LogGuard;
use log_holds::LogHolds;
use log_limit::LogLimit;
use own_vote::OwnVote;
use revocations::Revocations;
use sole_voter::SoleVoter;
use types::{CommittedLeaderId, Peer, ProposalResponder, TypeConfig};

/// Settings for this member's part in the consensus.
pub struct Options {
    pub member: u64,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    /// Number of entries after which a snapshot makes the state durable, so that older log entries
    /// can be purged.
    pub snapshot_entries: u64,
    /// Number of entries kept in the log behind a snapshot, so that a member that was away briefly
    /// catches up from the log.
    pub kept_entries: u64,
    /// Maximum size of these entries.
    pub kept_bytes: u64,
    pub pre_vote: bool,
    /// Value of `--leader-priority`.
    pub priority: u32,
    /// Maximum size of the newest records kept in memory, in bytes.
    pub record_bytes_max: usize,
    pub meters: Arc<Meters>,
}

/// Reason why a request got no response from the cluster. Each variant says whether a proposal may
/// have been written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// Refused before it was proposed: this member knows of no leader.
    NoLeader,
    /// Refused before it was proposed: too many requests are in progress.
    Busy,
    /// The leader changed during the request. Its outcome is unknown.
    LeaderChanged,
    /// No response in time. The outcome is unknown.
    TimedOut,
    /// No response in time, and the leader, or a quorum of the others, has been silent lately. The
    /// outcome is unknown.
    CutOff,
    /// This member is stopping, or had to stop. The outcome is unknown.
    Stopped,
}

/// Log indexes that this member has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub last: u64,
    pub committed: u64,
    pub applied: u64,
    pub purged: u64,
}

/// openraft's handle.
type Raft = Erased<openraft::Raft<TypeConfig, StateMachine>>;

/// Handle to this member's part in the consensus.
#[derive(Clone)]
pub struct Consensus {
    raft: Raft,
    peers: Peers,
    replication: ReplicationServer<network::Service>,
    leadership: watch::Receiver<Leadership>,
    health: watch::Receiver<Health>,
    applied: watch::Receiver<u64>,
    durable: Durable,
    sole_voter: SoleVoter,
    revocations: Revocations,
    contacts: Contacts,
    guard: LogGuard,
    /// Notified before each proposal.
    proposed: Arc<Notify>,
}

impl Consensus {
    /// Starts the Raft node from the existing log and state, along with its background tasks.
    pub async fn start(
        options: Options,
        wal: Wal,
        view: Arc<View>,
        listener: Arc<dyn ApplyListener>,
        peers: Peers,
    ) -> Result<Consensus, StartError> {
        let config = config::config(&options)?;
        load::check_consistency(&wal, view.store()).map_err(StartError::new)?;

        let holds = LogHolds::default();
        let snapshot_receiver =
            network::SnapshotReceiver { view: view.clone(), record_bytes_max: options.record_bytes_max };
        let sole_voter = SoleVoter::new(options.member);
        let inspector = wal.inspector();
        let own_vote = OwnVote::new(peers.response_timeout());
        let log = log::Log::new(wal, sole_voter.clone(), own_vote.clone());
        let guard = log.guard();
        let durable = log.durable();
        let revocations = log.revocations.clone();

        let machine = StateMachine::new(
            log.clone(),
            view.clone(),
            listener,
            options.record_bytes_max,
            holds.clone(),
            durable.clone(),
            options.meters.clone(),
        );
        let machine = machine.map_err(StartError::new)?;
        let applied = machine.applied_index();
        guard.set_applied_at_start(*applied.borrow());

        let contacts = Contacts::default();
        contacts.lock().priority = options.priority;
        let interval = Duration::from_millis(options.heartbeat_ms);
        let heartbeats = network::Heartbeats { interval, contacts: contacts.clone() };
        let network = network::Network::new(
            peers.clone(),
            heartbeats,
            own_vote.clone(),
            holds.clone(),
            options.meters.clone(),
        );
        let raft = openraft::Raft::new(options.member, config, network, log, machine).await;
        let raft = Raft::new(raft.map_err(StartError::new)?);
        let view = Arc::downgrade(&view);
        let kept_bytes = options.kept_bytes;
        tokio::spawn(LogLimit { raft: raft.clone(), wal: inspector.clone(), view, holds, kept_bytes }.run());

        let meters = options.meters.leaders.clone();
        let pre_vote = options.pre_vote;
        let parts = monitor::Parts { raft, peers, contacts, guard, own_vote, pre_vote, applied, meters };
        Ok(Consensus::supervise(parts, inspector, snapshot_receiver, durable, sole_voter, revocations))
    }

    /// Starts the tasks that detect failures, and returns the handle. If this member was the leader
    /// before its restart, also tells the voters to elect a new one.
    fn supervise(
        parts: monitor::Parts,
        wal: Inspector,
        snapshot_receiver: network::SnapshotReceiver,
        durable: Durable,
        sole_voter: SoleVoter,
        revocations: Revocations,
    ) -> Consensus {
        let monitor::Parts { raft, peers, contacts, guard, own_vote, applied, meters, .. } = parts.clone();

        // A committed vote for this member means that it was the leader before the restart.
        if let Some(vote) = wal.vote().filter(|vote| vote.committed && vote.node == peers.local_id().0) {
            tokio::spawn(failure_detector::announce_restart(
                raft.clone(),
                peers.clone(),
                codec::from_disk_vote(vote),
            ));
        }

        let view = Arc::downgrade(&snapshot_receiver.view);
        let health = monitor::start(parts, wal, view.clone());
        let leadership =
            leadership::track(raft.clone(), peers.clone(), view, health.clone(), contacts.clone(), meters);
        let inbound =
            network::Inbound::start(raft.clone(), guard.clone(), contacts.clone(), peers.response_timeout());
        let detector = FailureDetector::start(raft.clone(), peers.clone(), inbound.clone(), own_vote);
        let replication =
            network::Service::new(raft.clone(), peers.clone(), snapshot_receiver, inbound, detector);

        let proposed = Arc::default();
        Consensus {
            raft,
            peers,
            replication,
            leadership,
            health,
            applied,
            durable,
            sole_voter,
            revocations,
            contacts,
            guard,
            proposed,
        }
    }

    /// Returns the gRPC service that handles the other members' calls.
    pub fn replication(&self) -> ReplicationServer<network::Service> {
        self.replication.clone()
    }

    /// Initializes a new cluster with `members`. Every initial member must pass the same list. Does
    /// nothing if `members` is empty or Raft is already initialized.
    pub async fn bootstrap(&self, members: BTreeMap<u64, Vec<String>>) -> Result<(), StartError> {
        if members.is_empty() || self.raft.is_initialized().boxed().await.map_err(StartError::new)? {
            return Ok(());
        }

        let members: BTreeMap<u64, Peer> =
            members.into_iter().map(|(id, peer_urls)| (id, Peer { peer_urls, voter_wanted: true })).collect();
        match self.raft.initialize(members).boxed().await {
            // Another founder was faster, and its log has already arrived here.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(StartError::new(error)),
        }
    }

    /// If this member is the only voter, replays the committed entries and starts an election
    /// immediately. Otherwise does nothing, since the commit index must come from a leader.
    pub async fn recover(&self) -> Result<(), StartError> {
        let mut voters = self.raft.voter_ids();
        let is_sole_voter = voters.next() == Some(*self.raft.node_id()) && voters.next().is_none();
        if is_sole_voter {
            self.sole_voter.begin();
            self.raft.wait_for_recovery(None).boxed().await.map_err(StartError::new)?;
            let pre_vote = false;
            self.raft.trigger().elect(pre_vote).await.map_err(StartError::new)?;
        }
        Ok(())
    }

    /// Keeps this member from campaigning, because it is about to stop. On slow disks, its candidacy
    /// would overtake that of its successor.
    pub fn stop_campaigning(&self) {
        self.contacts.lock().is_leaving = true;
    }

    /// Starts a leadership transfer to voter `to`, or does nothing if this member is not the
    /// leader. Watch [`Consensus::leadership`] for the result.
    pub async fn transfer(&self, to: u64) -> Result<(), Unavailable> {
        self.contacts.lock().transferred_term = self.leadership.borrow().term;
        self.raft.trigger().transfer_leader(to).boxed().await.map_err(|_| Unavailable::Stopped)
    }

    /// Proposes a command. The returned future waits until it is committed and applied, and returns
    /// its outcome. `reservation` is dropped when the outcome is known, even if the caller has gone
    /// away long before.
    pub fn propose(
        &self,
        proposal: Proposal,
        reservation: Reservation,
    ) -> impl Future<Output = Result<Reply, Unavailable>> + Send + use<> {
        let (responder, outcome) = ProposalResponder::new(reservation);
        // Release the deferrable proposals, so that they share an fsync with this one.
        self.proposed.notify_waiters();
        let submitted = submit(self.raft.client_write_ff(proposal, Some(responder)));

        async move {
            submitted?;
            match outcome.await {
                Ok(Ok(written)) => Ok(written.data),
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(Unavailable::NoLeader),
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => Err(Unavailable::LeaderChanged),
                // Neither can happen here: this call changes no membership and sets no condition.
                Ok(Err(
                    ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_),
                )) => Err(Unavailable::Busy),
                Err(_) => Err(Unavailable::Stopped),
            }
        }
    }

    /// Proposes a command, and returns its position once it is committed, without waiting for
    /// apply.
    pub async fn commit(&self, proposal: Proposal) -> Result<Position, Unavailable> {
        let (proposer, committed) = oneshot::channel();
        submit(self.raft.client_write_ff(proposal, Some(ProposalResponder::Commit(Some(proposer)))))?;
        committed.await.map_err(|_| Unavailable::LeaderChanged)
    }

    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// Waits for the next proposal on this member, so that the caller can share its fsync.
    pub async fn next_proposal(&self) {
        self.proposed.notified().await;
    }

    /// Proposes a forwarded command, provided that `leader_term` is still current. If it is not,
    /// `number` is sent to `refused`. Success is not reported: the originating member learns the
    /// result when it applies the entry.
    pub fn propose_for(
        &self,
        leader_term: LeaderTerm,
        proposal: Proposal,
        number: u64,
        refused: &mpsc::Sender<u64>,
        reservation: Reservation,
    ) -> Result<(), Unavailable> {
        let is_refusal = |outcome: &ClientWriteResult<TypeConfig>| {
            matches!(outcome, Err(ClientWriteError::ForwardToLeader(_)))
        };

        // Release the deferrable proposals, so that they share an fsync with this one.
        self.proposed.notify_waiters();
        let responder =
            ProposalResponder::Remote { number, is_refusal, refused: refused.clone(), reservation };
        let leader = CommittedLeaderId { term: leader_term.term, node_id: leader_term.member };
        submit(self.raft.write(proposal).with_leader(leader).responder(responder).into_future())
    }

    /// Returns the current term and the last log index. Every earlier proposal has by then been
    /// either appended or refused. Fails if this member is not the leader.
    pub async fn leader_log_end(&self) -> Result<(u64, u64), Unavailable> {
        let log_end = self.raft.with_raft_state(|state| {
            let is_leader = state.server_state == ServerState::Leader;
            let term = state.vote_ref().leader_id.term;
            let last_index = state.log_ids.last().map_or(0, |id| id.index());
            is_leader.then_some((term, last_index))
        });
        log_end.boxed().await.map_err(|_| Unavailable::Stopped)?.ok_or(Unavailable::NoLeader)
    }

    /// Confirms leadership with a quorum (ReadIndex), and returns the index that must be applied
    /// before a linearizable read. The caller must impose a timeout.
    pub async fn read_index(&self) -> Result<u64, Unavailable> {
        let options =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.peers.response_timeout());
        let linearizer =
            self.raft.get_read_linearizer(options).boxed().await.map_err(|error| match error {
                RaftError::Fatal(_) => Unavailable::Stopped,
                RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => Unavailable::NoLeader,
                RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => Unavailable::LeaderChanged,
            })?;
        Ok(linearizer.read_log_id().index())
    }

    /// Returns `Some` if this member is known to be the only voter. The value is an ID that changes
    /// each time this member becomes the only voter.
    pub fn sole_voter(&self) -> Option<u64> {
        self.sole_voter.period()
    }

    /// Returns a receiver for the index of the last entry that was applied here, including its
    /// effects.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Returns this member's last durable vote. The member never accepts an earlier leader again,
    /// even after a restart.
    pub fn vote(&self) -> LeaderTerm {
        self.durable.vote()
    }

    /// Returns the voters in the order of their ids, according to the newest membership entry.
    pub fn voters(&self) -> Vec<u64> {
        self.raft.voter_ids().collect()
    }

    /// Returns a receiver for the current leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns a receiver for this member's health.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.health.clone()
    }

    /// Returns the error of the last snapshot that this member could not store, until it has caught up.
    pub fn snapshot_error(&self) -> Option<String> {
        self.contacts.lock().snapshot_error.clone()
    }

    /// Records that a stream of forwarded proposals to or from `member` is open. The member
    /// is evidently running, so a leader resumes replication to it without waiting for its backoff.
    pub fn link(&self, member: u64) -> Link {
        if self.leadership.borrow().is_leader {
            let raft = self.raft.clone();
            tokio::spawn(async move { raft.trigger().reset_backoff([member]).boxed().await });
        }
        self.contacts.link(member)
    }

    /// Records why the stream of forwarded proposals to `member` failed. The error is logged if the
    /// failure lasts.
    pub fn link_failed(&self, member: u64, error: String) {
        self.contacts.lock().member(member).link_error = error;
    }

    pub fn progress(&self) -> Progress {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |id: Option<types::LogId>| id.map_or(0, |id| id.index);
        Progress {
            last: metrics.last_log_index.unwrap_or(0),
            committed: index(metrics.cluster_committed),
            applied: index(metrics.last_applied),
            purged: index(metrics.purged),
        }
    }

    /// Returns the fatal error that stopped Raft on this member, if any.
    pub fn failure(&self) -> Option<String> {
        let fatal = self.raft.metrics().borrow_watched().running_state.clone().err();
        self.guard.failure().or_else(|| fatal.map(|fatal| fatal.to_string()))
    }

    /// Sets the function that runs when the leader shows that this member lacks entries that it
    /// acknowledged. It runs before the leader gets a response, and before [`Self::failure`] is set.
    pub fn on_lost_entries(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.guard.on_lost_entries(callback);
    }

    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().boxed().await {
            tracing::warn!(%error, "the Raft task did not shut down cleanly");
        }
    }
}

/// Enqueues a proposal by polling openraft's future once, which avoids storing that large future
/// for each request. One poll suffices, because openraft's queue is larger than the limit on
/// proposals in flight. Returns `Busy` if the queue is full nonetheless.
fn submit<E>(proposal: impl Future<Output = Result<(), E>>) -> Result<(), Unavailable> {
    match unconstrained(proposal).now_or_never() {
        Some(submitted) => submitted.map_err(|_| Unavailable::Stopped),
        None => Err(Unavailable::Busy),
    }
}

/// Error for a member that could not start consensus.
#[derive(Debug)]
pub struct StartError(String);

impl StartError {
    fn new(error: impl fmt::Display) -> StartError {
        StartError(error.to_string())
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot start consensus: {}", self.0)
    }
}

impl std::error::Error for StartError {}
