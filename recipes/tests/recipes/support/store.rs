//! `Primitives` on a server in memory, with fault injection and call counters.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::acquisitions::LeaseKeys;
use tenure_recipes::{Cause, Change, Changes, Failure, Primitives, TimeLeft};
use tenure_state::solo::{Memory, Settings, Solo};
use tenure_state::{Millis, Position, Refusal, Revision, StreamId};

/// A server in memory. Clones share it.
#[derive(Clone, Default)]
pub struct Store(Arc<Mutex<World>>);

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
    pub watches: usize,
    /// Changes delivered to watchers.
    pub changes: usize,
    /// Keys returned by range requests.
    pub keys: usize,
}

#[derive(Default)]
struct World {
    solo: Solo,
    calls: Calls,
    faults: BTreeMap<usize, Fault>,
    /// Revision at which serializable reads see the store, if it is not the latest.
    outdated: Option<i64>,
    wakers: BTreeMap<StreamId, Waker>,
}

/// A watch on a server in memory. Changes are buffered until they are read.
pub struct Watching {
    world: Arc<Mutex<World>>,
    stream: StreamId,
    ready: VecDeque<Change>,
    ended: Option<Failure>,
}

impl Store {
    /// Creates an empty store whose current revision is `revision`.
    pub fn at(revision: i64) -> Store {
        let mut memory = Memory::default();
        memory.set_applied(Position { term: 1, index: 1 }, Revision(revision), Revision(0));
        let solo = Solo::restore(Settings::default(), memory, Millis(0));
        Store(Arc::new(Mutex::new(World { solo, ..World::default() })))
    }

    /// Injects `fault` into a later transaction, after `behind` others have passed.
    pub fn on_txn(&self, behind: usize, fault: Fault) {
        let mut world = self.world();
        let number = world.calls.txns + behind;
        world.faults.insert(number, fault);
    }

    /// Removes the faults that have not occurred.
    pub fn no_faults(&self) {
        self.world().faults.clear();
    }

    /// Answers serializable reads from this revision, like a member that is behind.
    pub fn fall_behind(&self, revision: i64) {
        self.world().outdated = Some(revision);
    }

    pub fn calls(&self) -> Calls {
        self.world().calls
    }

    /// Advances the clock. Leases that expire meanwhile are removed.
    pub fn advance(&self, ms: u64) {
        self.world().change(|solo| solo.advance(ms));
    }

    /// Changes the leader. Leases start with the remaining time that the log knows.
    pub fn change_leader(&self) {
        self.world().change(Solo::change_leader);
    }

    /// Ends a lease, as if it had expired.
    pub fn expire(&self, lease: i64) {
        self.world().change(|solo| {
            let _gone_already = solo.lease_revoke(&LeaseRevokeRequest { id: lease });
        });
    }

    pub fn compact(&self, revision: i64) {
        self.world().change(|solo| {
            solo.compact(&CompactionRequest { revision, physical: false }).expect("compacts");
        });
    }

    pub fn revision(&self) -> i64 {
        self.world().solo.revision().0
    }

    /// Returns all keys with this prefix; an empty one matches all keys.
    pub fn keys(&self, prefix: &[u8]) -> Vec<KeyValue> {
        let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        let mut kvs = self.world().solo.range(&all).expect("reads").kvs;
        kvs.retain(|kv| kv.key.starts_with(prefix));
        kvs
    }

    /// Gives access to the server itself, and wakes watchers if `act` changes it.
    pub fn with<T>(&self, act: impl FnOnce(&mut Solo) -> T) -> T {
        self.world().change(act)
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }
}

impl World {
    fn change<T>(&mut self, act: impl FnOnce(&mut Solo) -> T) -> T {
        let before = self.solo.revision();
        let result = act(&mut self.solo);
        if self.solo.revision() != before || self.solo.machine().compacted().0 > 0 {
            std::mem::take(&mut self.wakers).into_values().for_each(Waker::wake);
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
                revisions.extend(self.look_back(range));
            }
        }
        let answer = self.change(|solo| solo.txn(&txn)).map_err(|refusal| self.failure(&refusal));
        let answer = answer.map(|mut answer| {
            answer.header = answer.header.map(|header| seen_at(header, revisions.first().copied()));
            answer
        });
        match fault {
            Some(Fault::ReplyLost) => Err(Failure::Unknown(Cause::NoQuorum.into())),
            Some(Fault::ExpiresAfter(lease)) => {
                self.expire(lease);
                answer
            }
            _ => answer,
        }
    }

    /// Lets a serializable read see an outdated state. Returns its revision.
    fn look_back(&self, range: &mut RangeRequest) -> Option<i64> {
        let revision = self.outdated.filter(|_| range.serializable)?;
        range.revision = revision;
        Some(revision)
    }

    fn expire(&mut self, lease: i64) {
        self.change(|solo| {
            let _gone_already = solo.lease_revoke(&LeaseRevokeRequest { id: lease });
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

fn seen_at(header: ResponseHeader, revision: Option<i64>) -> ResponseHeader {
    ResponseHeader { revision: revision.unwrap_or(header.revision), ..header }
}

impl Primitives for Store {
    type Changes = Watching;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        self.world().txn(&txn)
    }

    async fn range(&self, mut range: RangeRequest) -> Result<RangeResponse, Failure> {
        let mut world = self.world();
        world.calls.ranges += 1;
        let revision = world.look_back(&mut range);
        let mut answer = world.solo.range(&range).map_err(|refusal| world.failure(&refusal))?;
        answer.header = answer.header.map(|header| seen_at(header, revision));
        world.calls.keys += answer.kvs.len();
        Ok(answer)
    }

    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Watching, Failure> {
        assert!(from > 0, "a watch begins at a revision");
        let mut world = self.world();
        world.calls.watches += 1;
        let stream = world.solo.open_stream();
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        world.solo.watch(stream, &request);
        Ok(Watching { world: self.0.clone(), stream, ready: VecDeque::new(), ended: None })
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        let mut world = self.world();
        let request = LeaseGrantRequest { id: lease, ttl: ttl_s };
        let granted = world.change(|solo| solo.lease_grant(&request));
        granted.map(|granted| granted.ttl).map_err(|refusal| world.failure(&refusal))
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        let answer = self.world().change(|solo| solo.lease_keep_alive(&LeaseKeepAliveRequest { id: lease }));
        Ok((answer.ttl > 0).then_some(answer.ttl))
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        let mut world = self.world();
        match world.change(|solo| solo.lease_revoke(&LeaseRevokeRequest { id: lease })) {
            Ok(_) => Ok(true),
            Err(Refusal::LeaseNotFound) => Ok(false),
            Err(refusal) => Err(world.failure(&refusal)),
        }
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        let request = LeaseTimeToLiveRequest { id: lease, keys: false };
        let answer = self.world().solo.lease_time_to_live(&request);
        let left = TimeLeft { remaining_s: answer.ttl, granted_s: answer.granted_ttl };
        Ok((answer.ttl >= 0).then_some(left))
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
        Ok(exists.then(|| (keys.collect(), self.revision())))
    }
}

impl Changes for Watching {
    async fn next(&mut self) -> Result<Change, Failure> {
        poll_fn(|context| {
            let shared = self.world.clone();
            let mut world = shared.lock().unwrap();
            for response in world.solo.pull(self.stream) {
                self.take(response);
            }
            if let Some(change) = self.ready.pop_front() {
                world.calls.changes += 1;
                return Poll::Ready(Ok(change));
            }
            if let Some(failure) = &self.ended {
                return Poll::Ready(Err(failure.clone()));
            }
            world.wakers.insert(self.stream, context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Watching {
    fn take(&mut self, response: WatchResponse) {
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

impl Drop for Watching {
    fn drop(&mut self) {
        if let Ok(mut world) = self.world.lock() {
            world.solo.close_stream(self.stream);
            world.wakers.remove(&self.stream);
        }
    }
}
