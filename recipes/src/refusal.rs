//! Errors of recipes: what a caller must change before it retries. Expected results, such as a busy
//! lock, are not errors; recipes return them as values. The server translates errors to gRPC codes.

use std::collections::BTreeMap;

use tenure_proto::job::InvalidRecord;

use crate::numbers::{SessionId, Token};
use crate::primitives::Failure;

/// Error of a recipe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store did not perform an operation, or may not have performed it.
    #[error(transparent)]
    Failed(#[from] Failure),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// A refusal with a human-readable message and a machine-readable reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    pub reason: Reason,
    /// One line: what was requested, and what to do instead.
    pub text: String,
    /// Machine-readable details by name.
    pub details: BTreeMap<&'static str, String>,
}

impl From<InvalidRecord> for Error {
    fn from(InvalidRecord(text): InvalidRecord) -> Error {
        Refusal::new(Reason::InvalidRun, text).into()
    }
}

/// Machine-readable reason. The names are part of the API; see [`Reason::name`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The session has ended, with everything that it held. Open a new one and start again.
    SessionGone,
    /// The grant with this token has ended. Stop the work that it protected.
    StaleToken,
    /// The expected number of permits differs from the actual one.
    CapacityMismatch,
    PolicyConflict,
    /// The lock or grant has a different mode than the call needs.
    WrongMode,
    /// This identity was already used for a different request.
    IdentityConflict,
    /// Another live process uses the id.
    AlreadyRegistered,
    /// No object with this name or id exists.
    NotFound,
    NameInvalid,
    IdInvalid,
    LabelsInvalid,
    TtlOutOfRange,
    /// Another part of the request is invalid.
    Invalid,
    QueueFull,
    /// A limit other than a queue's length is exceeded.
    Quota,
    /// The acquisition has ended and cannot be continued. Start a new one.
    AcquisitionEnded,
    /// The key of a job holds something other than the record of a run.
    InvalidRun,
    /// A job's slot is too far ahead of the server's clock.
    SlotInFuture,
    /// A job's slot is too far behind the recorded one.
    SlotInPast,
    /// No runner waits for the job.
    NoRunner,
    /// The job was triggered, paused or resumed since the caller inspected it.
    JobChanged,
}

impl Reason {
    /// Returns the name used in `google.rpc.ErrorInfo`.
    pub fn name(self) -> &'static str {
        match self {
            Reason::SessionGone => "SESSION_GONE",
            Reason::StaleToken => "STALE_TOKEN",
            Reason::CapacityMismatch => "CAPACITY_MISMATCH",
            Reason::PolicyConflict => "POLICY_CONFLICT",
            Reason::WrongMode => "WRONG_MODE",
            Reason::IdentityConflict => "IDENTITY_CONFLICT",
            Reason::AlreadyRegistered => "ALREADY_REGISTERED",
            Reason::NotFound => "NOT_FOUND",
            Reason::NameInvalid => "NAME_INVALID",
            Reason::IdInvalid => "ID_INVALID",
            Reason::LabelsInvalid => "LABELS_INVALID",
            Reason::TtlOutOfRange => "TTL_OUT_OF_RANGE",
            Reason::Invalid => "INVALID",
            Reason::QueueFull => "QUEUE_FULL",
            Reason::Quota => "QUOTA",
            Reason::AcquisitionEnded => "ACQUISITION_ENDED",
            Reason::InvalidRun => "INVALID_RUN",
            Reason::SlotInFuture => "SLOT_IN_FUTURE",
            Reason::SlotInPast => "SLOT_IN_PAST",
            Reason::NoRunner => "NO_RUNNER",
            Reason::JobChanged => "JOB_CHANGED",
        }
    }
}

impl Refusal {
    pub fn new(reason: Reason, text: impl Into<String>) -> Refusal {
        Refusal { reason, text: text.into(), details: BTreeMap::new() }
    }

    /// Adds a machine-readable detail.
    pub fn with(mut self, name: &'static str, value: impl ToString) -> Refusal {
        self.details.insert(name, value.to_string());
        self
    }

    pub fn session_gone(session: SessionId) -> Refusal {
        let text = format!("session {session} has ended and lost all its grants; open a new session");
        Refusal::new(Reason::SessionGone, text).with("session", session)
    }

    pub fn acquisition_ended() -> Refusal {
        Refusal::new(Reason::AcquisitionEnded, "the acquisition has ended; start a new one")
    }

    pub fn stale_token(name: &str, token: Token) -> Refusal {
        let text = format!("token {token} of {name:?} is no longer valid; stop the work that it protected");
        Refusal::new(Reason::StaleToken, text).with("token", token)
    }
}
