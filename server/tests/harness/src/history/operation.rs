//! A client's request, its outcome, and the moments of both.

use std::fmt;

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;

/// Part of the reason of a request that was refused because its lease does not exist.
pub const LEASE_NOT_FOUND: &str = "lease not found";

/// Time of an event: its position in the order of all events, and the milliseconds since the
/// recording began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub seq: u64,
    pub ms: u64,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Values must be unique in a recording, so that each event can be traced to its request.
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    /// Deletes a range in etcd's notation: only `key` if `range_end` is empty.
    Delete {
        key: Bytes,
        range_end: Bytes,
    },
    Get {
        key: Bytes,
        serializable: bool,
    },
    /// Executes `then` if `key` was last changed at `mod_revision` (0: it does not exist), and
    /// `otherwise` if not. The requests of a branch must concern different keys, and a branch that
    /// writes must contain a put.
    Txn {
        key: Bytes,
        mod_revision: i64,
        then: Vec<Request>,
        otherwise: Vec<Request>,
    },
    Compact {
        revision: i64,
    },
    /// With the lease 0, the server chooses the ID.
    Grant {
        lease: i64,
        ttl_s: i64,
    },
    Renew {
        lease: i64,
    },
    Revoke {
        lease: i64,
    },
    TimeToLive {
        lease: i64,
    },
}

impl Request {
    /// Returns a transaction that puts the key if it was last changed at `mod_revision`, and
    /// otherwise reads it.
    pub fn swap(key: Bytes, mod_revision: i64, value: Bytes) -> Request {
        let then = vec![Request::Put { key: key.clone(), value, lease: 0 }];
        let otherwise = vec![Request::Get { key: key.clone(), serializable: false }];
        Request::Txn { key, mod_revision, then, otherwise }
    }
}

/// Revision and term from a response header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub revision: i64,
    pub term: u64,
}

/// A response without its header.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Put,
    Deleted {
        count: i64,
    },
    Got(Option<KeyValue>),
    Txn {
        succeeded: bool,
        responses: Vec<Response>,
    },
    Compacted,
    Granted {
        lease: i64,
        ttl_s: i64,
    },
    /// The TTL is 0 or less if the lease does not exist.
    Renewed {
        ttl_s: i64,
    },
    Revoked,
    TimeToLive {
        exists: bool,
    },
}

impl Response {
    /// Returns true if the request created the revision in the response's header. The header of a
    /// revocation does not show whether it created one.
    pub fn created_revision(&self) -> bool {
        match self {
            Response::Put => true,
            Response::Deleted { count } => *count > 0,
            Response::Txn { responses, .. } => responses.iter().any(Response::created_revision),
            _ => false,
        }
    }
}

/// The result of a request, as its client knows it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Done(Header, Response),
    /// The request had no effect and never will.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: usize,
    /// Index of the member that received the request.
    pub member: usize,
    pub request: Request,
    pub sent_at: Moment,
    /// `None` while the client waits. The outcome is unknown until then.
    pub completed_at: Option<Moment>,
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the response if the request succeeded.
    pub fn response(&self) -> Option<&Response> {
        match &self.outcome {
            Outcome::Done(_, response) => Some(response),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Returns the header of the response if the request succeeded.
    pub fn header(&self) -> Option<Header> {
        match &self.outcome {
            Outcome::Done(header, _) => Some(*header),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Returns the revision that the request created according to its response, if any.
    pub fn acknowledged_revision(&self) -> Option<i64> {
        match &self.outcome {
            Outcome::Done(header, response) if response.created_revision() => Some(header.revision),
            _ => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, member, request, sent_at, completed_at, outcome } = self;
        write!(f, "client {client} to the member with index {member} at {} ms: {request:?}; ", sent_at.ms)?;
        match completed_at {
            Some(moment) => write!(f, "at {} ms: {outcome:?}", moment.ms),
            None => f.write_str("no response"),
        }
    }
}
