//! Builds one transaction from conditions and changes, and reads several keys at one revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tenure_proto::mvccpb::KeyValue;

use super::keys::Range;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads};

#[derive(Default)]
pub struct Transition {
    txn: TxnRequest,
    /// Changes of projected keys; `None` deletes. Kept separately because a transaction may write
    /// each key only once, and two instances may share a key.
    projected: BTreeMap<Vec<u8>, Option<String>>,
}

impl Transition {
    /// Requires that the key is as it was read, or still absent.
    pub fn if_unchanged(self, key: &[u8], expected: Option<&KeyValue>) -> Transition {
        let revision = expected.map_or(0, |kv| kv.mod_revision);
        let target = (CompareTarget::Mod, TargetUnion::ModRevision(revision));
        self.compare(CompareResult::Equal, target, key, &[])
    }

    pub fn if_absent(self, key: &[u8]) -> Transition {
        let target = (CompareTarget::Create, TargetUnion::CreateRevision(0));
        self.compare(CompareResult::Equal, target, key, &[])
    }

    pub fn if_present(self, key: &[u8]) -> Transition {
        let target = (CompareTarget::Create, TargetUnion::CreateRevision(0));
        self.compare(CompareResult::Greater, target, key, &[])
    }

    /// Requires that the range is empty.
    pub fn if_empty(self, range: &Range) -> Transition {
        let target = (CompareTarget::Create, TargetUnion::CreateRevision(0));
        self.compare(CompareResult::Equal, target, &range.0, &range.1)
    }

    /// Requires that no key of the range was written after this revision.
    pub fn if_unchanged_since(self, range: &Range, revision: i64) -> Transition {
        let target = (CompareTarget::Mod, TargetUnion::ModRevision(revision + 1));
        self.compare(CompareResult::Less, target, &range.0, &range.1)
    }

    /// Sets projected keys. For a key set twice, the last value wins.
    pub fn set_projected(mut self, keys: impl IntoIterator<Item = (Vec<u8>, Option<String>)>) -> Transition {
        self.projected.extend(keys);
        self
    }

    /// Writes a key; a lease of 0 means none.
    pub fn put(self, key: &[u8], value: &impl Message, lease: i64) -> Transition {
        self.put_bytes(key, value.encode_to_vec().into(), lease)
    }

    fn put_bytes(mut self, key: &[u8], value: Bytes, lease: i64) -> Transition {
        let put = PutRequest { key: Bytes::copy_from_slice(key), value, lease, ..PutRequest::default() };
        self.txn.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
        self
    }

    pub fn put_empty(self, key: &[u8], lease: i64) -> Transition {
        self.put(key, &(), lease)
    }

    pub fn delete(self, key: &[u8]) -> Transition {
        self.delete_range((key.to_vec(), Vec::new()))
    }

    pub fn delete_range(mut self, (from, to): Range) -> Transition {
        let delete =
            DeleteRangeRequest { key: from.into(), range_end: to.into(), ..DeleteRangeRequest::default() };
        self.txn.success.push(RequestOp { request: Some(Request::RequestDeleteRange(delete)) });
        self
    }

    /// Runs the transaction. Returns its revision, or `None` if a condition failed.
    pub async fn commit(mut self, primitives: &impl Primitives) -> Result<Option<i64>, Failure> {
        for (key, value) in std::mem::take(&mut self.projected) {
            self = match value {
                Some(value) => self.put_bytes(&key, value.into(), NO_LEASE),
                None => self.delete(&key),
            };
        }

        let response = primitives.txn(self.txn).await?;
        Ok(response.succeeded.then(|| response.header.map_or(0, |header| header.revision)))
    }

    fn compare(
        mut self,
        result: CompareResult,
        (target, union): (CompareTarget, TargetUnion),
        key: &[u8],
        range_end: &[u8],
    ) -> Transition {
        self.txn.compare.push(Compare {
            result: result.into(),
            target: target.into(),
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(range_end),
            target_union: Some(union),
        });
        self
    }
}

/// Values of several keys at one revision.
pub struct Read {
    pub revision: i64,
    /// One entry per requested key.
    pub kvs: Vec<Option<KeyValue>>,
}

/// Reads keys at one revision. The store allows at most 128 per transaction.
pub async fn read(
    primitives: &impl Primitives,
    keys: &[Vec<u8>],
    freshness: Freshness,
) -> Result<Read, Failure> {
    let found = keys.iter().cloned().fold(Reads::default(), Reads::key).run(primitives, freshness).await?;
    let kvs = found.ranges.into_iter().map(|kvs| kvs.into_iter().next());
    Ok(Read { revision: found.revision, kvs: kvs.collect() })
}

/// Reads a fixed set of keys from the latest state.
pub async fn read_keys<const N: usize>(
    primitives: &impl Primitives,
    keys: [&[u8]; N],
) -> Result<(i64, [Option<KeyValue>; N]), Failure> {
    let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
    let Read { revision, kvs } = read(primitives, &keys, Freshness::Linearizable).await?;

    let kvs = <[Option<KeyValue>; N]>::try_from(kvs);
    let kvs = kvs.map_err(|_| {
        Failure::Invalid("the transaction returned fewer results than it had reads".to_owned())
    })?;
    Ok((revision, kvs))
}
