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
pub enum Ask {
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    Get {
        key: Bytes,
        serializable: bool,
    },
    /// Puts the key if it is still at revision `at` (0 if it must not exist), otherwise reads it.
    Swap {
        key: Bytes,
        at: i64,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    Compact {
        at: i64,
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
    Left {
        lease: i64,
    },
}

/// Current state of a key, as far as the invariants need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    pub at: i64,
    pub value: Bytes,
    pub lease: i64,
}

/// A member's response. `at` is the revision in the header.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Put {
        at: i64,
    },
    Got {
        at: i64,
        held: Option<Held>,
    },
    Swapped {
        at: i64,
        done: bool,
        held: Option<Held>,
    },
    Deleted {
        at: i64,
        count: i64,
    },
    Compacted,
    Granted {
        at: i64,
        lease: i64,
        ttl_s: i64,
    },
    Renewed {
        ttl_s: i64,
    },
    Revoked {
        at: i64,
    },
    /// `granted_s` is `None` if the lease does not exist.
    Left {
        at: i64,
        granted_s: Option<i64>,
    },
    /// The request was refused and certainly had no effect.
    Refused(String),
    /// The result is unknown. The request may have taken effect, or may still do so.
    Unknown(String),
}

impl Told {
    /// Returns the revision in the header.
    pub fn at(&self) -> Option<i64> {
        match self {
            Told::Put { at: revision }
            | Told::Got { at: revision, .. }
            | Told::Swapped { at: revision, .. }
            | Told::Deleted { at: revision, .. }
            | Told::Granted { at: revision, .. }
            | Told::Revoked { at: revision }
            | Told::Left { at: revision, .. } => Some(*revision),
            Told::Compacted | Told::Renewed { .. } | Told::Refused(_) | Told::Unknown(_) => None,
        }
    }
}

/// A request and its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub client: usize,
    pub member: usize,
    /// Number of the member's run that received the request: it increases with each start.
    pub life: u64,
    pub ask: Ask,
    pub asked: Moment,
    pub told: Option<(Moment, Told)>,
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Exchange { client, member, life: run, ask: request, asked: sent, told: reply } = self;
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
    pages: Arc<Mutex<Pages>>,
}

#[derive(Default)]
struct Pages {
    now: Moment,
    exchanges: Vec<Exchange>,
    /// Hash of everything that happened.
    hash: Hash,
}

impl Journal {
    pub fn tick(&self, now_ms: u64) {
        self.pages.lock().now.ms = now_ms;
    }

    /// Returns a new moment, later than all before.
    pub fn moment(&self) -> Moment {
        let mut state = self.pages.lock();
        state.now.seq += 1;
        state.now
    }

    pub fn ask(&self, client: usize, member: usize, run: u64, request: Ask) -> usize {
        let sent = self.moment();
        let mut state = self.pages.lock();
        state.exchanges.push(Exchange { client, member, life: run, ask: request, asked: sent, told: None });
        state.exchanges.len() - 1
    }

    /// Records the response. Only the first one for an exchange counts.
    pub fn tell(&self, number: usize, reply: Told) {
        let moment = self.moment();
        let mut state = self.pages.lock();
        let exchange = &mut state.exchanges[number];

        if exchange.told.is_none() {
            exchange.told = Some((moment, reply));
            let line = exchange.to_string();
            state.hash.fold(line.as_bytes());
        }
    }

    pub fn told(&self, number: usize) -> Option<Told> {
        self.pages.lock().exchanges[number].told.as_ref().map(|(_, reply)| reply.clone())
    }

    /// Adds another event to the hash.
    pub fn note(&self, event: &str) {
        self.pages.lock().hash.fold(event.as_bytes());
    }

    pub fn exchanges(&self) -> Vec<Exchange> {
        self.pages.lock().exchanges.clone()
    }

    pub fn len(&self) -> usize {
        self.pages.lock().exchanges.len()
    }

    /// Passes the exchanges from `from` on to `visit` without copying them.
    pub fn read<T>(&self, from: usize, visit: impl FnOnce(&[Exchange]) -> T) -> T {
        visit(self.pages.lock().exchanges.get(from..).unwrap_or_default())
    }

    pub fn hash(&self) -> u64 {
        self.pages.lock().hash.0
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
    pub fn fold(&mut self, bytes: &[u8]) {
        for byte in bytes.iter().chain(&[0xff]) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
