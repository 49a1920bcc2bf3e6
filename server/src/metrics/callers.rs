//! Names the clients that cause load: in warnings, and in a bounded table of the busiest. The names are
//! for logs and for `root`, and never become labels.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tenure_problems::prefixes::prefix_text;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{RangeRequest, TxnRequest};
use tenure_proto::internal::Author;
use tenure_proto::tenure::v1::BusyClient;

use super::{SlowLog, Stopwatch};
use crate::methods::Rpc;

/// One in so many calls is counted. It is a prime, so that it does not fall in step with a client's loop.
const SAMPLE_INTERVAL: u64 = 17;
/// Number of clients that each half of a minute keeps apart.
const CLIENTS_MAX: usize = 32;
const HALF_MINUTE: Duration = Duration::from_secs(30);
/// Calls from which a client is listed, and the length of that list.
const LISTED_CALLS_MIN: u64 = 500;
const LISTED_MAX: usize = 5;
/// Size up to which a request is kept, so that it is decoded only if its key is needed.
const KEPT_REQUEST_BYTES: usize = 4 << 10;

/// The origin of a call, as far as it is known yet.
pub struct Origin {
    rpc: Rpc,
    address: Option<SocketAddr>,
    user: OnceLock<Arc<Author>>,
    subject: OnceLock<Subject>,
}

enum Subject {
    Request(Bytes),
    Prefix(String),
}

/// Shows a request or an operation whose first field is its key.
#[derive(Message)]
struct Keyed {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

impl Origin {
    pub fn new(rpc: Rpc, address: Option<SocketAddr>) -> Origin {
        Origin { rpc, address, user: OnceLock::new(), subject: OnceLock::new() }
    }

    pub fn set_user(&self, author: &Arc<Author>) {
        self.user.get_or_init(|| author.clone());
    }

    pub fn set_key(&self, key: &[u8]) {
        self.subject.get_or_init(|| Subject::Prefix(prefix_text(key)));
    }

    /// Records the encoded request, which must be within the limits of decoding.
    pub fn set_request(&self, request: Bytes) {
        if !matches!(self.rpc, Rpc::KvRange | Rpc::KvPut | Rpc::KvDeleteRange | Rpc::KvTxn) {
            return;
        }
        if request.len() > KEPT_REQUEST_BYTES {
            return self.set_key(&self.key_in(request));
        }
        self.subject.get_or_init(|| Subject::Request(request));
    }

    fn key_in(&self, request: Bytes) -> Bytes {
        match self.rpc {
            Rpc::KvTxn => TxnRequest::decode(request).map(|txn| first_key(&txn)),
            _ => Keyed::decode(request).map(|keyed| keyed.key),
        }
        .unwrap_or_default()
    }

    pub(super) fn address(&self) -> String {
        self.address.map(|address| address.to_string()).unwrap_or_default()
    }

    pub(super) fn user(&self) -> &str {
        self.user.get().map_or("", |author| &author.user)
    }

    pub(super) fn prefix(&self) -> String {
        match self.subject.get() {
            Some(Subject::Request(request)) => prefix_text(&self.key_in(request.clone())),
            Some(Subject::Prefix(prefix)) => prefix.clone(),
            None => String::new(),
        }
    }
}

/// Returns the key of a transaction's first comparison, or else that of its first operation.
pub(super) fn first_key(txn: &TxnRequest) -> Bytes {
    let of_operation = || match txn.success.iter().chain(&txn.failure).next()?.request.as_ref()? {
        Request::RequestRange(RangeRequest { key, .. }) => Some(key.clone()),
        Request::RequestPut(put) => Some(put.key.clone()),
        Request::RequestDeleteRange(delete) => Some(delete.key.clone()),
        Request::RequestTxn(nested) => Some(first_key(nested)),
    };
    txn.compare.first().map(|compare| compare.key.clone()).or_else(of_operation).unwrap_or_default()
}

pub struct Callers {
    calls: AtomicU64,
    tables: Mutex<Tables>,
    /// Limits the warnings about refusals.
    refusals: SlowLog,
}

/// The clients of the previous and the current half of a minute.
struct Tables {
    started: Stopwatch,
    previous: Vec<Tally>,
    current: Vec<Tally>,
}

#[derive(Clone)]
struct Tally {
    address: Option<IpAddr>,
    user: String,
    /// Its rank in a full table, which includes that of the client that it has displaced.
    rank: u64,
    calls: u64,
    /// The method that leads a majority vote, its lead, and the prefix of its latest call.
    rpc: Rpc,
    votes: u64,
    prefix: String,
}

impl Default for Callers {
    fn default() -> Callers {
        let tables = Tables { started: Stopwatch::start(), previous: Vec::new(), current: Vec::new() };
        Callers {
            calls: AtomicU64::new(0),
            tables: Mutex::new(tables),
            refusals: SlowLog::new(Duration::ZERO),
        }
    }
}

impl Callers {
    /// Counts a call, or a request within a stream.
    pub fn count(&self, origin: &Origin) {
        if !self.calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(SAMPLE_INTERVAL) {
            return;
        }

        let (address, user) = (origin.address.map(|address| address.ip()), origin.user().to_owned());
        let (rpc, prefix) = (origin.rpc, origin.prefix());
        let sample =
            Tally { address, user, rank: SAMPLE_INTERVAL, calls: SAMPLE_INTERVAL, rpc, votes: 1, prefix };
        let mut tables = self.tables.lock();
        tables.rotate();
        sample.add_to(&mut tables.current, CLIENTS_MAX);
    }

    /// Logs, at most once a second, that a limit has refused a call.
    pub fn warn_of_limit(&self, origin: &Origin, error: &dyn std::fmt::Display) {
        if let Some(suppressed) = self.refusals.try_log() {
            tracing::warn!(
                method = origin.rpc.signature().path,
                remote = origin.address(),
                user = origin.user(),
                prefix = origin.prefix(),
                %error,
                passed_over = suppressed,
                "refused a request at a limit"
            );
        }
    }

    /// Returns the busiest clients of the last half to whole minute.
    pub fn busiest(&self) -> Vec<BusyClient> {
        let mut tables = self.tables.lock();
        tables.rotate();
        let mut all = tables.previous.clone();
        tables.current.iter().for_each(|tally| tally.clone().add_to(&mut all, usize::MAX));
        drop(tables);

        all.retain(|tally| tally.calls >= LISTED_CALLS_MIN);
        all.sort_by_key(|tally| std::cmp::Reverse(tally.calls));
        let describe = |Tally { address, user, calls, rpc, prefix, .. }| BusyClient {
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            user,
            calls,
            method: rpc.signature().path.to_owned(),
            prefix,
        };
        all.into_iter().take(LISTED_MAX).map(describe).collect()
    }
}

impl Tables {
    fn rotate(&mut self) {
        let age = self.started.elapsed();
        if age >= HALF_MINUTE {
            self.previous = std::mem::take(&mut self.current);
            self.previous.retain(|_| age < 2 * HALF_MINUTE);
            self.started = Stopwatch::start();
        }
    }
}

impl Tally {
    /// Adds these calls to their client. In a full table, a new client displaces the one of the lowest
    /// rank, so that a busy one stays however many others call.
    fn add_to(mut self, table: &mut Vec<Tally>, clients_max: usize) {
        let is_same = |known: &&mut Tally| known.address == self.address && known.user == self.user;
        if let Some(known) = table.iter_mut().find(is_same) {
            known.rank += self.rank;
            known.calls += self.calls;
            let is_same_method = known.rpc == self.rpc;
            if is_same_method || self.votes > known.votes {
                (known.rpc, known.prefix) = (self.rpc, self.prefix);
            }
            known.votes =
                if is_same_method { known.votes + self.votes } else { known.votes.abs_diff(self.votes) };
        } else if table.len() < clients_max {
            table.push(self);
        } else if let Some(lowest) = table.iter_mut().min_by_key(|known| known.rank) {
            self.rank += lowest.rank;
            *lowest = self;
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn busy_client_is_listed_alone_among_thousands_of_others() {
        let callers = Callers::default();
        let put = Bytes::from(PutRequest { key: "leak/123".into(), ..Default::default() }.encode_to_vec());
        for number in 0..17_000_u32 {
            let busy = Origin::new(Rpc::KvPut, Some(([192, 0, 2, 7], number as u16).into()));
            busy.set_user(&Arc::new(Author { user: "app".to_owned(), ..Author::default() }));
            busy.set_request(put.clone());
            callers.count(&busy);
            callers.count(&Origin::new(Rpc::KvRange, Some((number.to_be_bytes(), 1).into())));
        }

        let [busy] = &callers.busiest()[..] else { panic!("{:?}", callers.busiest()) };
        assert_eq!((&*busy.address, &*busy.user, &*busy.prefix), ("192.0.2.7", "app", "leak/"));
        assert_eq!((&*busy.method, busy.calls), ("/etcdserverpb.KV/Put", 17_000));
        assert_eq!(callers.tables.lock().current.len(), CLIENTS_MAX);
    }
}
