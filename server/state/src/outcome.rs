//! Results of commands: responses, and refusals of requests that cannot be granted. Every replica
//! computes the same result. The API layer chooses status codes and error texts.

use crate::auth::AuthRefusal;
use crate::revision::Revision;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    KeyNotProvided,
    /// `ignore_value` or `ignore_lease` was used on a key that does not exist, or an operation of a
    /// transaction is empty.
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOperations,
    DuplicateKey,
    InvalidSortOption,
    Compacted,
    FutureRevision,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    NoSpace,
    Corrupt,
    MemberNotFound,
    /// A guard in the request does not hold, because the caller's grant has ended.
    GuardFailed,
    /// The command in the log is unknown to this version.
    UnknownCommand,
    Auth(AuthRefusal),
}

impl From<AuthRefusal> for Refusal {
    fn from(refusal: AuthRefusal) -> Refusal {
        Refusal::Auth(refusal)
    }
}

/// Response to a successful command.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The log entry is not a command.
    None,
    Put(tenure_proto::etcdserverpb::PutResponse),
    DeleteRange(tenure_proto::etcdserverpb::DeleteRangeResponse),
    Txn(tenure_proto::etcdserverpb::TxnResponse),
    Compacted {
        physical: bool,
    },
    LeaseGranted {
        id: i64,
        ttl_s: i64,
    },
    LeaseRevoked,
    /// `removed` is the number of proposed leases that were actually removed.
    LeasesExpired {
        removed: usize,
    },
    LeasesCheckpointed,
    Alarm(Vec<tenure_proto::etcdserverpb::AlarmMember>),
    MemberPublished,
    AuthChanged,
    RevisionRaised,
    AgesRecorded,
    EventsRecorded,
    /// The cluster's feature level after the command, whether or not it was raised.
    Level(u32),
}

/// Result of one command: the response for the caller, the store's revision after it, and what
/// other components must process.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    pub result: Result<Response, Refusal>,
    pub revision: Revision,
    pub effects: Vec<crate::change::Effect>,
    /// To be committed atomically with the applied index.
    pub writes: Vec<crate::change::Write>,
}
