//! Converts errors of the recipes to gRPC statuses: a code, one line of text, and a
//! machine-readable reason (`google.rpc.ErrorInfo` of the domain `tenure`, in the metadata
//! `grpc-status-details-bin`). No other module does this for Tenure's services. Failures of the
//! cluster are always `Unavailable`, and every call of these services can be repeated unchanged.

use std::collections::HashMap;
use std::time::Duration;

use tenure_recipes::{Cause, Error, Failure, Reason, Refusal};
use tenure_state::Revision;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::budget::Exhausted;
use crate::retry::{self, ErrorKind};

const DOMAIN: &str = "tenure";
/// Retry delay suggested to clients when the cluster cannot answer: about the duration of an
/// election.
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub fn from_error(error: Error) -> Status {
    match error {
        Error::Failed(failure) => from_failure(failure),
        Error::Refused(refusal) => from_refusal(refusal),
    }
}

/// Converts a failure of the store to a status with a machine-readable reason.
pub fn from_failure(failure: Failure) -> Status {
    let text = failure.to_string();
    match failure {
        Failure::Unavailable(outage) => {
            unavailable(outage_kind(outage.cause), reason_name(outage.cause), text)
        }
        // The call may have taken effect. Repeating it returns the outcome.
        Failure::Unknown(_) => unavailable(ErrorKind::Interrupted, "OUTCOME_UNKNOWN", text),
        Failure::Compacted { at } => {
            let metadata = HashMap::from([("compact_revision".to_owned(), at.to_string())]);
            with_reason(Code::OutOfRange, "COMPACTED", text, metadata)
        }
        Failure::LeaseUnknown => {
            let text = "the session has ended and everything it held was released; open a new session";
            with_reason(Code::NotFound, Reason::SessionGone.name(), text, HashMap::new())
        }
        Failure::LeaseExists => with_reason(Code::AlreadyExists, "LEASE_EXISTS", text, HashMap::new()),
        Failure::Exhausted(_) => {
            with_reason(Code::ResourceExhausted, Reason::Quota.name(), text, HashMap::new())
        }
        // Keep etcd's status if a new login would help, because clients recognize its code.
        Failure::Denied(message) => match super::status::needed_login(&message) {
            Some(refusal) => super::status::denied(refusal),
            None => with_reason(Code::PermissionDenied, "PERMISSION_DENIED", text, HashMap::new()),
        },
        Failure::Forbidden(_) => with_reason(Code::PermissionDenied, "FORBIDDEN", text, HashMap::new()),
        Failure::Invalid(_) => {
            with_reason(Code::InvalidArgument, Reason::Invalid.name(), text, HashMap::new())
        }
    }
}

/// Converts a recipe's refusal to a status. Its details become the error's metadata.
pub fn from_refusal(refusal: Refusal) -> Status {
    let code = match refusal.reason {
        Reason::SessionGone | Reason::NotFound => Code::NotFound,
        Reason::StaleToken
        | Reason::CapacityMismatch
        | Reason::PolicyConflict
        | Reason::WrongMode
        | Reason::AcquisitionEnded
        | Reason::IdentityConflict => Code::FailedPrecondition,
        Reason::InvalidRun
        | Reason::SlotInFuture
        | Reason::SlotInPast
        | Reason::NoRunner
        | Reason::JobChanged => Code::FailedPrecondition,
        Reason::AlreadyRegistered => Code::AlreadyExists,
        Reason::NameInvalid
        | Reason::IdInvalid
        | Reason::LabelsInvalid
        | Reason::TtlOutOfRange
        | Reason::Invalid => Code::InvalidArgument,
        Reason::QueueFull | Reason::Quota => Code::ResourceExhausted,
    };

    let metadata = refusal.details.into_iter().map(|(name, value)| (name.to_owned(), value));
    with_reason(code, refusal.reason.name(), refusal.text, metadata.collect())
}

/// Returns the status of a call that was not executed, because this member does not serve yet.
pub fn not_serving(text: String) -> Status {
    unavailable(ErrorKind::NotServed, "NOT_SERVING", text)
}

impl From<Exhausted> for Status {
    fn from(error: Exhausted) -> Status {
        unavailable(ErrorKind::Busy, reason_name(Cause::Overloaded), format!("tenure: {error}"))
    }
}

/// Returns the status that ends a stream when this member stops.
pub fn stopping() -> Status {
    from_failure(Failure::Unavailable(Cause::Stopping.into()))
}

/// Returns the error for a fenced write whose lock grant or leadership is no longer current.
pub fn stale_guard() -> Status {
    let text = "tenure: the guard does not hold because its grant has ended; acquire again before writing";
    with_reason(Code::FailedPrecondition, Reason::StaleToken.name(), text, HashMap::new())
}

/// Returns the status of a call for cluster `expected` at a member of cluster `own`. `successor`
/// says that `own` replaces it.
pub fn cluster_changed(expected: u64, own: u64, revision: Revision, is_successor: bool) -> Status {
    let text = format!(
        "tenure: the request is for cluster {expected:x}, but this member belongs to cluster {own:x}; \
         the cluster was recovered, or the endpoint is wrong"
    );
    let mut metadata = HashMap::from([
        ("cluster_id".to_owned(), format!("{own:x}")),
        ("revision".to_owned(), revision.0.to_string()),
    ]);
    if is_successor {
        metadata.insert("successor".to_owned(), "true".to_owned());
    }
    ErrorKind::NotServed.attach(with_reason(Code::FailedPrecondition, "CLUSTER_CHANGED", text, metadata))
}

/// Returns the status of a request that is invalid and will fail again if it is repeated unchanged.
pub fn invalid(text: impl Into<String>) -> Status {
    with_reason(Code::InvalidArgument, Reason::Invalid.name(), text, HashMap::new())
}

/// Returns the status of a write to keys that belong to the server's own services.
pub fn reserved(text: impl Into<String>) -> Status {
    with_reason(Code::PermissionDenied, "RESERVED", text, HashMap::new())
}

/// Returns a status with another text. Keeps its code, reason and hints, and the metadata values of
/// at most `value_bytes_max` bytes.
pub fn with_text(status: &Status, text: String, value_bytes_max: usize) -> Status {
    let details = status.get_details_error_info().map(|mut info| {
        info.metadata.retain(|_, value| value.len() <= value_bytes_max);
        ErrorDetails::with_error_info(info.reason, DOMAIN, info.metadata)
    });
    retry::restate(status, status.code(), &text, details)
}

/// Returns the kind of an outage during a recipe. A recipe has several steps, so it may have written
/// even if the failed step has not.
pub fn outage_kind(cause: Cause) -> ErrorKind {
    match cause {
        Cause::Overloaded => ErrorKind::Shed,
        Cause::NoLeader | Cause::LeaderChanged | Cause::NoQuorum | Cause::Stopping => ErrorKind::Interrupted,
    }
}

fn reason_name(cause: Cause) -> &'static str {
    match cause {
        Cause::NoLeader => "NO_LEADER",
        Cause::LeaderChanged => "LEADER_CHANGED",
        Cause::NoQuorum => "NO_QUORUM",
        Cause::Overloaded => "OVERLOADED",
        Cause::Stopping => "SHUTTING_DOWN",
    }
}

/// Returns an `Unavailable` status with a reason and a suggested retry delay.
fn unavailable(kind: ErrorKind, reason: &str, text: String) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::<String, String>::new());
    details.set_retry_info(Some(RETRY_DELAY));
    kind.detailed_status(Code::Unavailable, text, details)
}

/// Returns a final refusal with a reason.
fn with_reason(
    code: Code,
    reason: &str,
    text: impl Into<String>,
    metadata: HashMap<String, String>,
) -> Status {
    let details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
    ErrorKind::Refused.detailed_status(code, text, details)
}

#[cfg(test)]
mod tests {
    use tenure_recipes::Outage;

    use super::*;

    /// Returns the code, the reason, and whether the status suggests a retry delay.
    fn summarize(status: &Status) -> (Code, String, bool) {
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!(info.domain, "tenure");
        (status.code(), info.reason.clone(), details.retry_info().is_some())
    }

    #[test]
    fn cluster_failure_is_unavailable_with_a_reason() {
        let outage = Outage::from(Cause::Stopping);
        let stopping = from_failure(Failure::Unavailable(outage.clone()));
        assert_eq!(summarize(&stopping), (Code::Unavailable, "SHUTTING_DOWN".into(), true));
        assert_eq!(stopping.message(), outage.to_string());

        let unknown = from_failure(Failure::Unknown(outage));
        assert_eq!(summarize(&unknown), (Code::Unavailable, "OUTCOME_UNKNOWN".into(), true));
    }

    #[test]
    fn refusal_carries_reason_and_metadata() {
        let status = from_error(Refusal::stale_token("jobs/nightly", tenure_recipes::Token(812)).into());
        assert_eq!(summarize(&status), (Code::FailedPrecondition, "STALE_TOKEN".into(), false));
        let details = status.get_error_details();
        assert_eq!(details.error_info().unwrap().metadata["token"], "812");
        assert_eq!(summarize(&from_failure(Failure::LeaseUnknown)).1, "SESSION_GONE");
    }
}
