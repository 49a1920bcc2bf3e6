//! Entry point for changes. It limits the proposals in flight, and has each one committed and
//! applied: directly if this member leads, otherwise through the leader. If a write fails after it
//! was proposed, its outcome is unknown. It must never be reported as "not applied".
//!
//! Every command passes the [`Gate`] here, so none above the cluster's feature level is proposed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_proto::internal::Command;
use tenure_state::{Response, Revision, level};

use tokio::sync::watch;

use super::error::Error;
use super::forwarding::PendingProposals;
use super::level::Gate;
use crate::raft::{Consensus, Held, Leadership, Reply, Unavailable};

/// Maximum delay of an unhurried command while no other arrives. It covers the time in which a
/// contended lock passes from one holder to the next, if the members are close to each other.
const LINGER: Duration = Duration::from_millis(5);

/// Limits on the commands that a writer accepts.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a command in bytes, set by `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// Maximum number of proposed commands without an answer. More are refused as too many
    /// requests, as in etcd.
    pub under_way_max: usize,
    /// Maximum total bytes of those commands.
    pub under_way_bytes_max: usize,
    /// Timeout of a proposal: etcd's 5 s plus two election timeouts.
    pub timeout: Duration,
}

/// Result of a command that was applied and not refused.
#[derive(Debug)]
pub struct Written {
    pub response: Response,
    /// The store's revision right after the command.
    pub revision: Revision,
}

#[derive(Clone)]
pub struct Writer {
    consensus: Consensus,
    leadership: watch::Receiver<Leadership>,
    pending: Arc<PendingProposals>,
    limits: Limits,
    gate: Arc<Gate>,
    under_way: Arc<InFlight>,
}

#[derive(Default)]
struct InFlight {
    count: AtomicUsize,
    bytes: AtomicUsize,
    failed: AtomicU64,
}

impl Writer {
    pub(super) fn new(
        consensus: Consensus,
        pending: Arc<PendingProposals>,
        limits: Limits,
        gate: Gate,
    ) -> Writer {
        let leadership = consensus.leadership();
        Writer { consensus, leadership, pending, limits, gate: Arc::new(gate), under_way: Arc::default() }
    }

    /// Proposes the command and returns its result once it was applied.
    ///
    /// Not an async function, because its future would keep room for the command.
    pub fn write(&self, command: Command) -> impl Future<Output = Result<Written, Error>> + Send {
        let required = level::required(&command);
        let prepared = self.prepare(command);
        async move {
            let (proposal, admitted) = prepared?;
            self.gate.check(required).await?;
            self.propose(proposal, admitted).await
        }
    }

    /// Like [`Writer::write`], for commands after which the caller must wait anyway. The leader
    /// delays the command until another one is proposed, so that both share an fsync. If each
    /// command answers the previous one, this halves the number of consecutive disk writes.
    pub async fn write_deferrable(&self, command: Command) -> Result<Written, Error> {
        if self.leadership.borrow().here {
            self.linger().await;
            return self.write(command).await;
        }
        self.gate.check(level::required(&command)).await?;
        let (proposal, admitted) = self.prepare(command)?;
        let outcome = self.pending.add_deferrable(proposal, Box::new(admitted));
        self.written(outcome.await.unwrap_or(Err(Unavailable::Stopped)))
    }

    /// Waits until another command is proposed on this member, for at most [`LINGER`].
    pub(super) async fn linger(&self) {
        let _ = tokio::time::timeout(LINGER, self.consensus.next_proposal()).await;
    }

    fn prepare(&self, command: Command) -> Result<(Vec<u8>, Admitted), Error> {
        let proposal = Proposal::encode(command, ProposalTrailer::ID_BYTES);
        if proposal.len() > self.limits.request_bytes_max {
            return Err(Error::TooLarge);
        }
        let admitted = self.admit(proposal.len())?;
        Ok((proposal, admitted))
    }

    /// Writes a command of the cluster itself. The limits do not apply: such commands are few,
    /// their callers bound their number, and they matter most when clients overload the cluster.
    pub async fn write_own(&self, command: Command) -> Result<Written, Error> {
        self.gate.check(level::required(&command)).await?;
        let proposal = Proposal::encode(command, ProposalTrailer::ID_BYTES);
        let counted = Admitted::count(&self.under_way, proposal.len());
        self.propose(proposal, counted).await
    }

    /// Writes a command that is valid only in this member's current term as the leader. It is never
    /// forwarded.
    pub async fn write_as_leader(&self, command: Command) -> Result<Written, Error> {
        self.gate.check(level::required(&command)).await?;
        let proposal = Proposal::encode(command, 0);
        let counted = Admitted::count(&self.under_way, proposal.len());
        self.written(self.propose_here(Proposal(proposal.into()), counted).await)
    }

    async fn propose(&self, proposal: Vec<u8>, admitted: Admitted) -> Result<Written, Error> {
        if !self.leadership.borrow().here {
            return self.written(self.forward(proposal, admitted).await);
        }
        let proposal = Proposal(proposal.into());
        let outcome = match self.propose_here(proposal.clone(), admitted).await {
            // The command was not proposed, so another leader may propose it.
            Err(Unavailable::NoLeader) => {
                let counted = Admitted::count(&self.under_way, proposal.0.len());
                self.forward(proposal.0.to_vec(), counted).await
            }
            outcome => outcome,
        };
        self.written(outcome)
    }

    async fn propose_here(&self, proposal: Proposal, admitted: Admitted) -> Result<Reply, Unavailable> {
        let proposed = self.consensus.propose(proposal, Box::new(admitted));
        tokio::time::timeout(self.limits.timeout, proposed).await.unwrap_or(Err(Unavailable::TimedOut))
    }

    /// Forwards the proposal to the leader, and waits for one if there is none. The pending apply
    /// the timeout.
    async fn forward(&self, proposal: Vec<u8>, admitted: Admitted) -> Result<Reply, Unavailable> {
        let told = self.pending.add(proposal, Box::new(admitted));
        told.await.unwrap_or(Err(Unavailable::Stopped))
    }

    fn written(&self, outcome: Result<Reply, Unavailable>) -> Result<Written, Error> {
        let reply = outcome.map_err(|unavailable| self.failed(unavailable))?;
        Ok(Written { response: reply.answer?, revision: reply.revision })
    }

    /// Reserves capacity for another member's proposal. Fails if the limits are reached.
    pub(super) fn hold(&self, bytes: usize) -> Result<Held, Unavailable> {
        Ok(Box::new(self.admit(bytes)?))
    }

    pub fn request_bytes_max(&self) -> usize {
        self.limits.request_bytes_max
    }

    /// Returns the number of proposals without an answer.
    pub fn under_way(&self) -> usize {
        self.under_way.count.load(Ordering::Relaxed)
    }

    /// Returns the number of proposals that failed without an answer since this member started.
    pub fn failures(&self) -> u64 {
        self.under_way.failed.load(Ordering::Relaxed)
    }

    fn failed(&self, unavailable: Unavailable) -> Error {
        self.under_way.failed.fetch_add(1, Ordering::Relaxed);
        let now = *self.leadership.borrow();
        match unavailable {
            Unavailable::TimedOut if now.lost && now.leader.is_some() => Unavailable::CutOff.into(),
            unavailable => unavailable.into(),
        }
    }

    fn admit(&self, bytes: usize) -> Result<Admitted, Unavailable> {
        let admitted = Admitted::count(&self.under_way, bytes);
        let full = self.under_way.count.load(Ordering::Relaxed) > self.limits.under_way_max
            || self.under_way.bytes.load(Ordering::Relaxed) > self.limits.under_way_bytes_max;
        if full { Err(Unavailable::Busy) } else { Ok(admitted) }
    }
}

/// Reserved capacity for a proposal, released when its outcome is known.
struct Admitted {
    under_way: Arc<InFlight>,
    bytes: usize,
}

impl Admitted {
    fn count(under_way: &Arc<InFlight>, bytes: usize) -> Admitted {
        under_way.count.fetch_add(1, Ordering::Relaxed);
        under_way.bytes.fetch_add(bytes, Ordering::Relaxed);
        Admitted { under_way: under_way.clone(), bytes }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.under_way.count.fetch_sub(1, Ordering::Relaxed);
        self.under_way.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
