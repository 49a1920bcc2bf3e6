//! Converts the errors of the node and of recipes to the status codes and texts of etcd's services.

use tenure_proto::{EtcdError, GRPC_CODES};
use tenure_recipes::{Cause, Failure};
use tenure_state::{AuthRefusal, Refusal};
use tonic::{Code, Status};

use super::reason;
use crate::node::{Error, Refused};
use crate::raft::Unavailable;
use crate::retry::{self, ErrorKind};

/// The refusals that a new login can cure.
const LOGIN_NEEDED: [AuthRefusal; 2] = [AuthRefusal::UserEmpty, AuthRefusal::InvalidToken];

/// Converts an error of the node to etcd's status. Also logs the error if it is fatal.
pub fn from_error(error: Error) -> Status {
    match error {
        Error::Refused(refusal) => from_refusal(&refusal),
        Error::Unavailable(unavailable) => from_unavailable(unavailable),
        Error::TooLarge => ErrorKind::Refused.status(Code::InvalidArgument, EtcdError::RequestTooLarge),
        Error::Budget(refused) => refused.into(),
        Error::Membership(refused) => from_membership_error(refused),
        Error::NotLeader => ErrorKind::NotServed.status(Code::FailedPrecondition, EtcdError::NotLeader),
        Error::BadTransferee => ErrorKind::Refused.status(Code::FailedPrecondition, EtcdError::BadTransferee),
        Error::TransferFailed => ErrorKind::Interrupted.status(Code::Unknown, EtcdError::TransferTimedOut),
        Error::Fatal(fatal) => {
            tracing::error!(%fatal, "request failed because of a fatal error on this member");
            stopped()
        }
    }
}

/// Returns the status that ends a stream when this member stops.
pub fn stopped() -> Status {
    ErrorKind::Interrupted.status(Code::Unavailable, EtcdError::Stopped)
}

/// Returns the status of a failed renewal, which is always `Unavailable`. Clients treat any other
/// code as the end of the lease.
pub fn from_renewal_error(error: Error) -> Status {
    let status = from_error(error);
    retry::restate(&status, Code::Unavailable, status.message(), None)
}

/// Converts a failure in etcd's Lock or Election service to a status. As in etcd, most failures map
/// to `Unknown`. Cluster outages map to `Unavailable`, so that clients retry instead of giving up
/// their lock or leadership.
pub fn from_failure(failure: Failure) -> Status {
    match failure {
        Failure::Unavailable(outage) | Failure::Unknown(outage) => {
            let error = match outage.cause {
                Cause::NoLeader => EtcdError::NoLeader,
                Cause::LeaderChanged => EtcdError::LeaderChanged,
                Cause::NoQuorum => EtcdError::TimedOut,
                Cause::Overloaded => EtcdError::TooManyRequests,
                Cause::Stopping => EtcdError::Stopped,
            };
            reason::outage_kind(outage.cause).status(Code::Unavailable, error)
        }
        Failure::LeaseUnknown => ErrorKind::Refused.status(Code::Unknown, EtcdError::LeaseNotFound),
        Failure::LeaseExists => ErrorKind::Refused.status(Code::Unknown, EtcdError::LeaseExists),
        Failure::Exhausted(_) => ErrorKind::Refused.status(Code::Unknown, EtcdError::NoSpace),
        Failure::Compacted { .. } => ErrorKind::Refused.status(Code::Unknown, EtcdError::Compacted),
        Failure::Denied(text) => match needed_login(&text) {
            Some(refusal) => denied(refusal),
            None => ErrorKind::Refused.status(Code::PermissionDenied, text),
        },
        Failure::Forbidden(text) | Failure::Invalid(text) => ErrorKind::Refused.status(Code::Unknown, text),
    }
}

/// Converts an authentication, authorization or user management error to etcd's status.
pub fn denied(refusal: AuthRefusal) -> Status {
    let code = match refusal {
        AuthRefusal::UserEmpty
        | AuthRefusal::InvalidManagement
        | AuthRefusal::RoleEmpty
        | AuthRefusal::NameTooLong
        | AuthRefusal::PermissionNotGiven => Code::InvalidArgument,
        AuthRefusal::InvalidToken => Code::Unauthenticated,
        AuthRefusal::PermissionDenied => Code::PermissionDenied,
        AuthRefusal::RootUserMissing
        | AuthRefusal::RootRoleMissing
        | AuthRefusal::UserExists
        | AuthRefusal::UserNotFound
        | AuthRefusal::RoleExists
        | AuthRefusal::RoleNotFound
        | AuthRefusal::RoleNotGranted
        | AuthRefusal::PermissionNotGranted => Code::FailedPrecondition,
    };
    let kind = if LOGIN_NEEDED.contains(&refusal) { ErrorKind::Unauthenticated } else { ErrorKind::Refused };
    kind.status(code, refusal.error())
}

/// Returns the refusal with this message if a new login can cure it. Clients recognize these by
/// their status codes, so the codes must be the same in all services.
pub fn needed_login(message: &str) -> Option<AuthRefusal> {
    LOGIN_NEEDED.into_iter().find(|refusal| EtcdError::parse(message) == Some(refusal.error()))
}

/// Formats a status as Go prints it. etcd gives the reasons of cancelled watches in this form.
pub fn to_go_string(status: &Status) -> String {
    let code = GRPC_CODES.get(status.code() as usize).copied().unwrap_or_default();
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Converts a refusal by the state machine to a status, with etcd's text where etcd has one.
pub fn from_refusal(refusal: &Refusal) -> Status {
    let (code, error) = match refusal {
        Refusal::KeyNotProvided => (Code::InvalidArgument, EtcdError::KeyNotProvided),
        Refusal::KeyNotFound => (Code::InvalidArgument, EtcdError::KeyNotFound),
        Refusal::ValueProvided => (Code::InvalidArgument, EtcdError::ValueProvided),
        Refusal::LeaseProvided => (Code::InvalidArgument, EtcdError::LeaseProvided),
        Refusal::TooManyOperations => (Code::InvalidArgument, EtcdError::TooManyOperations),
        Refusal::DuplicateKey => (Code::InvalidArgument, EtcdError::DuplicateKey),
        Refusal::InvalidSortOption => (Code::InvalidArgument, EtcdError::InvalidSortOption),
        Refusal::Compacted => (Code::OutOfRange, EtcdError::Compacted),
        Refusal::FutureRevision => (Code::OutOfRange, EtcdError::FutureRevision),
        Refusal::LeaseNotFound => (Code::NotFound, EtcdError::LeaseNotFound),
        Refusal::LeaseExists => (Code::FailedPrecondition, EtcdError::LeaseExists),
        Refusal::LeaseTtlTooLarge => (Code::OutOfRange, EtcdError::LeaseTtlTooLarge),
        Refusal::NoSpace => (Code::ResourceExhausted, EtcdError::NoSpace),
        Refusal::Corrupt => (Code::DataLoss, EtcdError::Corrupt),
        Refusal::MemberNotFound => (Code::NotFound, EtcdError::MemberNotFound),
        Refusal::GuardFailed => return reason::stale_guard(),
        Refusal::Auth(refusal) => return denied(*refusal),
        Refusal::UnknownCommand => {
            let text = "tenure: not all members are known to support this request; start and upgrade all of \
                        them, and remove --max-feature-level";
            return ErrorKind::Refused.status(Code::FailedPrecondition, text);
        }
    };
    ErrorKind::Refused.status(code, error)
}

fn from_membership_error(refused: Refused) -> Status {
    let (code, error) = match refused {
        Refused::IdExists => (Code::FailedPrecondition, EtcdError::MemberExists),
        Refused::PeerUrlsExist => (Code::FailedPrecondition, EtcdError::PeerUrlsExist),
        Refused::NotFound => (Code::NotFound, EtcdError::MemberNotFound),
        // etcd intends `FailedPrecondition`, but its clients receive `Unknown`.
        Refused::NotEnoughStarted => (Code::Unknown, EtcdError::NotEnoughStarted),
        Refused::Unhealthy => (Code::Unavailable, EtcdError::Unhealthy),
        Refused::TooManyLearners => (Code::FailedPrecondition, EtcdError::TooManyLearners),
        Refused::NotALearner => (Code::FailedPrecondition, EtcdError::NotALearner),
        Refused::LearnerNotReady => (Code::FailedPrecondition, EtcdError::LearnerNotReady),
        Refused::BadPeerUrls => (Code::InvalidArgument, EtcdError::BadPeerUrls),
        Refused::HostRunsCopy => {
            let text = "tenure: a cluster that was recovered from this one runs at these peer URLs, and would \
                        stop this cluster's members; stop it and move its data directory aside, then retry";
            return ErrorKind::Refused.status(Code::FailedPrecondition, text);
        }
    };
    ErrorKind::Refused.status(code, error)
}

fn from_unavailable(unavailable: Unavailable) -> Status {
    let interrupted = |error: EtcdError| ErrorKind::Interrupted.status(Code::Unavailable, error);
    match unavailable {
        Unavailable::NoLeader => ErrorKind::NotServed.status(Code::Unavailable, EtcdError::NoLeader),
        // etcd intends `ResourceExhausted`, but its clients receive `Unknown`.
        Unavailable::Busy => ErrorKind::Busy.status(Code::Unknown, EtcdError::TooManyRequests),
        Unavailable::LeaderChanged => interrupted(EtcdError::LeaderChanged),
        Unavailable::TimedOut => interrupted(EtcdError::TimedOut),
        Unavailable::CutOff => interrupted(EtcdError::ConnectionLost),
        Unavailable::Stopped => stopped(),
    }
}
