//! Recorded requests and responses of all clients, with start and end times on one monotonic clock.
//! This is plain data, which the checkers verify afterwards.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use prost::bytes::Bytes;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::mvccpb::{Event, KeyValue};

/// Nanoseconds since the recording began.
pub type Timestamp = u64;

pub const SECOND: Timestamp = 1_000_000_000;

/// Revision and term from a response header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub revision: i64,
    pub term: u64,
}

impl From<Option<ResponseHeader>> for Header {
    fn from(header: Option<ResponseHeader>) -> Header {
        let header = header.unwrap_or_default();
        Header { revision: header.revision, term: header.raft_term }
    }
}

/// A request.
#[derive(Clone, Debug)]
pub enum Action {
    /// Values are unique in a recording, so that each event can be traced to its write.
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    Delete {
        key: Bytes,
    },
    /// Sets `value` if the key was last changed at `unchanged_since` (0: it does not exist),
    /// otherwise reads the key. `expected` is the value that the key had at that revision.
    Swap {
        key: Bytes,
        unchanged_since: i64,
        expected: Option<Bytes>,
        value: Bytes,
    },
    Get {
        key: Bytes,
        serializable: bool,
    },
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

/// A response without its header.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Put,
    /// True if the key existed.
    Deleted(bool),
    Swapped,
    NotSwapped(Option<KeyValue>),
    Got(Option<KeyValue>),
    /// Granted TTL in seconds.
    Granted(i64),
    /// Remaining TTL in seconds; 0 or less if the lease does not exist.
    Renewed(i64),
    Revoked,
    /// Remaining TTL in seconds; -1 if the lease does not exist.
    RemainingTtl(i64),
}

// Some fields are only read in the debug output of a finding.
#[allow(dead_code)]
#[derive(Clone, Debug)]
pub enum Outcome {
    Done(Header, Response),
    /// The request had no effect and never will.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
}

#[allow(dead_code)]
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: usize,
    /// Number of the member that received the request.
    pub member: usize,
    pub invoked_at: Timestamp,
    pub completed_at: Timestamp,
    pub action: Action,
    pub outcome: Outcome,
}

impl Operation {
    pub fn response(&self) -> Option<(Header, &Response)> {
        match &self.outcome {
            Outcome::Done(header, response) => Some((*header, response)),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }
}

/// One response of a watch.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub at: Timestamp,
    pub header: Header,
    /// Empty for a progress notification.
    pub events: Vec<Event>,
}

/// The part of a watch that used one connection.
#[derive(Clone, Debug)]
pub struct Segment {
    pub member: usize,
    /// Start revision that was requested.
    pub from: i64,
    pub deliveries: Vec<Delivery>,
}

/// All connections of one watcher. Each resumes after the last revision seen.
#[derive(Clone, Debug)]
pub struct Watch {
    pub name: String,
    pub from: Bytes,
    pub to: Bytes,
    pub segments: Vec<Segment>,
}

impl Watch {
    pub fn covers(&self, key: &[u8]) -> bool {
        match &self.to[..] {
            [] => key == self.from,
            [0] => key >= &self.from[..],
            to => key >= &self.from[..] && key < to,
        }
    }
}

/// Everything that was recorded.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    pub operations: Vec<Operation>,
    pub watches: Vec<Watch>,
}

impl Recording {
    /// Returns the times at which clients saw the cluster's revision, ordered by time.
    pub fn observations(&self) -> Vec<Observation> {
        let responses = self.operations.iter().filter_map(|operation| {
            let (header, _) = operation.response()?;
            Some(Observation { at: operation.completed_at, revision: header.revision })
        });
        let deliveries =
            self.watches.iter().flat_map(|watch| &watch.segments).flat_map(|segment| &segment.deliveries);
        let deliveries =
            deliveries.map(|delivery| Observation { at: delivery.at, revision: delivery.header.revision });

        let mut observations: Vec<Observation> = responses.chain(deliveries).collect();
        observations.sort_unstable_by_key(|observation| observation.at);
        observations
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub at: Timestamp,
    pub revision: i64,
}

/// Collects what the clients observe.
pub struct Recorder {
    started: Instant,
    recording: Mutex<Recording>,
}

impl Recorder {
    pub fn start() -> Recorder {
        Recorder { started: Instant::now(), recording: Mutex::default() }
    }

    pub fn now(&self) -> Timestamp {
        self.started.elapsed().as_nanos() as Timestamp
    }

    pub fn record_operation(&self, operation: Operation) {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner).operations.push(operation);
    }

    pub fn record_watch(&self, watch: Watch) {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner).watches.push(watch);
    }

    pub fn operation_count(&self) -> usize {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner).operations.len()
    }

    /// Returns and removes everything recorded so far. Operations are ordered by start time.
    pub fn take(&self) -> Recording {
        let mut recording =
            std::mem::take(&mut *self.recording.lock().unwrap_or_else(PoisonError::into_inner));
        recording.operations.sort_by_key(|operation| operation.invoked_at);
        recording
    }
}
