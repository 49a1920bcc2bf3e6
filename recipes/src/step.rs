//! Builds one transaction from conditions and changes.

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse,
};

use crate::primitives::{Failure, Primitives};

/// A transaction under construction: its changes apply only if all its conditions hold.
#[derive(Clone, Default)]
pub struct Step {
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
    turn_keys: Vec<Bytes>,
    next_value: Option<Bytes>,
}

/// Result of running a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// Committed in this revision.
    Committed(i64),
    /// A condition failed. Nothing was changed.
    Conflict,
    /// The response was lost. The transaction may have been committed.
    Unknown,
}

impl Step {
    pub fn require_absent(&mut self, key: impl Into<Bytes>) {
        self.require_created(key, 0);
    }

    /// Requires that the key was created in this revision.
    pub fn require_created(&mut self, key: impl Into<Bytes>, revision: i64) {
        self.compare(key, CompareTarget::Create, TargetUnion::CreateRevision(revision));
    }

    /// Requires that the key was last written at `revision`. Revision 0 requires a missing key.
    pub fn require_unchanged(&mut self, key: impl Into<Bytes>, revision: i64) {
        self.compare(key, CompareTarget::Mod, TargetUnion::ModRevision(revision));
    }

    /// Makes the step wait for its [turn](crate::turns) among the others that name this key. All steps
    /// must name their keys in the same order.
    pub fn require_turn(&mut self, key: Bytes) {
        self.turn_keys.push(key);
    }

    /// Lets the next turn overlap with this one, and plan with `value` for the step's only turn key.
    pub fn announce(&mut self, value: &impl Message) {
        self.next_value = Some(value.encode_to_vec().into());
    }

    pub fn next_value(&self) -> Option<&Bytes> {
        self.next_value.as_ref().filter(|_| self.turn_keys.len() == 1)
    }

    pub fn turn_keys(&self) -> &[Bytes] {
        &self.turn_keys
    }

    /// Requires that the key exists with this value.
    pub fn require_value(&mut self, key: Vec<u8>, value: &impl Message) {
        self.compare(key, CompareTarget::Value, TargetUnion::Value(value.encode_to_vec().into()));
    }

    /// Requires that the key exists and that the stored value sorts before `value`.
    pub fn require_value_before(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.compare(key, CompareTarget::Value, TargetUnion::Value(value.into()));
        if let Some(compare) = self.compare.last_mut() {
            compare.result = CompareResult::Less.into();
        }
    }

    /// Requires that the key was written fewer than `version` times since its creation.
    pub fn require_version_below(&mut self, key: Vec<u8>, version: i64) {
        self.compare(key, CompareTarget::Version, TargetUnion::Version(version));
        if let Some(compare) = self.compare.last_mut() {
            compare.result = CompareResult::Less.into();
        }
    }

    /// Requires that no key exists in the range `[from, to)`.
    pub fn require_empty(&mut self, from: Vec<u8>, to: Vec<u8>) {
        // A compare over a range must hold for every key, and no key has the creation revision 0.
        self.require_created(from, 0);
        if let Some(compare) = self.compare.last_mut() {
            compare.range_end = to.into();
        }
    }

    pub fn put(&mut self, key: impl Into<Bytes>, value: &impl Message, lease: i64) {
        self.put_bytes(key, value.encode_to_vec(), lease);
    }

    pub fn put_bytes(&mut self, key: impl Into<Bytes>, value: Vec<u8>, lease: i64) {
        let put = PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        self.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    /// Overwrites an existing key and keeps its lease.
    pub fn rewrite(&mut self, key: Vec<u8>, value: &impl Message) {
        let value = Bytes::from(value.encode_to_vec());
        let put = PutRequest { key: key.into(), value, ignore_lease: true, ..PutRequest::default() };
        self.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    /// Writes an empty value, unless the transaction already writes the key.
    pub fn touch(&mut self, key: Vec<u8>, lease: i64) {
        if !self.puts(&key) {
            self.put(key, &(), lease);
        }
    }

    /// Attaches an existing key to a lease and keeps its value.
    pub fn attach(&mut self, key: Vec<u8>, lease: i64) {
        let put = PutRequest { key: key.into(), lease, ignore_value: true, ..PutRequest::default() };
        self.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    /// Adds a transaction whose conditions apply only to its own changes.
    pub fn nest(&mut self, step: Step) {
        self.success.push(RequestOp { request: Some(Request::RequestTxn(step.into_txn())) });
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        self.success.push(RequestOp { request: Some(Request::RequestDeleteRange(delete)) });
    }

    /// Returns the number of conditions or of changes, whichever is greater. The store limits both.
    pub fn size(&self) -> usize {
        self.compare.len().max(self.success.len())
    }

    pub fn changes_nothing(&self) -> bool {
        self.success.is_empty()
    }

    /// Runs the transaction. A conflict or a lost response is an outcome, not an error.
    pub async fn run<P: Primitives>(self, primitives: &P) -> Result<TxnOutcome, Failure> {
        // A step planned from reads at different revisions may both put and delete one key. The
        // store would reject that as invalid before checking the conditions, so report a conflict
        // here.
        let contradicts = |op: &RequestOp| match &op.request {
            Some(Request::RequestDeleteRange(delete)) => self.puts(&delete.key),
            _ => false,
        };
        if self.success.iter().any(contradicts) {
            return Ok(TxnOutcome::Conflict);
        }

        txn_outcome(primitives.txn(self.into_txn()).await)
    }

    /// Runs the transaction, allowing the store to delay it briefly so that it shares an fsync.
    pub async fn run_deferrable<P: Primitives>(self, primitives: &P) -> Result<TxnOutcome, Failure> {
        txn_outcome(primitives.txn_deferrable(self.into_txn()).await)
    }

    /// Adds the conditions and changes to another transaction.
    pub fn append_to(self, txn: &mut TxnRequest) {
        txn.compare.extend(self.compare);
        txn.success.extend(self.success);
    }

    pub fn into_txn(self) -> TxnRequest {
        TxnRequest { compare: self.compare, success: self.success, failure: Vec::new() }
    }

    fn puts(&self, key: &[u8]) -> bool {
        self.success.iter().any(|op| matches!(&op.request, Some(Request::RequestPut(put)) if put.key == key))
    }

    fn compare(&mut self, key: impl Into<Bytes>, target: CompareTarget, operand: TargetUnion) {
        self.compare.push(Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key.into(),
            target_union: Some(operand),
            ..Compare::default()
        });
    }
}

fn txn_outcome(result: Result<TxnResponse, Failure>) -> Result<TxnOutcome, Failure> {
    match result {
        Ok(response) if response.succeeded => {
            Ok(TxnOutcome::Committed(response.header.map_or(0, |header| header.revision)))
        }
        Ok(_) => Ok(TxnOutcome::Conflict),
        Err(Failure::Unknown(_)) => Ok(TxnOutcome::Unknown),
        Err(failure) => Err(failure),
    }
}
