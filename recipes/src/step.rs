//! Builds one transaction from conditions and changes.

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse,
};
use tenure_proto::mvccpb::KeyValue;

use crate::primitives::{Failure, NO_LEASE, Primitives};

/// A transaction under construction: its changes apply only if all its conditions hold.
#[derive(Clone, Default)]
pub struct Step {
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
    contended_keys: Vec<Bytes>,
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

    pub fn require_present(&mut self, key: impl Into<Bytes>) {
        self.compare(key, CompareResult::Greater, TargetUnion::CreateRevision(0));
    }

    /// Requires that the key was created in this revision.
    pub fn require_created(&mut self, key: impl Into<Bytes>, revision: i64) {
        self.compare(key, CompareResult::Equal, TargetUnion::CreateRevision(revision));
    }

    /// Requires that the key was last written at `revision`. Revision 0 requires a missing key.
    pub fn require_unchanged(&mut self, key: impl Into<Bytes>, revision: i64) {
        self.compare(key, CompareResult::Equal, TargetUnion::ModRevision(revision));
    }

    /// Requires that the key is as it was read, or still absent.
    pub fn require_as_read(&mut self, key: impl Into<Bytes>, read: Option<&KeyValue>) {
        self.require_unchanged(key, read.map_or(0, |kv| kv.mod_revision));
    }

    /// Makes the step wait for a [write permit](crate::write_permits) for this key. All steps must
    /// name their keys in the same order.
    pub fn require_write_permit(&mut self, key: Bytes) {
        self.contended_keys.push(key);
    }

    /// Lets the next call overlap with this one, and plan with `value` for the only contended key.
    pub fn announce(&mut self, value: &impl Message) {
        self.next_value = Some(value.encode_to_vec().into());
    }

    pub fn next_value(&self) -> Option<&Bytes> {
        self.next_value.as_ref().filter(|_| self.contended_keys.len() == 1)
    }

    pub fn contended_keys(&self) -> &[Bytes] {
        &self.contended_keys
    }

    /// Requires that the key exists with this value.
    pub fn require_value(&mut self, key: Vec<u8>, value: &impl Message) {
        self.compare(key, CompareResult::Equal, TargetUnion::Value(value.encode_to_vec().into()));
    }

    /// Requires that the key exists and that the stored value sorts before `value`.
    pub fn require_value_before(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.compare(key, CompareResult::Less, TargetUnion::Value(value.into()));
    }

    /// Requires that the key was written fewer than `version` times since its creation.
    pub fn require_version_below(&mut self, key: Vec<u8>, version: i64) {
        self.compare(key, CompareResult::Less, TargetUnion::Version(version));
    }

    /// Requires that no key exists in the range `[from, to)`.
    pub fn require_empty(&mut self, from: Vec<u8>, to: Vec<u8>) {
        // A compare over a range must hold for every key, and no key has the creation revision 0.
        self.compare(from, CompareResult::Equal, TargetUnion::CreateRevision(0)).range_end = to.into();
    }

    /// Requires that every key of the range was created before this revision.
    pub fn require_created_before(&mut self, (from, to): (Vec<u8>, Vec<u8>), revision: i64) {
        self.compare(from, CompareResult::Less, TargetUnion::CreateRevision(revision)).range_end = to.into();
    }

    /// Requires that no key of the range was written after this revision. Deletions are not detected.
    pub fn require_unchanged_since(&mut self, (from, to): (Vec<u8>, Vec<u8>), revision: i64) {
        self.compare(from, CompareResult::Less, TargetUnion::ModRevision(revision + 1)).range_end = to.into();
    }

    pub fn put(&mut self, key: impl Into<Bytes>, value: &impl Message, lease: i64) {
        self.put_bytes(key, value.encode_to_vec(), lease);
    }

    pub fn put_bytes(&mut self, key: impl Into<Bytes>, value: Vec<u8>, lease: i64) {
        let put = PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        self.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    pub fn rewrite(&mut self, key: Vec<u8>, value: &impl Message) {
        self.rewrite_bytes(key, value.encode_to_vec().into());
    }

    /// Overwrites an existing key and keeps its lease.
    pub fn rewrite_bytes(&mut self, key: impl Into<Bytes>, value: Bytes) {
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
        self.delete_range((key, Vec::new()));
    }

    pub fn delete_range(&mut self, (from, to): (impl Into<Bytes>, Vec<u8>)) {
        let delete = DeleteRangeRequest { key: from.into(), range_end: to.into(), prev_kv: false };
        self.success.push(RequestOp { request: Some(Request::RequestDeleteRange(delete)) });
    }

    /// Writes a key without a lease, or deletes it if `value` is `None`. Replaces an earlier change
    /// of the key, because a transaction may change a key only once.
    pub fn set(&mut self, key: Vec<u8>, value: Option<String>) {
        self.success.retain(|op| match &op.request {
            Some(Request::RequestPut(put)) => put.key != key,
            Some(Request::RequestDeleteRange(delete)) => delete.key != key || !delete.range_end.is_empty(),
            _ => true,
        });
        match value {
            Some(value) => self.put_bytes(key, value.into(), NO_LEASE),
            None => self.delete(key),
        }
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
        txn_outcome(self.commit(primitives).await)
    }

    /// Runs the transaction. Returns its revision, or `None` after a conflict.
    pub async fn commit<P: Primitives>(self, primitives: &P) -> Result<Option<i64>, Failure> {
        // A step planned from reads at different revisions may both put and delete one key. The
        // store would reject that as invalid before checking the conditions, so report a conflict
        // here.
        let contradicts = |op: &RequestOp| match &op.request {
            Some(Request::RequestDeleteRange(delete)) => self.puts(&delete.key),
            _ => false,
        };
        if self.success.iter().any(contradicts) {
            return Ok(None);
        }

        primitives.txn(self.into_txn()).await.map(commit_revision)
    }

    /// Runs the transaction, allowing the store to delay it briefly so that it shares an fsync.
    pub async fn run_deferrable<P: Primitives>(self, primitives: &P) -> Result<TxnOutcome, Failure> {
        txn_outcome(primitives.txn_deferrable(self.into_txn()).await.map(commit_revision))
    }

    pub fn into_txn(self) -> TxnRequest {
        TxnRequest { compare: self.compare, success: self.success, failure: Vec::new() }
    }

    fn puts(&self, key: &[u8]) -> bool {
        self.success.iter().any(|op| matches!(&op.request, Some(Request::RequestPut(put)) if put.key == key))
    }

    fn compare(
        &mut self,
        key: impl Into<Bytes>,
        result: CompareResult,
        operand: TargetUnion,
    ) -> &mut Compare {
        let target = match operand {
            TargetUnion::Version(_) => CompareTarget::Version,
            TargetUnion::CreateRevision(_) => CompareTarget::Create,
            TargetUnion::ModRevision(_) => CompareTarget::Mod,
            TargetUnion::Value(_) => CompareTarget::Value,
            TargetUnion::Lease(_) => CompareTarget::Lease,
        };
        let index = self.compare.len();
        self.compare.push(Compare {
            result: result.into(),
            target: target.into(),
            key: key.into(),
            range_end: Bytes::new(),
            target_union: Some(operand),
        });
        &mut self.compare[index]
    }
}

/// Runs a transaction, and once more if the response was lost. It must be harmless to repeat.
pub async fn txn_with_retry(primitives: &impl Primitives, txn: TxnRequest) -> Result<TxnResponse, Failure> {
    match primitives.txn(txn.clone()).await {
        Err(Failure::Unknown(_)) => primitives.txn(txn).await,
        result => result,
    }
}

fn commit_revision(response: TxnResponse) -> Option<i64> {
    response.succeeded.then(|| response.header.map_or(0, |header| header.revision))
}

fn txn_outcome(result: Result<Option<i64>, Failure>) -> Result<TxnOutcome, Failure> {
    match result {
        Ok(revision) => Ok(revision.map_or(TxnOutcome::Conflict, TxnOutcome::Committed)),
        Err(Failure::Unknown(_)) => Ok(TxnOutcome::Unknown),
        Err(failure) => Err(failure),
    }
}
