//! A store that is cheap to copy, because an exploration takes hundreds of thousands of copies. It
//! has keys, leases and a history of changes, and implements the part of etcd that recipes use.
//! `replay.rs` checks that the whole server in memory gives the same results.
//!
//! Its revisions start so high that no other number in a test is close to them. `fingerprint.rs`
//! recognises them by that.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{Event, KeyValue};
use tenure_recipes::{Change, Failure, TimeLeft};

use super::client::{Call, Gated, Reply, run_to_end};
use super::fingerprint::{Digest, FIRST_REVISION};

/// TTL of every lease in seconds. It does not run out: a test decides when a lease ends.
pub const TTL_S: i64 = 10;

#[derive(Clone)]
pub struct ModelStore {
    revision: i64,
    keys: BTreeMap<Vec<u8>, Entry>,
    leases: BTreeSet<i64>,
    changes: Vec<Rc<Change>>,
}

#[derive(Clone)]
struct Entry {
    kv: KeyValue,
    digest: Rc<Digest>,
}

impl Default for ModelStore {
    fn default() -> ModelStore {
        ModelStore {
            revision: FIRST_REVISION,
            keys: BTreeMap::new(),
            leases: BTreeSet::new(),
            changes: Vec::new(),
        }
    }
}

impl ModelStore {
    /// Performs a request. Returns `None` if it must wait.
    pub fn execute(&mut self, request: &Call) -> Option<Reply> {
        Some(match request {
            Call::Range(range) => Reply::Range(Ok(self.range(range))),
            Call::Txn(txn) => Reply::Txn(self.txn(txn)),
            Call::Grant(lease) => {
                Reply::Granted(if self.leases.insert(*lease) { Ok(TTL_S) } else { Err(Failure::LeaseExists) })
            }
            Call::KeepAlive(lease) => Reply::KeptAlive(self.leases.contains(lease).then_some(TTL_S)),
            Call::Revoke(lease) => Reply::Revoked(self.expire(*lease)),
            Call::TimeToLive(lease) => {
                let remaining = TimeLeft { remaining_s: TTL_S, granted_s: TTL_S };
                Reply::TimeToLive(self.leases.contains(lease).then_some(remaining))
            }
            Call::Next { key, range_end, from } => Reply::Change(self.next_change(key, range_end, *from)?),
            Call::AwaitExpiry => return None,
        })
    }

    /// Returns the result of a client that runs alone on a copy of this store. Its changes are
    /// discarded.
    pub fn query<T: 'static, F: Future<Output = T> + 'static>(&self, action: impl Fn(Gated) -> F) -> T {
        self.clone().run(action)
    }

    /// Runs a client alone to its end, and returns its result.
    pub fn run<T: 'static, F: Future<Output = T> + 'static>(&mut self, action: impl Fn(Gated) -> F) -> T {
        run_to_end(&action, |request| self.execute(request).expect("a lone client must not wait"))
    }

    /// Ends a lease and deletes its keys. Returns whether the lease existed.
    pub fn expire(&mut self, lease: i64) -> bool {
        let attached =
            self.keys.values().filter(|entry| entry.kv.lease == lease).map(|entry| entry.kv.key.to_vec());
        let attached = attached.collect::<Vec<_>>();

        let mut events = Vec::new();
        for key in &attached {
            self.delete(key, &mut events);
        }
        self.commit(events);
        self.leases.remove(&lease)
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub fn keys(&self) -> Vec<KeyValue> {
        self.keys.values().map(|entry| entry.kv.clone()).collect()
    }

    /// Returns all keys with their fingerprints, which include the values.
    pub fn digests(&self) -> impl Iterator<Item = (&KeyValue, &Digest)> {
        self.keys.values().map(|entry| (&entry.kv, &*entry.digest))
    }

    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().copied()
    }

    pub fn has_key_of(&self, lease: i64) -> bool {
        self.keys.values().any(|entry| entry.kv.lease == lease)
    }

    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key).map(|entry| &entry.kv)
    }

    /// Returns the changes after this revision.
    pub fn changes_since(&self, revision: i64) -> impl Iterator<Item = &Change> {
        self.changes.iter().map(|change| &**change).filter(move |change| change.revision > revision)
    }

    /// Returns the first change in this range with revision `from` or later, without events outside
    /// the range.
    fn next_change(&self, key: &[u8], range_end: &[u8], from: i64) -> Option<Change> {
        self.changes_in(key, range_end, from).next()
    }

    pub fn changes_in(&self, key: &[u8], range_end: &[u8], from: i64) -> impl Iterator<Item = Change> {
        self.changes_since(from - 1).filter_map(move |change| {
            let is_watched =
                |event: &&Event| event.kv.as_ref().is_some_and(|kv| in_range(&kv.key, key, range_end));
            let events: Vec<Event> = change.events.iter().filter(is_watched).cloned().collect();
            (!events.is_empty()).then_some(Change { revision: change.revision, events })
        })
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        assert!([0, self.revision].contains(&range.revision), "historical reads are not supported");

        let all = self.within(&range.key, &range.range_end);
        let mut kvs: Vec<KeyValue> =
            all.filter(|kv| kv.mod_revision >= range.min_mod_revision).cloned().collect();
        let count = kvs.len() as i64;
        let more = range.limit > 0 && count > range.limit;

        if more {
            kvs.truncate(range.limit as usize);
        }
        if range.count_only {
            kvs.clear();
        }
        if range.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        RangeResponse { header: self.header(), kvs, more, count }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, Failure> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };

        let has_unknown_lease = |operation: &RequestOp| match &operation.request {
            Some(Request::RequestPut(put)) => put.lease != 0 && !self.leases.contains(&put.lease),
            _ => false,
        };
        if branch.iter().any(has_unknown_lease) {
            return Err(Failure::LeaseUnknown);
        }

        let mut events = Vec::new();
        let responses = branch.iter().map(|operation| self.apply_operation(operation, &mut events)).collect();
        self.commit(events);
        Ok(TxnResponse { header: self.header(), succeeded, responses })
    }

    fn apply_operation(&mut self, operation: &RequestOp, events: &mut Vec<Event>) -> ResponseOp {
        let response = match &operation.request {
            Some(Request::RequestRange(range)) => Response::ResponseRange(self.range(range)),
            Some(Request::RequestPut(put)) => {
                self.put(put, events);
                Response::ResponsePut(PutResponse::default())
            }
            Some(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. })) => {
                let keys: Vec<Vec<u8>> = self.within(key, range_end).map(|kv| kv.key.to_vec()).collect();
                for key in &keys {
                    self.delete(key, events);
                }
                Response::ResponseDeleteRange(DeleteRangeResponse::default())
            }
            other => panic!("unsupported operation: {other:?}"),
        };
        ResponseOp { response: Some(response) }
    }

    /// Writes a key. Its version stays 0, because no recipe reads it.
    fn put(&mut self, put: &PutRequest, events: &mut Vec<Event>) {
        let revision = self.revision + 1;
        let before = self.get(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            value: before.filter(|_| put.ignore_value).map_or(&put.value, |kv| &kv.value).clone(),
            create_revision: before.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            lease: if put.ignore_lease { before.map_or(0, |kv| kv.lease) } else { put.lease },
            version: 0,
        };

        events.push(Event { r#type: EventType::Put.into(), kv: Some(kv.clone()), prev_kv: None });
        let digest = Rc::new(Digest::of(&kv.encode_to_vec()));
        self.keys.insert(put.key.to_vec(), Entry { kv, digest });
    }

    fn delete(&mut self, key: &[u8], events: &mut Vec<Event>) {
        if let Some(Entry { kv, .. }) = self.keys.remove(key) {
            let kv = KeyValue { key: kv.key, mod_revision: self.revision + 1, ..KeyValue::default() };
            events.push(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: None });
        }
    }

    fn commit(&mut self, events: Vec<Event>) {
        if !events.is_empty() {
            self.revision += 1;
            self.changes.push(Rc::new(Change { revision: self.revision, events }));
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut kvs = self.within(&compare.key, &compare.range_end).peekable();
        if kvs.peek().is_none() {
            return compare.target() != CompareTarget::Value && satisfies(compare, &KeyValue::default());
        }
        kvs.all(|kv| satisfies(compare, kv))
    }

    fn within(&self, key: &[u8], range_end: &[u8]) -> impl Iterator<Item = &KeyValue> {
        let from = self.keys.range(key.to_vec()..).map(|(_, entry)| &entry.kv);
        let key = key.to_vec();
        let range_end = range_end.to_vec();
        from.take_while(move |kv| in_range(&kv.key, &key, &range_end))
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() })
    }
}

fn in_range(candidate: &[u8], key: &[u8], range_end: &[u8]) -> bool {
    match range_end {
        [] => candidate == key,
        [0] => candidate >= key,
        end => candidate >= key && candidate < end,
    }
}

fn satisfies(compare: &Compare, kv: &KeyValue) -> bool {
    let ordering = match &compare.target_union {
        Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
        Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
        Some(TargetUnion::Value(value)) => kv.value.cmp(value),
        other => panic!("unsupported comparison: {other:?}"),
    };

    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::Greater => ordering.is_gt(),
    }
}
