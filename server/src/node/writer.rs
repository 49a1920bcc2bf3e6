//! Entry point for changes. It limits the proposals in flight, and has each one committed and
//! applied: directly if this member leads, otherwise through the leader. If a write fails after it
//! was proposed, its outcome is unknown. It must never be reported as "not applied".
//!
//! Every command passes the [`LevelCheck`] here, so none above the cluster's feature level is proposed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_proto::internal::Command;
use tenure_state::{Position, Response, Revision, level};

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;

use super::error::Error;
use super::forwarding::PendingProposals;
use super::level::LevelCheck;
use super::proposal_limit::{Admitted, Class, ProposalLimit};
use crate::raft::{Consensus, Deferred, Leadership, Reply, Reservation, Unavailable};

/// Maximum delay of a deferrable command while no other arrives. It covers the time in which a
/// contended lock passes from one holder to the next, if the members are close to each other.
const LINGER: Duration = Duration::from_millis(5);

/// Limits on the commands that a writer accepts.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a command in bytes, set by `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// Maximum number of proposed commands without a response. More are refused as too many
    /// requests, as in etcd.
    pub in_flight_max: usize,
    /// Maximum total bytes of those commands.
    pub in_flight_bytes_max: usize,
    /// Timeout of a proposal: etcd's 5 s plus two election timeouts.
    pub timeout: Duration,
}

/// Result of a command that was applied and not refused.
#[derive(Debug)]
pub struct Written {
    pub response: Response,
    /// The store's revision right after the command.
    pub revision: Revision,
    /// Reads that are missing from the response; see [`super::Reader::complete`].
    pub deferred: Option<Box<Deferred>>,
}

#[derive(Clone)]
pub struct Writer {
    consensus: Consensus,
    leadership: watch::Receiver<Leadership>,
    pending: Arc<PendingProposals>,
    limits: Limits,
    level_check: Arc<LevelCheck>,
    proposal_limit: Arc<ProposalLimit>,
    /// False for the member's own tasks, which bound their proposals themselves.
    is_limited: bool,
    failures: Arc<AtomicU64>,
}

impl Writer {
    pub(super) fn new(
        consensus: Consensus,
        pending: Arc<PendingProposals>,
        limits: Limits,
        level_check: LevelCheck,
    ) -> Writer {
        let leadership = consensus.leadership();
        let proposal_limit = Arc::new(ProposalLimit::new(limits.in_flight_max, limits.in_flight_bytes_max));
        Writer {
            consensus,
            leadership,
            pending,
            limits,
            level_check: Arc::new(level_check),
            proposal_limit,
            is_limited: true,
            failures: Arc::default(),
        }
    }

    /// Returns a writer whose proposals neither wait for those of clients, nor are refused for them.
    pub(super) fn without_limit(&self) -> Writer {
        Writer { is_limited: false, ..self.clone() }
    }

    /// Proposes the command and returns its result once it was applied.
    ///
    /// Not an async function, because its future would be as large as the command.
    pub fn write(&self, command: Command) -> impl Future<Output = Result<Written, Error>> + Send {
        self.write_in_turn(command, None)
    }

    /// Does [`Writer::write`], and keeps `turn` until the outcome is known, also if the caller leaves.
    pub fn write_in_turn(
        &self,
        command: Command,
        turn: Option<OwnedSemaphorePermit>,
    ) -> impl Future<Output = Result<Written, Error>> + Send {
        let required = level::required(&command);
        let prepared = self.prepare(command).map(|(proposal, admitted)| (proposal, admitted.holding(turn)));

        async move {
            let (proposal, admitted) = prepared?;
            self.level_check.check(required).await?;
            if !admitted.is_large() || !self.is_limited {
                return self.propose(proposal, admitted).await;
            }

            // A task, because a caller that is not polled, such as a stream that its client does not
            // read, would keep its permit. Dropping the set cancels the task.
            let mut task = JoinSet::new();
            task.spawn(self.clone().propose_large(proposal, admitted));
            task.join_next().await.and_then(Result::ok).ok_or(Unavailable::Stopped)?
        }
    }

    /// Waits for room among the other large proposals, and then proposes.
    async fn propose_large(self, proposal: Vec<u8>, mut admitted: Admitted) -> Result<Written, Error> {
        let entered =
            tokio::time::timeout(self.limits.timeout, self.proposal_limit.enter_window(&mut admitted));
        entered.await.map_err(|_| self.record_failure(Unavailable::TimedOut))?;
        self.propose(proposal, admitted).await
    }

    /// Writes a command that is not urgent, such as joining a lock's queue. The leader delays the
    /// command by up to [`LINGER`], so that it can share an fsync with the next proposal.
    pub async fn write_deferrable(&self, command: Command) -> Result<Written, Error> {
        if self.leadership.borrow().is_leader {
            self.linger().await;
            return self.write(command).await;
        }

        self.level_check.check(level::required(&command)).await?;
        let (proposal, admitted) = self.prepare(command)?;
        let outcome = self.pending.add_deferrable(proposal, Box::new(admitted));
        self.finish(outcome.await.unwrap_or(Err(Unavailable::Stopped)))
    }

    /// Waits until another command is proposed on this member, for at most [`LINGER`].
    pub(super) async fn linger(&self) {
        let _ = tokio::time::timeout(LINGER, self.consensus.next_proposal()).await;
    }

    /// Encodes a command, checks its size, and reserves capacity for it.
    fn prepare(&self, command: Command) -> Result<(Vec<u8>, Admitted), Error> {
        let class = Class::of(&command);
        let proposal = Proposal::encode(command, ProposalTrailer::ID_BYTES);
        if proposal.len() > self.limits.request_bytes_max {
            return Err(Error::TooLarge);
        }

        let admitted = if self.is_limited {
            self.proposal_limit.try_reserve(proposal.len(), || class)?
        } else {
            self.proposal_limit.reserve_unchecked(proposal.len())
        };
        Ok((proposal, admitted))
    }

    /// Writes an internal command, bypassing the size and in-flight limits. Internal commands are
    /// few, and must succeed even when clients overload the cluster.
    pub async fn write_internal(&self, command: Command) -> Result<Written, Error> {
        self.level_check.check(level::required(&command)).await?;
        let proposal = Proposal::encode(command, ProposalTrailer::ID_BYTES);
        let admitted = self.proposal_limit.reserve_unchecked(proposal.len());
        self.propose(proposal, admitted).await
    }

    /// Writes an internal command as the leader. Unlike other writes, it is never forwarded.
    pub async fn write_as_leader(&self, command: Command) -> Result<Written, Error> {
        self.level_check.check(level::required(&command)).await?;
        let trailer_bytes = 0;
        let proposal = Proposal::encode(command, trailer_bytes);
        let admitted = self.proposal_limit.reserve_unchecked(proposal.len());
        let outcome = self.propose_locally(Proposal(proposal.into()), admitted).await;
        self.finish(outcome)
    }

    /// Proposes a command as the leader, and returns the entry's position as soon as it is
    /// committed, without waiting for apply. The command is never forwarded.
    pub async fn commit_as_leader(&self, command: Command) -> Result<Position, Error> {
        self.level_check.check(level::required(&command)).await?;
        let trailer_bytes = 0;
        let proposal = Proposal::encode(command, trailer_bytes);
        Ok(self.consensus.commit(Proposal(proposal.into())).await?)
    }

    /// Proposes on this member if it leads, and otherwise through the leader.
    async fn propose(&self, proposal: Vec<u8>, admitted: Admitted) -> Result<Written, Error> {
        if !self.leadership.borrow().is_leader {
            let outcome = self.forward(proposal, admitted).await;
            return self.finish(outcome);
        }

        let proposal = Proposal(proposal.into());
        let outcome = match self.propose_locally(proposal.clone(), admitted).await {
            // Leadership was lost before the command was appended, so it is safe to forward.
            Err(Unavailable::NoLeader) => {
                let admitted = self.proposal_limit.reserve_unchecked(proposal.0.len());
                self.forward(proposal.0.to_vec(), admitted).await
            }
            outcome => outcome,
        };
        self.finish(outcome)
    }

    async fn propose_locally(&self, proposal: Proposal, admitted: Admitted) -> Result<Reply, Unavailable> {
        let proposed = self.consensus.propose(proposal, Box::new(admitted));
        tokio::time::timeout(self.limits.timeout, proposed).await.unwrap_or(Err(Unavailable::TimedOut))
    }

    /// Forwards the proposal to the leader, waiting for an election if necessary.
    /// [`PendingProposals`] enforces the timeout.
    async fn forward(&self, proposal: Vec<u8>, admitted: Admitted) -> Result<Reply, Unavailable> {
        let receiver = self.pending.add(proposal, Box::new(admitted));
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    fn finish(&self, outcome: Result<Reply, Unavailable>) -> Result<Written, Error> {
        let reply = outcome.map_err(|unavailable| self.record_failure(unavailable))?;
        Ok(Written { response: reply.result?, revision: reply.revision, deferred: reply.deferred })
    }

    /// Returns the time after which a write fails.
    pub(super) fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    /// Reserves capacity for another member's proposal. Fails if the limits are reached.
    pub(super) fn reserve(&self, proposal: Proposal) -> Result<Reservation, Unavailable> {
        let bytes = proposal.0.len();
        // Decoded only if the shared pool is full. The index 0 would only appear in an error.
        let class = || proposal.command(0).map_or(Class::Data, |(command, _)| Class::of(&command));
        Ok(Box::new(self.proposal_limit.try_reserve(bytes, class)?))
    }

    pub fn request_bytes_max(&self) -> usize {
        self.limits.request_bytes_max
    }

    /// Returns the number of proposals without a response.
    pub fn in_flight(&self) -> usize {
        self.proposal_limit.in_flight()
    }

    /// Returns the number of proposals that failed without a response since this member started.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Counts a failed proposal and converts its error. A timeout becomes `CutOff` if this member
    /// has lost contact with a known leader or, as the leader, with the quorum.
    fn record_failure(&self, unavailable: Unavailable) -> Error {
        self.failures.fetch_add(1, Ordering::Relaxed);
        let state = *self.leadership.borrow();
        match unavailable {
            Unavailable::TimedOut if state.lost && state.leader.is_some() => Unavailable::CutOff.into(),
            unavailable => unavailable.into(),
        }
    }
}
