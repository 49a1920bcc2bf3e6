//! Converts errors to gRPC codes with etcd's exact texts, which clients compare letter by letter.
//! No other module does this for etcd's services.

use tenure_proto::GRPC_CODES;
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
        Error::TooLarge => {
            ErrorKind::Refused.status(Code::InvalidArgument, "etcdserver: request is too large")
        }
        Error::Budget(refused) => refused.into(),
        Error::Membership(refused) => from_membership_error(refused),
        Error::NotLeader => ErrorKind::NotServed.status(Code::FailedPrecondition, "etcdserver: not leader"),
        Error::BadTransferee => {
            ErrorKind::Refused.status(Code::FailedPrecondition, "etcdserver: bad leader transferee")
        }
        Error::TransferFailed => ErrorKind::Interrupted
            .status(Code::Unknown, "etcdserver: request timed out, leader transfer took too long"),
        Error::Fatal(fatal) => {
            tracing::error!(%fatal, "request failed because of a fatal error on this member");
            stopped()
        }
    }
}

/// Returns the status that ends a stream when this member stops.
pub fn stopped() -> Status {
    ErrorKind::Interrupted.status(Code::Unavailable, "etcdserver: server stopped")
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
            let text = match outage.cause {
                Cause::NoLeader => "etcdserver: no leader",
                Cause::LeaderChanged => "etcdserver: leader changed",
                Cause::NoQuorum => "etcdserver: request timed out",
                Cause::Overloaded => "etcdserver: too many requests",
                Cause::Stopping => "etcdserver: server stopped",
            };
            reason::outage_kind(outage.cause).status(Code::Unavailable, text)
        }
        Failure::LeaseUnknown => {
            ErrorKind::Refused.status(Code::Unknown, "etcdserver: requested lease not found")
        }
        Failure::LeaseExists => ErrorKind::Refused.status(Code::Unknown, "etcdserver: lease already exists"),
        Failure::Exhausted(_) => {
            ErrorKind::Refused.status(Code::Unknown, "etcdserver: mvcc: database space exceeded")
        }
        Failure::Compacted { .. } => {
            ErrorKind::Refused.status(Code::Unknown, "etcdserver: mvcc: required revision has been compacted")
        }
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
    kind.status(code, format!("etcdserver: {}", refusal.text()))
}

/// Returns the refusal with this message if a new login can cure it. Clients recognize these by
/// their status codes, so the codes must be the same in all services.
pub fn needed_login(message: &str) -> Option<AuthRefusal> {
    let text = message.strip_prefix("etcdserver: ")?;
    LOGIN_NEEDED.into_iter().find(|refusal| refusal.text() == text)
}

/// Formats a status as Go prints it. etcd gives the reasons of cancelled watches in this form.
pub fn to_go_string(status: &Status) -> String {
    let code = GRPC_CODES.get(status.code() as usize).copied().unwrap_or_default();
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Converts a refusal by the state machine to a status, with etcd's text where etcd has one.
pub fn from_refusal(refusal: &Refusal) -> Status {
    let (code, text) = match refusal {
        Refusal::KeyNotProvided => (Code::InvalidArgument, "etcdserver: key is not provided"),
        Refusal::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Refusal::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
        Refusal::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
        Refusal::TooManyOperations => {
            (Code::InvalidArgument, "etcdserver: too many operations in txn request")
        }
        Refusal::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Refusal::InvalidSortOption => (Code::InvalidArgument, "etcdserver: invalid sort option"),
        Refusal::Compacted => (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        Refusal::FutureRevision => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Refusal::LeaseNotFound => (Code::NotFound, "etcdserver: requested lease not found"),
        Refusal::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Refusal::LeaseTtlTooLarge => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        Refusal::NoSpace => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Refusal::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Refusal::MemberNotFound => (Code::NotFound, "etcdserver: member not found"),
        Refusal::GuardFailed => return reason::stale_guard(),
        Refusal::Auth(refusal) => return denied(*refusal),
        Refusal::UnknownCommand => (
            Code::FailedPrecondition,
            "tenure: not all members are known to support this request; start and upgrade all of them, and remove \
             --max-feature-level",
        ),
    };
    ErrorKind::Refused.status(code, text)
}

fn from_membership_error(refused: Refused) -> Status {
    let (code, text) = match refused {
        Refused::IdExists => (Code::FailedPrecondition, "etcdserver: member ID already exist"),
        Refused::PeerUrlsExist => (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        Refused::NotFound => (Code::NotFound, "etcdserver: member not found"),
        // etcd intends `FailedPrecondition`, but its clients receive `Unknown`.
        Refused::NotEnoughStarted => {
            (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Refused::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        Refused::TooManyLearners => {
            (Code::FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        Refused::NotALearner => (Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
        Refused::LearnerNotReady => (
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        Refused::BadPeerUrls => (Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
    };
    ErrorKind::Refused.status(code, text)
}

fn from_unavailable(unavailable: Unavailable) -> Status {
    let interrupted = |text| ErrorKind::Interrupted.status(Code::Unavailable, text);
    match unavailable {
        Unavailable::NoLeader => ErrorKind::NotServed.status(Code::Unavailable, "etcdserver: no leader"),
        // etcd intends `ResourceExhausted`, but its clients receive `Unknown`.
        Unavailable::Busy => ErrorKind::Busy.status(Code::Unknown, "etcdserver: too many requests"),
        Unavailable::LeaderChanged => interrupted("etcdserver: leader changed"),
        Unavailable::TimedOut => interrupted("etcdserver: request timed out"),
        Unavailable::CutOff => interrupted("etcdserver: request timed out, possibly due to connection lost"),
        Unavailable::Stopped => stopped(),
    }
}
