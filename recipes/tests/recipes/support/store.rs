//! `Primitives` on a server in memory, with fault injection and call counters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use bytes::Bytes;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::acquisitions::LeaseKeys;
use tenure_recipes::{Cause, Change, Changes, Failure, Primitives, RangeCache, TimeLeft, WritePermit};
use tenure_state::solo::{Memory, Settings, Solo};
use tenure_state::{LeaseId, Millis, Position, Refusal, Revision, StreamId};

/// A server in memory. Clones share it.
#[derive(Clone, Default)]
pub struct Store(Arc<Mutex<Server>>, Option<Arc<RangeCache>>);

/// A fault injected into one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The transaction is performed, but the caller gets `Unknown`.
    ReplyLost,
    /// The transaction is not performed, and the caller gets `Unknown`.
    RequestLost,
    /// The transaction is not performed, and the caller gets `Unavailable`.
    Refused,
    /// This lease ends just before the transaction, whose response is correct.
    Expires(i64),
    /// This lease ends just after the transaction, so that the response is outdated.
    ExpiresAfter(i64),
}

/// Numbers of calls to the server and of their results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    pub txns: usize,
    pub ranges: usize,
    /// Number of range reads that need the leader.
    pub linearizable: usize,
    pub watches: usize,
    /// Changes delivered to watchers.
    pub changes: usize,
    /// Keys returned by all kinds of reads.
    pub keys: usize,
    /// Entries of cached ranges that callers were charged for.
    pub charged: usize,
}

#[derive(Default)]
struct Server {
    solo: Solo,
    calls: Calls,
    faults: BTreeMap<usize, Fault>,
    /// Revision at which serializable reads see the store, if it is not the latest.
    stale_revision: Option<i64>,
    wakers: BTreeMap<StreamId, Waker>,
    /// `None` if terms have no times.
    unix_ms: Option<i64>,
    cluster_id: u64,
    recovered_unix_ms: Option<i64>,
    is_full: bool,
    /// The value that the next overlapping write permit expects.
    expected_value: Option<Bytes>,
}

/// A write permit that overlaps with an imagined one, which writes this value.
struct OverlappingPermit(Bytes);

impl WritePermit for OverlappingPermit {
    fn has_waited(&self) -> bool {
        true
    }

    fn expected_value(&self) -> Option<&Bytes> {
        Some(&self.0)
    }

    fn pass_early(&mut self, _value: Bytes) {}

    fn finish(self: Box<Self>, _is_committed: bool) {}
}

/// A watch on a server in memory. Changes are buffered until they are read.
pub struct StoreWatch {
    server: Arc<Mutex<Server>>,
    stream: StreamId,
    ready: VecDeque<Change>,
    ended: Option<Failure>,
}

impl Store {
    pub fn set_full(&self, is_full: bool) {
        self.server().is_full = is_full;
    }

    /// Creates an empty store whose current revision is `revision`.
    pub fn at(revision: i64) -> Store {
        let mut memory = Memory::default();
        memory.set_applied(Position { term: 1, index: 1 }, Revision(revision), Revision(0));
        let solo = Solo::restore(Settings::default(), memory, Millis(0));
        Store(Arc::new(Mutex::new(Server { solo, ..Server::default() })), None)
    }

    /// Returns a handle whose readers share ranges. Changes are not recorded, so a range serves only
    /// its own revision.
    pub fn with_views(&self) -> Store {
        Store(self.0.clone(), Some(Arc::new(RangeCache::new(0, drop))))
    }

    /// Injects `fault` into a later transaction, after `skip` others have passed.
    pub fn on_txn(&self, skip: usize, fault: Fault) {
        let mut server = self.server();
        let number = server.calls.txns + skip;
        server.faults.insert(number, fault);
    }

    /// Makes the next write permit that may overlap expect `value`, rightly or not.
    pub fn expect_value(&self, value: Vec<u8>) {
        self.server().expected_value = Some(value.into());
    }

    /// Removes the faults that have not occurred.
    pub fn clear_faults(&self) {
        self.server().faults.clear();
    }

    /// Answers serializable reads from this revision, like a member that is behind.
    pub fn fall_behind(&self, revision: i64) {
        self.server().stale_revision = Some(revision);
    }

    pub fn calls(&self) -> Calls {
        self.server().calls
    }

    /// Runs `action`, and returns the number of keys that were read meanwhile.
    pub fn keys_read_by<T>(&self, action: impl FnOnce() -> T) -> usize {
        let before = self.calls().keys;
        action();
        self.calls().keys - before
    }

    /// Advances the clock. Leases that expire meanwhile are removed.
    pub fn advance(&self, ms: u64) {
        let mut server = self.server();
        server.unix_ms = server.unix_ms.map(|unix_ms| unix_ms + ms.cast_signed());
        server.change(|solo| solo.advance(ms));
    }

    /// Gives terms their times from now on.
    pub fn start_wall_clock(&self) {
        self.server().unix_ms = Some(1_800_000_000_000);
    }

    /// Continues as a new cluster with the same data, as after a restore.
    pub fn restore(&self) {
        self.server().cluster_id += 1;
    }

    /// Does [`Store::restore`] at a known time.
    pub fn restore_at(&self, unix_ms: i64) {
        self.restore();
        self.server().recovered_unix_ms = Some(unix_ms);
    }

    /// Changes the leader. Leases start with the remaining time that the log knows.
    pub fn change_leader(&self) {
        self.server().change(Solo::change_leader);
    }

    /// Ends a lease, as if it had expired.
    pub fn expire(&self, lease: i64) {
        self.server().change(|solo| {
            let _already_revoked = solo.lease_revoke(&LeaseRevokeRequest { id: lease });
        });
    }

    pub fn compact(&self, revision: i64) {
        self.server().change(|solo| {
            solo.compact(&CompactionRequest { revision, physical: false }).expect("compaction failed");
        });
    }

    pub fn revision(&self) -> i64 {
        self.server().solo.revision().0
    }

    /// Returns all keys with this prefix; an empty one matches all keys.
    pub fn keys(&self, prefix: &[u8]) -> Vec<KeyValue> {
        let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        let mut kvs = self.server().solo.range(&all).expect("reads").kvs;
        kvs.retain(|kv| kv.key.starts_with(prefix));
        kvs
    }

    /// Gives access to the server itself, and wakes watchers if `action` changes it.
    pub fn with<T>(&self, action: impl FnOnce(&mut Solo) -> T) -> T {
        self.server().change(action)
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.0.lock().unwrap()
    }
}

impl Server {
    fn change<T>(&mut self, action: impl FnOnce(&mut Solo) -> T) -> T {
        let before = self.solo.revision();
        let result = action(&mut self.solo);

        if self.solo.revision() != before || self.solo.machine().compacted().0 > 0 {
            for waker in std::mem::take(&mut self.wakers).into_values() {
                waker.wake();
            }
        }
        result
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, Failure> {
        let fault = self.faults.remove(&self.calls.txns);
        self.calls.txns += 1;
        match fault {
            Some(Fault::RequestLost) => return Err(Failure::Unknown(Cause::NoQuorum.into())),
            Some(Fault::Refused) => return Err(Failure::Unavailable(Cause::NoLeader.into())),
            Some(Fault::Expires(lease)) => self.expire(lease),
            Some(Fault::ReplyLost | Fault::ExpiresAfter(_)) | None => {}
        }

        let mut txn = txn.clone();
        let mut revisions = Vec::new();
        for operation in &mut txn.success {
            if let Some(Request::RequestRange(range)) = &mut operation.request {
                revisions.extend(self.make_stale(range));
            }
        }

        let response = self.change(|solo| solo.txn(&txn)).map_err(|refusal| self.failure(&refusal));
        let response = response.map(|mut response| {
            for operation in &response.responses {
                if let Some(Response::ResponseRange(range)) = &operation.response {
                    self.calls.keys += range.kvs.len();
                }
            }
            response.header = response.header.map(|header| with_revision(header, revisions.first().copied()));
            response
        });

        match fault {
            Some(Fault::ReplyLost) => Err(Failure::Unknown(Cause::NoQuorum.into())),
            Some(Fault::ExpiresAfter(lease)) => {
                self.expire(lease);
                response
            }
            _ => response,
        }
    }

    /// Lets a serializable read see an outdated state. Returns its revision.
    fn make_stale(&self, range: &mut RangeRequest) -> Option<i64> {
        let revision = self.stale_revision.filter(|_| range.serializable)?;
        range.revision = revision;
        Some(revision)
    }

    fn expire(&mut self, lease: i64) {
        self.change(|solo| {
            let _already_revoked = solo.lease_revoke(&LeaseRevokeRequest { id: lease });
        });
    }

    fn failure(&self, refusal: &Refusal) -> Failure {
        match refusal {
            Refusal::Compacted => Failure::Compacted { at: self.solo.machine().compacted().0 },
            Refusal::LeaseNotFound => Failure::LeaseUnknown,
            Refusal::LeaseExists => Failure::LeaseExists,
            Refusal::NoSpace => Failure::Exhausted("there is no space left".into()),
            other => Failure::Invalid(format!("{other:?}")),
        }
    }
}

fn with_revision(header: ResponseHeader, revision: Option<i64>) -> ResponseHeader {
    ResponseHeader { revision: revision.unwrap_or(header.revision), ..header }
}

impl Primitives for Store {
    type Changes = StoreWatch;

    fn term_unix_ms(&self) -> i64 {
        self.server().unix_ms.unwrap_or(0)
    }

    async fn acquire_write_permit(
        &self,
        _key: &Bytes,
        may_overlap: bool,
    ) -> Result<Option<Box<dyn WritePermit>>, Failure> {
        let value = self.server().expected_value.take_if(|_| may_overlap);
        Ok(value.map(|value| Box::new(OverlappingPermit(value)) as Box<dyn WritePermit>))
    }

    fn range_cache(&self) -> Option<&RangeCache> {
        self.1.as_deref()
    }

    async fn charge(&self, entries: usize) {
        self.server().calls.charged += entries;
    }

    fn cluster_id(&self) -> u64 {
        self.server().cluster_id
    }

    fn recovered_unix_ms(&self) -> Option<i64> {
        self.server().recovered_unix_ms
    }

    async fn check_space(&self, _bytes: usize) -> Result<(), Failure> {
        let server = self.server();
        if server.is_full { Err(server.failure(&Refusal::NoSpace)) } else { Ok(()) }
    }

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        self.server().txn(&txn)
    }

    async fn range(&self, mut range: RangeRequest) -> Result<RangeResponse, Failure> {
        let mut server = self.server();
        server.calls.ranges += 1;
        server.calls.linearizable += usize::from(!range.serializable);

        let revision = server.make_stale(&mut range);
        let mut response = server.solo.range(&range).map_err(|refusal| server.failure(&refusal))?;
        response.header = response.header.map(|header| with_revision(header, revision));
        server.calls.keys += response.kvs.len();
        Ok(response)
    }

    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<StoreWatch, Failure> {
        assert!(from > 0, "a watch needs a start revision");
        let mut server = self.server();
        server.calls.watches += 1;

        let stream = server.solo.open_stream();
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        server.solo.watch(stream, &request);
        Ok(StoreWatch { server: self.0.clone(), stream, ready: VecDeque::new(), ended: None })
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        let mut server = self.server();
        let request = LeaseGrantRequest { id: lease, ttl: ttl_s };
        let granted = server.change(|solo| solo.lease_grant(&request));
        granted.map(|granted| granted.ttl).map_err(|refusal| server.failure(&refusal))
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        let response =
            self.server().change(|solo| solo.lease_keep_alive(&LeaseKeepAliveRequest { id: lease }));
        Ok((response.ttl > 0).then_some(response.ttl))
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        let mut server = self.server();
        match server.change(|solo| solo.lease_revoke(&LeaseRevokeRequest { id: lease })) {
            Ok(_) => Ok(true),
            Err(Refusal::LeaseNotFound) => Ok(false),
            Err(refusal) => Err(server.failure(&refusal)),
        }
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        let request = LeaseTimeToLiveRequest { id: lease, keys: false };
        let response = self.server().solo.lease_time_to_live(&request);
        let remaining = TimeLeft { remaining_s: response.ttl, granted_s: response.granted_ttl };
        Ok((response.ttl >= 0).then_some(remaining))
    }
}

impl LeaseKeys for Store {
    async fn lease_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        let exists = self.time_to_live(lease).await?.is_some();
        let keys = prefixes.iter().flat_map(|prefix| self.keys(prefix)).filter(|kv| kv.lease == lease);
        let keys: Vec<KeyValue> = keys.collect();
        self.server().calls.keys += keys.len();
        Ok(exists.then(|| (keys, self.revision())))
    }

    async fn acquisition_keys(
        &self,
        lease: i64,
        _prefixes: &[Vec<u8>],
        ids: &BTreeSet<i64>,
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        let Server { solo, calls, .. } = &mut *self.server();
        let Some(lease) = solo.machine().leases().get(LeaseId(lease)) else { return Ok(None) };

        let mut found = Vec::new();
        for key in ids.iter().flat_map(|id| lease.acquisitions.get(*id)) {
            let mut response =
                solo.range(&RangeRequest { key: key.to_vec().into(), ..Default::default() }).unwrap();
            found.push(response.kvs.pop().expect("the index lists a deleted key"));
        }
        calls.keys += found.len();
        Ok(Some((found, solo.revision().0)))
    }
}

impl Changes for StoreWatch {
    async fn next(&mut self) -> Result<Change, Failure> {
        poll_fn(|context| {
            let shared = self.server.clone();
            let mut server = shared.lock().unwrap();
            for response in server.solo.pull(self.stream) {
                self.buffer(response);
            }

            if let Some(change) = self.ready.pop_front() {
                server.calls.changes += 1;
                return Poll::Ready(Ok(change));
            }
            if let Some(failure) = &self.ended {
                return Poll::Ready(Err(failure.clone()));
            }

            server.wakers.insert(self.stream, context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl StoreWatch {
    fn buffer(&mut self, response: WatchResponse) {
        if response.canceled {
            self.ended = Some(match response.compact_revision {
                0 => Failure::Invalid(response.cancel_reason),
                at => Failure::Compacted { at },
            });
        }

        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            match self.ready.back_mut() {
                Some(change) if change.revision == revision => change.events.push(event),
                _ => self.ready.push_back(Change { revision, events: vec![event] }),
            }
        }
    }
}

impl Drop for StoreWatch {
    fn drop(&mut self) {
        if let Ok(mut server) = self.server.lock() {
            server.solo.close_stream(self.stream);
            server.wakers.remove(&self.stream);
        }
    }
}
