//! Errors of calls. Converts a gRPC status and its retry hint to the result of an attempt.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::iter::successors;

use prost::Message;
use tenure_grpc::root_cause;
use tenure_proto::EtcdError;
use tonic::{Code, ConnectError, Status};

use super::hint::Hint;

/// The [`Error::reason`] of a call that was meant for another cluster than the one that responds,
/// usually after a recovery. The call is not sent again, because it may depend on lost state.
pub const CLUSTER_CHANGED: &str = "CLUSTER_CHANGED";

/// The [`Error::reason`] once every endpoint has led, for a minute, to a cluster that the client must not
/// follow. It ends election loops and registrations.
pub const WRONG_CLUSTER: &str = "WRONG_CLUSTER";

/// The [`Error::reason`] of a request for a grant while the endpoints lead to two clusters that both
/// serve. Nothing was granted. Requests succeed again once the other cluster has stopped.
pub const TWO_CLUSTERS: &str = "TWO_CLUSTERS";

/// The reason why a call failed. The variant tells whether the call may have been executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The call was certainly not executed: no member could be reached, or there was no leader. The
    /// client tried the members in turn until the timeout.
    #[error("{0}")]
    Unavailable(String),
    /// The call was not executed, because TLS has failed at every endpoint and has never worked.
    /// Check the certificates.
    #[error("TLS handshake failed: {0}")]
    Untrusted(String),
    /// The call may have been executed, or may still be: its response was lost. Check the outcome
    /// before you repeat it.
    #[error("{0}")]
    Unknown(String),
    /// The requested revision has been compacted. `at` is the first revision that is still
    /// available, or 0 if the server does not report it. Read the current state and continue from
    /// there.
    #[error("the requested revision has been compacted{}", compaction_advice(*.at))]
    Compacted { at: i64 },
    /// The guard no longer holds, so another client may be the holder. Nothing was written. Stop
    /// the work that the guard protected.
    #[error("{0}")]
    Stale(String),
    /// The grant has ended, or the session that held it. The text gives the reason.
    #[error("lost: {0}")]
    Lost(String),
    /// The server understood the request and refused it. `reason` is a machine-readable code, and
    /// empty if the server gives none.
    #[error("{text}")]
    Refused { code: Code, reason: String, text: String },
    /// The client's configuration is invalid.
    #[error("{0}")]
    Setup(String),
    /// The client was closed. A call that was in progress may have been executed.
    #[error("the client is closed")]
    Closed,
}

fn compaction_advice(oldest_revision: i64) -> String {
    const ADVICE: &str = "read the current state and continue from there";
    match oldest_revision {
        0 => format!(" or rolled back; {ADVICE}"),
        revision => format!(" (the oldest available revision is {revision}); {ADVICE}"),
    }
}

impl Error {
    /// Returns the machine-readable reason with which one of Tenure's own services refused the
    /// call. Empty for all other errors.
    pub fn reason(&self) -> &str {
        match self {
            Error::Refused { reason, .. } => reason,
            _ => "",
        }
    }

    /// Returns the error of etcd's API with which the server refused the call, if any.
    pub fn etcd_error(&self) -> Option<EtcdError> {
        if let Error::Refused { text, .. } = self { EtcdError::parse(text) } else { None }
    }

    /// Returns whether the server does not know the requested lease, session or other object.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Refused { code: Code::NotFound, .. })
    }

    /// Returns whether the call failed for lack of a response, so that a later one may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::Unknown(_))
    }

    /// Returns whether a quota or queue was full, which may be temporary.
    pub(crate) fn is_exhausted(&self) -> bool {
        matches!(self, Error::Refused { code: Code::ResourceExhausted, .. })
    }

    /// Returns whether the cluster could not serve the call for now: it is unavailable, full, was just
    /// recovered, or has a second cluster beside it.
    pub fn is_temporary(&self) -> bool {
        self.is_transient() || self.is_exhausted() || matches!(self.reason(), CLUSTER_CHANGED | TWO_CLUSTERS)
    }

    /// Returns whether a login was refused or a permission is missing, which an operator can change.
    pub fn is_unauthorized(&self) -> bool {
        // etcd's code for a failed login is INVALID_ARGUMENT.
        matches!(self, Error::Refused { code: Code::PermissionDenied | Code::Unauthenticated, .. })
            || matches!(self.etcd_error(), Some(EtcdError::AuthFailed | EtcdError::UserEmpty))
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Error::Refused { code: Code::PermissionDenied, .. })
    }

    pub(crate) fn cluster_changed(text: String) -> Error {
        Error::Refused { code: Code::FailedPrecondition, reason: CLUSTER_CHANGED.to_owned(), text }
    }

    pub(crate) fn wrong_cluster(text: String) -> Error {
        Error::Refused { code: Code::FailedPrecondition, reason: WRONG_CLUSTER.to_owned(), text }
    }

    pub(crate) fn two_clusters(text: String) -> Error {
        Error::Refused { code: Code::FailedPrecondition, reason: TWO_CLUSTERS.to_owned(), text }
    }

    pub(crate) fn refused(text: impl Into<String>) -> Error {
        Error::Refused { code: Code::FailedPrecondition, reason: String::new(), text: text.into() }
    }
}

/// The result of a failed attempt. It decides whether the call may be sent again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Not executed, because there was no connection to the member.
    NotConnected(String),
    /// Not executed. Any call may be sent again.
    NotExecuted(String),
    /// Not executed, because one side has rejected the TLS handshake.
    Untrusted(String),
    /// Not executed, because the member lacks the role for the call, as a learner does.
    Unsuitable(Error),
    /// The member is overloaded, and another one would be no help.
    Busy { text: String, may_be_executed: bool },
    /// May have been executed.
    Lost(String),
    /// The member belongs to a cluster that this client must not use. A server that ignores the
    /// cluster ID of a call has executed it.
    WrongCluster { text: String, was_executed: bool },
    /// A definite response. Every member would give the same one.
    Definite(Error),
}

/// A response from another cluster than the one that the call was meant for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    /// The client has moved to another cluster.
    #[error("the cluster has changed")]
    Moved,
    /// The client must not use that cluster.
    #[error("{0}")]
    Rejected(String),
    /// This cluster has ignored the ID in the request, as etcd does, and has not been judged yet.
    #[error("cluster {0:x} has responded instead")]
    Ignored(u64),
}

/// Parts of rustls' messages for a rejected handshake. With TLS 1.3, a server rejects a certificate
/// after the client's handshake has ended, and HTTP/2 passes on only the text of that alert.
const TLS_REJECTIONS: [&str; 3] =
    ["invalid peer certificate", "received corrupt message", "peer is incompatible"];
const TLS_ALERTS: [&str; 6] =
    ["Certificate", "UnknownCA", "DecryptError", "HandshakeFailure", "AccessDenied", "ProtocolVersion"];
/// Errors that a proxy causes if it speaks HTTP/1 to the client or to the member.
const HTTP1_SYMPTOMS: [&str; 2] = ["frame with invalid size", "missing grpc-status trailer"];

impl Fault {
    /// Classifies a status by its retry hint, unless the request has not reached a member.
    pub(crate) fn from_status(status: &Status) -> Fault {
        if let Some(mismatch) = status.source().and_then(|source| source.downcast_ref::<Mismatch>()) {
            let was_executed = true;
            return Fault::from_mismatch(mismatch.clone(), was_executed);
        }

        if is_tls_rejection(status) {
            return Fault::Untrusted(root_cause(status));
        }
        if never_sent(status) {
            return Fault::NotConnected(root_cause(status));
        }

        let text = status.message().to_owned();
        match hint(status) {
            Hint::Here { may_be_executed } => Fault::Busy { text, may_be_executed },
            Hint::Elsewhere { may_be_executed: true } => Fault::Lost(describe_lost_response(status)),
            Hint::Elsewhere { .. } if status.code() == Code::FailedPrecondition => {
                Fault::Unsuitable(refusal(status))
            }
            Hint::Elsewhere { .. } => Fault::NotExecuted(text),
            Hint::Login | Hint::Never => Fault::Definite(refusal(status)),
        }
    }

    /// Classifies a response of another cluster. After a move, the generation of the call decides
    /// whether it is sent again.
    pub(crate) fn from_mismatch(mismatch: Mismatch, was_executed: bool) -> Fault {
        match mismatch {
            Mismatch::Rejected(text) => Fault::WrongCluster { text, was_executed },
            Mismatch::Ignored(_) => Fault::WrongCluster { text: mismatch.to_string(), was_executed },
            Mismatch::Moved if was_executed => Fault::Lost(mismatch.to_string()),
            Mismatch::Moved => Fault::NotExecuted(mismatch.to_string()),
        }
    }

    /// Prefixes the message of a transient fault with the address of the member that failed.
    pub(crate) fn with_address(mut self, address: &str) -> Fault {
        match &mut self {
            Fault::NotConnected(text)
            | Fault::NotExecuted(text)
            | Fault::Untrusted(text)
            | Fault::Busy { text, .. }
            | Fault::Lost(text)
            | Fault::WrongCluster { text, .. } => *text = format!("{address}: {text}"),
            Fault::Unsuitable(_) | Fault::Definite(_) => {}
        }
        self
    }

    /// Converts the fault to the caller's error. `context` is appended to transient errors.
    pub(crate) fn into_error(self, context: &str) -> Error {
        match self {
            Fault::NotConnected(text)
            | Fault::NotExecuted(text)
            | Fault::Untrusted(text)
            | Fault::Busy { text, may_be_executed: false } => {
                Error::Unavailable(format!("{text} ({context})"))
            }
            Fault::Lost(text) | Fault::Busy { text, may_be_executed: true } => {
                Error::Unknown(format!("{text} ({context})"))
            }
            Fault::WrongCluster { text, .. } => Error::cluster_changed(text),
            Fault::Unsuitable(error) | Fault::Definite(error) => error,
        }
    }
}

/// The cluster of a member that has refused a call for another one.
#[derive(Clone, Copy)]
pub(crate) struct OtherCluster {
    pub id: u64,
    /// It replaces the cluster that the call was meant for.
    pub is_successor: bool,
}

pub(crate) fn refusing_cluster(status: &Status) -> Option<OtherCluster> {
    let info = Some(decode_info(status)).filter(|info| info.reason == CLUSTER_CHANGED)?;
    Some(OtherCluster {
        id: u64::from_str_radix(info.metadata.get("cluster_id")?, 16).ok()?,
        is_successor: info.metadata.contains_key("successor"),
    })
}

/// Returns the other cluster that has executed a call instead of refusing it.
pub(crate) fn ignoring_cluster(status: &Status) -> Option<OtherCluster> {
    match status.source()?.downcast_ref()? {
        Mismatch::Ignored(id) => Some(OtherCluster { id: *id, is_successor: false }),
        Mismatch::Moved | Mismatch::Rejected(_) => None,
    }
}

/// Returns the retry hint of an error.
pub(crate) fn hint(status: &Status) -> Hint {
    Hint::of(status, &decode_info(status).reason)
}

/// Converts a member's refusal to the caller's error.
fn refusal(status: &Status) -> Error {
    let text = status.message().to_owned();
    let reason = decode_info(status).reason;
    match status.code() {
        // The status does not include the compaction revision.
        Code::OutOfRange if reason == "COMPACTED" || text == EtcdError::Compacted.text() => {
            Error::Compacted { at: 0 }
        }
        Code::FailedPrecondition if reason == "STALE_TOKEN" => Error::Stale(text),
        Code::NotFound if reason == "SESSION_GONE" => Error::Lost(text),
        code => Error::Refused { code, reason, text },
    }
}

/// Returns whether this client or the server has rejected a TLS handshake.
fn is_tls_rejection(status: &Status) -> bool {
    // Only errors of the transport have a source. A member's text may quote anything.
    if status.source().is_none() {
        return false;
    }

    let cause = root_cause(status);
    match cause.split_once("received fatal alert: ") {
        Some((_, alert)) => TLS_ALERTS.iter().any(|name| alert.contains(name)),
        None => never_sent(status) && TLS_REJECTIONS.iter().any(|text| cause.contains(text)),
    }
}

/// Returns whether the request was never sent: no connection was made, or the connection closed
/// while the request was still queued, as happens when a server is stopped.
fn never_sent(status: &Status) -> bool {
    let mut causes = successors(status.source(), |&error| error.source());
    causes.any(|error| {
        error.is::<ConnectError>() || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
    })
}

/// Describes a lost response, with a hint if the symptoms point to an HTTP/1 proxy.
fn describe_lost_response(status: &Status) -> String {
    let text = match status.source() {
        Some(_) => format!("connection lost ({})", root_cause(status)),
        None => status.message().to_owned(),
    };

    if HTTP1_SYMPTOMS.iter().any(|symptom| text.contains(symptom)) {
        return format!("{text}; a proxy must pass gRPC (nginx: grpc_pass; HAProxy: mode tcp or proto h2)");
    }
    text
}

/// The fields of `google.rpc.Status` that this client reads.
#[derive(Clone, PartialEq, prost::Message)]
struct Details {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Detail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.ErrorInfo`.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: BTreeMap<String, String>,
}

/// Returns the status's `ErrorInfo`. It is empty if there is none or it cannot be decoded.
fn decode_info(status: &Status) -> ErrorInfo {
    let details = Details::decode(status.details()).unwrap_or_default().details;
    let info = details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.ErrorInfo"));
    let info = info.and_then(|detail| ErrorInfo::decode(&detail.value[..]).ok());
    info.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn fault(code: Code, text: &str) -> Fault {
        Fault::from_status(&Status::new(code, text))
    }

    #[test]
    fn outcome_is_unknown_unless_the_request_was_not_proposed() {
        assert_matches!(fault(Code::Unavailable, "etcdserver: no leader"), Fault::NotExecuted(_));
        assert_matches!(fault(Code::Unknown, "etcdserver: too many requests"), Fault::NotExecuted(_));

        for text in
            ["etcdserver: leader changed", "etcdserver: request timed out", "etcdserver: server stopped", ""]
        {
            assert_matches!(fault(Code::Unavailable, text), Fault::Lost(_), "{text}");
        }
        for code in [Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::Internal] {
            assert_matches!(fault(code, "whatever"), Fault::Lost(_), "{code:?}");
        }
    }

    #[test]
    fn not_found_status_is_final() {
        let text = "etcdserver: requested lease not found";
        let Fault::Definite(error) = fault(Code::NotFound, text) else { panic!("expected a final error") };
        assert!(error.is_not_found());
    }

    fn with_reason(code: Code, reason: &str, text: &str) -> Status {
        let info = ErrorInfo { reason: reason.into(), ..ErrorInfo::default() }.encode_to_vec();
        let detail = Detail { type_url: "type.googleapis.com/google.rpc.ErrorInfo".into(), value: info };
        Status::with_details(code, text, Details { details: vec![detail] }.encode_to_vec().into())
    }

    #[test]
    fn error_reason_is_decoded_from_status_details() {
        let status = with_reason(Code::FailedPrecondition, "STALE_TOKEN", "not the holder");

        assert_eq!(Fault::from_status(&status), Fault::Definite(Error::Stale("not the holder".into())));
        assert_eq!(
            decode_info(&Status::with_details(Code::Unavailable, "", vec![0xff, 1].into())).reason,
            ""
        );
    }

    #[test]
    fn member_that_is_not_serving_has_executed_nothing() {
        let status = with_reason(Code::Unavailable, "NOT_SERVING", "waiting");
        assert_eq!(Fault::from_status(&status), Fault::NotExecuted("waiting".into()));
    }
}
