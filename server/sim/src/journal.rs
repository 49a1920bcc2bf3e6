//! Records the clients' requests and responses in the order in which they happened. A single thread
//! runs the simulation, so this order is exact. The journal does not check anything.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

/// Time of an event: its position in the order of all events, and the simulated time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub seq: u64,
    pub ms: u64,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientRequest {
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    Get {
        key: Bytes,
        serializable: bool,
    },
    /// Puts the key if it is still at `revision` (0 if it must not exist), otherwise reads it.
    Swap {
        key: Bytes,
        revision: i64,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    Compact {
        revision: i64,
    },
    Grant {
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

/// Current state of a key, as far as the invariants need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState {
    pub revision: i64,
    pub value: Bytes,
    pub lease: i64,
}

/// A member's response. `revision` is the revision in the header.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Put {
        revision: i64,
    },
    Got {
        revision: i64,
        entry: Option<KeyState>,
    },
    Swapped {
        revision: i64,
        succeeded: bool,
        entry: Option<KeyState>,
    },
    Deleted {
        revision: i64,
        count: i64,
    },
    Compacted,
    Granted {
        revision: i64,
        lease: i64,
        ttl_s: i64,
    },
    Renewed {
        ttl_s: i64,
    },
    Revoked {
        revision: i64,
    },
    /// `granted_s` is `None` if the lease does not exist.
    TimeToLive {
        revision: i64,
        granted_s: Option<i64>,
    },
    /// The request was refused and certainly had no effect.
    Refused(String),
    /// The result is unknown. The request may have taken effect, or may still do so.
    Unknown(String),
}

impl Reply {
    /// Returns the revision in the header.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Reply::Put { revision }
            | Reply::Got { revision, .. }
            | Reply::Swapped { revision, .. }
            | Reply::Deleted { revision, .. }
            | Reply::Granted { revision, .. }
            | Reply::Revoked { revision }
            | Reply::TimeToLive { revision, .. } => Some(*revision),
            Reply::Compacted | Reply::Renewed { .. } | Reply::Refused(_) | Reply::Unknown(_) => None,
        }
    }
}

/// A request and its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub client: usize,
    pub member: usize,
    /// Number of the member's run that received the request: it increases with each start.
    pub run: u64,
    pub request: ClientRequest,
    pub sent: Moment,
    pub reply: Option<(Moment, Reply)>,
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Exchange { client, member, run, request, sent, reply } = self;
        write!(f, "client {client} to member {} (run {run}) at {} ms: {request:?}; ", member + 1, sent.ms)?;
        match reply {
            Some((moment, reply)) => write!(f, "response at {} ms: {reply:?}", moment.ms),
            None => f.write_str("no response yet"),
        }
    }
}

/// All exchanges, by number. Clones share them.
#[derive(Clone, Default)]
pub struct Journal {
    state: Arc<Mutex<JournalState>>,
}

#[derive(Default)]
struct JournalState {
    now: Moment,
    exchanges: Vec<Exchange>,
    /// Hash of everything that happened.
    hash: Hash,
}

impl Journal {
    pub fn tick(&self, now_ms: u64) {
        self.state.lock().now.ms = now_ms;
    }

    /// Returns a unique timestamp that is later than all previous ones.
    pub fn moment(&self) -> Moment {
        let mut state = self.state.lock();
        state.now.seq += 1;
        state.now
    }

    /// Records a request, and returns the number of its exchange.
    pub fn record_request(&self, client: usize, member: usize, run: u64, request: ClientRequest) -> usize {
        let sent = self.moment();
        let mut state = self.state.lock();
        state.exchanges.push(Exchange { client, member, run, request, sent, reply: None });
        state.exchanges.len() - 1
    }

    /// Records the response to request `number`, unless that request already has a response.
    pub fn record_reply(&self, number: usize, reply: Reply) {
        let moment = self.moment();
        let mut state = self.state.lock();
        let exchange = &mut state.exchanges[number];

        if exchange.reply.is_none() {
            exchange.reply = Some((moment, reply));
            let line = exchange.to_string();
            state.hash.update(line.as_bytes());
        }
    }

    pub fn reply(&self, number: usize) -> Option<Reply> {
        self.state.lock().exchanges[number].reply.as_ref().map(|(_, reply)| reply.clone())
    }

    /// Adds another event to the hash.
    pub fn hash_event(&self, event: &str) {
        self.state.lock().hash.update(event.as_bytes());
    }

    pub fn exchanges(&self) -> Vec<Exchange> {
        self.state.lock().exchanges.clone()
    }

    pub fn len(&self) -> usize {
        self.state.lock().exchanges.len()
    }

    /// Passes the exchanges to `visit` without copying them.
    pub fn read<T>(&self, visit: impl FnOnce(&[Exchange]) -> T) -> T {
        visit(&self.state.lock().exchanges)
    }

    pub fn hash(&self) -> u64 {
        self.state.lock().hash.0
    }
}

/// A 64-bit FNV-1a hash, which is the same on every machine.
#[derive(Clone, Copy, Debug)]
pub struct Hash(pub u64);

impl Default for Hash {
    fn default() -> Hash {
        Hash(0xcbf2_9ce4_8422_2325)
    }
}

impl Hash {
    pub fn update(&mut self, bytes: &[u8]) {
        // The terminator makes the hash depend on the boundaries between inputs.
        for byte in bytes.iter().chain(&[0xff]) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
