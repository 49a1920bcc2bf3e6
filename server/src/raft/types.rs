//! openraft's type parameters: the result of applying an entry, and the description of a member. A
//! command is already encoded as it goes to disk and to peers (`tenure_data::entry`), so it is
//! encoded only once.

use openraft::OptionalSend;
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use tenure_data::entry::Proposal;
use tenure_state::{DeferredReads, Position, Refusal, Response, Revision};
use tokio::sync::{mpsc, oneshot};

use super::view::HistoryGuard;

/// One member's leadership in one term. In every log, entries of an earlier leadership come before
/// those of a later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm {
    pub term: u64,
    pub member: u64,
}

/// Result of an applied proposal.
#[derive(Debug)]
pub struct Reply {
    pub result: Result<Response, Refusal>,
    /// The store's revision right after the proposal was applied.
    pub revision: Revision,
    pub index: u64,
    pub deferred: Option<Box<Deferred>>,
}

/// Reads that the proposer must run to complete a response.
#[derive(Debug)]
pub struct Deferred {
    pub reads: DeferredReads,
    pub history: HistoryGuard,
}

/// A member's peer URLs, and whether it should become a voter.
#[derive(Clone, Debug, Default, Eq)]
pub struct Peer {
    pub peer_urls: Vec<String>,
    /// The member was added as a voter. It stays a learner until it has caught up, and then the
    /// leader promotes it. So a quorum never waits for a process that was not even started.
    pub voter_wanted: bool,
}

/// Ignores the URLs, because openraft closes its streams to a member that has changed. An update must
/// still commit over the old address: the member moves only afterwards, and a wrong URL must be
/// correctable. New connections take their addresses from `peers.rs`.
impl PartialEq for Peer {
    fn eq(&self, other: &Peer) -> bool {
        self.voter_wanted == other.voter_wanted
    }
}

/// openraft's type parameters. Written by hand because openraft's macro does not accept a custom
/// responder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = Reply;
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Peer>;
    type Payload = openraft::EntryPayload<Proposal, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = super::runtime::Runtime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Resources that a proposal holds while it is in progress, even if its proposer no longer waits:
/// its share of the limit on concurrent proposals.
pub type Reservation = Box<dyn Send>;

/// Receiver of a proposal's outcome.
pub enum ProposalResponder<T> {
    /// A proposer on this member, which may have gone away.
    Local { sender: oneshot::Sender<T>, reservation: Reservation },
    /// A proposer on this member that waits only for the commit.
    Commit(Option<oneshot::Sender<Position>>),
    /// Another member. It is notified only if its proposal was refused. Otherwise it sees the
    /// outcome when it applies the entry.
    Remote { number: u64, is_refusal: fn(&T) -> bool, refused: mpsc::Sender<u64>, reservation: Reservation },
}

impl<T> ProposalResponder<T> {
    pub fn new(reservation: Reservation) -> (ProposalResponder<T>, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (ProposalResponder::Local { sender, reservation }, receiver)
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_commit(&mut self, log_id: LogId) {
        if let ProposalResponder::Commit(proposer) = self
            && let Some(proposer) = proposer.take()
        {
            // Fails if the proposer has gone away, which is harmless.
            let _ = proposer.send(Position { term: log_id.committed_leader_id().term, index: log_id.index });
        }
    }

    fn on_complete(self, outcome: T) {
        match self {
            // The proposer only waited for the commit; see `on_commit`.
            ProposalResponder::Commit(_) => {}
            ProposalResponder::Local { sender, reservation } => {
                drop(reservation);
                // Fails if the proposer has gone away, which is harmless.
                let _ = sender.send(outcome);
            }
            ProposalResponder::Remote { number, is_refusal, refused, reservation } => {
                drop(reservation);
                if is_refusal(&outcome) {
                    // Fails if the other member's call has ended, which is harmless too.
                    let _ = refused.try_send(number);
                }
            }
        }
    }
}

pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;
pub type Membership = openraft::Membership<u64, Peer>;
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
