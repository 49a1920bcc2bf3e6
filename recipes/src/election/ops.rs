//! Short constructors for the etcd messages that elections use.

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};

/// Builds a compare that holds if `key` was created at `revision`. Revision 0 matches a missing
/// key.
pub(super) fn created_at(key: Vec<u8>, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// Builds a compare that holds if the range has no keys.
pub(super) fn is_empty((from, to): (Vec<u8>, Vec<u8>)) -> Compare {
    Compare { range_end: to.into(), ..created_at(from, 0) }
}

pub(super) fn exists(key: Vec<u8>) -> Compare {
    Compare { result: CompareResult::Greater.into(), ..created_at(key, 0) }
}

/// Builds a compare that holds if `key` was last modified at `revision`. Revision 0 matches a
/// missing key.
pub(super) fn modified_at(key: Vec<u8>, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Requires that every key of the range was created before this revision.
pub(super) fn created_before((from, to): (Vec<u8>, Vec<u8>), revision: i64) -> Compare {
    Compare { result: CompareResult::Less.into(), range_end: to.into(), ..created_at(from, revision) }
}

/// Requires that no key of the range was written after this revision. Deletions are not detected.
pub(super) fn unchanged_since((from, to): (Vec<u8>, Vec<u8>), revision: i64) -> Compare {
    Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key: from.into(),
        range_end: to.into(),
        target_union: Some(TargetUnion::ModRevision(revision + 1)),
    }
}

pub(super) fn put(key: Vec<u8>, value: &impl Message, lease: i64) -> RequestOp {
    let put =
        PutRequest { key: key.into(), value: value.encode_to_vec().into(), lease, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

pub(super) fn put_text(key: Vec<u8>, text: &str, lease: i64) -> RequestOp {
    let value = Bytes::copy_from_slice(text.as_bytes());
    let put = PutRequest { key: key.into(), value, lease, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

pub(super) fn delete(key: Vec<u8>) -> RequestOp {
    delete_range((key, Vec::new()))
}

pub(super) fn delete_range((from, to): (Vec<u8>, Vec<u8>)) -> RequestOp {
    let delete =
        DeleteRangeRequest { key: from.into(), range_end: to.into(), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

pub(super) fn get_key(key: Vec<u8>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

pub(super) fn get_range((from, to): (Vec<u8>, Vec<u8>)) -> RangeRequest {
    RangeRequest { key: from.into(), range_end: to.into(), ..RangeRequest::default() }
}

/// Builds a transaction that reads several ranges at one revision.
pub(super) fn read(ranges: impl IntoIterator<Item = RangeRequest>) -> TxnRequest {
    let operation = |range| RequestOp { request: Some(Request::RequestRange(range)) };
    TxnRequest { success: ranges.into_iter().map(operation).collect(), ..TxnRequest::default() }
}

/// Returns the result of each range of a [`read`], in order.
pub(super) fn range_responses(response: TxnResponse) -> impl Iterator<Item = RangeResponse> {
    response.responses.into_iter().filter_map(|operation| match operation.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    })
}

/// Returns the response's revision. Every store sends a header.
pub(super) fn revision(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}
