//! Errors of the node: the cluster's state refused a request, or the cluster could not be reached
//! in time.

use tenure_state::{AuthRefusal, Fatal, Refusal};

use super::members::Refused;
use crate::budget;
use crate::raft::Unavailable;

#[derive(Clone, Debug, PartialEq)]
pub enum Error {
    /// The state machine refused the request. Every member would give the same response.
    Refused(Refusal),
    /// The cluster could not be reached, or did not respond.
    Unavailable(Unavailable),
    /// The request is larger than `--max-request-bytes`; it was not proposed.
    TooLarge,
    /// The memory budget refused the response.
    Budget(budget::Refused),
    /// The current state of the cluster does not allow this membership change.
    Membership(Refused),
    /// Only the leader can do this, and this member does not lead.
    NotLeader,
    /// Leadership cannot be transferred to this ID: it is not a voter, or not a member.
    BadTransferee,
    /// The chosen member did not take over leadership, or not in time.
    TransferFailed,
    /// This member's disk failed; it is stopping.
    Fatal(Fatal),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Refused(refusal)
    }
}

impl From<AuthRefusal> for Error {
    fn from(refusal: AuthRefusal) -> Error {
        Error::Refused(refusal.into())
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Error {
        Error::Membership(refused)
    }
}

impl From<budget::Refused> for Error {
    fn from(refused: budget::Refused) -> Error {
        Error::Budget(refused)
    }
}

impl From<Unavailable> for Error {
    fn from(unavailable: Unavailable) -> Error {
        Error::Unavailable(unavailable)
    }
}

impl From<Fatal> for Error {
    fn from(fatal: Fatal) -> Error {
        Error::Fatal(fatal)
    }
}
