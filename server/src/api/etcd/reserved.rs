//! The reserved keys, which belong to the server's own services. Clients can read and watch them
//! but not write them. A write to a reserved key is refused. A deletion of a wider range skips
//! them, because its client means its own keys. So a test suite or an operator can empty the key
//! space as in etcd, without deleting the locks of others.

use std::sync::LazyLock;

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use tenure_recipes::ROOT;
use tonic::Status;

use crate::api::reason;

/// The range of the reserved keys: the first key, and the end, which is excluded.
static RESERVED: LazyLock<(Vec<u8>, Vec<u8>)> = LazyLock::new(|| ROOT.below(&[]));

/// Fails if `key` is reserved, and so must not be written by a client.
pub fn check(key: &[u8]) -> Result<(), Status> {
    let (start, end) = &*RESERVED;
    if !(&start[..]..&end[..]).contains(&key) {
        return Ok(());
    }

    // Truncate the key to keep the error message short.
    let key = String::from_utf8_lossy(key).chars().take(128).collect::<String>();
    Err(reason::reserved(format!(
        "tenure: key {key:?} is reserved for the server's own services; change it through those services, or revoke its lease"
    )))
}

/// Splits a deletion into the ranges that lie outside the reserved keys. Returns `None` if the
/// deletion covers no reserved key, and an error if it covers only reserved keys.
pub fn unreserved_parts(delete: &DeleteRangeRequest) -> Result<Option<Vec<DeleteRangeRequest>>, Status> {
    // An empty range end selects a single key.
    if delete.range_end.is_empty() {
        check(&delete.key)?;
        return Ok(None);
    }

    let (start, end) = &*RESERVED;
    let is_unbounded = *delete.range_end == [0];
    let starts_after = delete.key[..] >= end[..];
    let ends_before = !is_unbounded && delete.range_end[..] <= start[..];
    if starts_after || ends_before {
        return Ok(None);
    }

    let mut parts = Vec::new();
    if delete.key[..] < start[..] {
        parts.push(DeleteRangeRequest { range_end: start.clone().into(), ..delete.clone() });
    }
    if is_unbounded || delete.range_end[..] > end[..] {
        parts.push(DeleteRangeRequest { key: end.clone().into(), ..delete.clone() });
    }

    // A range that lies entirely within the reserved keys is rejected.
    if parts.is_empty() {
        check(&delete.key)?;
    }
    Ok(Some(parts))
}

/// Rewrites a client's txn so that its deletions skip the reserved keys. Returns `None` if no
/// deletion overlaps the reserved keys.
pub fn exclude_from_txn(txn: &TxnRequest) -> Result<Option<TxnRequest>, Status> {
    if !touches_reserved(txn)? {
        return Ok(None);
    }

    let mut rewritten = txn.clone();
    split_deletions(&mut rewritten)?;
    Ok(Some(rewritten))
}

/// Returns whether any deletion in `txn` overlaps the reserved keys. Fails if any put or deletion
/// targets only reserved keys, and therefore does not stop at the first overlap.
fn touches_reserved(txn: &TxnRequest) -> Result<bool, Status> {
    let mut touches = false;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => check(&put.key)?,
            Some(Request::RequestDeleteRange(delete)) => touches |= unreserved_parts(delete)?.is_some(),
            Some(Request::RequestTxn(nested)) => touches |= touches_reserved(nested)?,
            Some(Request::RequestRange(_)) | None => {}
        }
    }
    Ok(touches)
}

/// Replaces each deletion that overlaps the reserved keys with a nested txn that skips them.
fn split_deletions(txn: &mut TxnRequest) -> Result<(), Status> {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestDeleteRange(delete)) => {
                if let Some(parts) = unreserved_parts(delete)? {
                    op.request = Some(Request::RequestTxn(to_txn(parts)));
                }
            }
            Some(Request::RequestTxn(nested)) => split_deletions(nested)?,
            Some(Request::RequestRange(_) | Request::RequestPut(_)) | None => {}
        }
    }
    Ok(())
}

/// Returns a txn that deletes all parts in one revision.
pub fn to_txn(parts: Vec<DeleteRangeRequest>) -> TxnRequest {
    let op = |part| RequestOp { request: Some(Request::RequestDeleteRange(part)) };
    TxnRequest { success: parts.into_iter().map(op).collect(), ..TxnRequest::default() }
}

/// Merges the responses of deletions that [`exclude_from_txn`] has split, so that `response`
/// matches the client's `original` txn.
pub fn restore_response(original: &TxnRequest, response: &mut TxnResponse) {
    let branch = if response.succeeded { &original.success } else { &original.failure };
    for (request_op, response_op) in branch.iter().zip(&mut response.responses) {
        let Some(Response::ResponseTxn(nested)) = &mut response_op.response else { continue };
        match &request_op.request {
            Some(Request::RequestTxn(txn)) => restore_response(txn, nested),
            // A txn response to a deletion means that the deletion was split.
            Some(Request::RequestDeleteRange(_)) => {
                let parts = std::mem::take(&mut nested.responses);
                response_op.response = Some(Response::ResponseDeleteRange(merge_responses(parts)));
            }
            Some(Request::RequestRange(_) | Request::RequestPut(_)) | None => {}
        }
    }
}

/// Merges the responses to the parts of one deletion.
pub fn merge_responses(parts: Vec<ResponseOp>) -> DeleteRangeResponse {
    let mut merged = DeleteRangeResponse::default();
    for part in parts {
        if let Some(Response::ResponseDeleteRange(part)) = part.response {
            merged.header = part.header;
            merged.deleted += part.deleted;
            merged.prev_kvs.extend(part.prev_kvs);
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
    }

    fn remaining_ranges(key: &'static str, range_end: &'static str) -> Option<Vec<(String, String)>> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let parts = unreserved_parts(&delete(key, range_end)).unwrap()?;
        Some(parts.iter().map(|part| (text(&part.key), text(&part.range_end))).collect())
    }

    fn part(start: &str, end: &str) -> (String, String) {
        (start.into(), end.into())
    }

    #[test]
    fn deletion_outside_reserved_keys_is_unchanged() {
        for (key, range_end) in
            [("a", ""), ("a", "b"), ("/", "/_tenure/"), ("/_tenure0", "\0"), ("/_tenure", ""), ("b", "a")]
        {
            assert_eq!(remaining_ranges(key, range_end), None, "{key} {range_end}");
        }
    }

    #[test]
    fn wide_deletion_skips_reserved_keys() {
        assert_eq!(remaining_ranges("\0", "\0").unwrap(), [part("\0", "/_tenure/"), part("/_tenure0", "\0")]);
        assert_eq!(remaining_ranges("/", "0").unwrap(), [part("/", "/_tenure/"), part("/_tenure0", "0")]);
        assert_eq!(remaining_ranges("/", "/_tenure/lock").unwrap(), [part("/", "/_tenure/")]);
        assert_eq!(remaining_ranges("/_tenure/lock", "0").unwrap(), [part("/_tenure0", "0")]);
    }

    #[test]
    fn write_to_reserved_keys_is_denied() {
        for (key, range_end) in
            [("/_tenure/", ""), ("/_tenure/a", ""), ("/_tenure/", "/_tenure0"), ("/_tenure/a", "/_tenure/b")]
        {
            let status = unreserved_parts(&delete(key, range_end)).unwrap_err();
            assert_eq!(status.code(), tonic::Code::PermissionDenied);
        }

        assert!(check(b"/_tenure/x").is_err() && check(b"/_tenure").is_ok() && check(b"/_tenure0").is_ok());
    }

    #[test]
    fn rewritten_txn_response_matches_original_request() {
        let op = |delete| RequestOp { request: Some(Request::RequestDeleteRange(delete)) };
        let nested = TxnRequest { success: vec![op(delete("/", "0"))], ..TxnRequest::default() };
        let original = TxnRequest {
            success: vec![op(delete("a", "")), RequestOp { request: Some(Request::RequestTxn(nested)) }],
            ..TxnRequest::default()
        };

        let rewritten = exclude_from_txn(&original).unwrap().unwrap();
        assert_eq!(rewritten.success[0], original.success[0]);
        assert_ne!(rewritten.success[1], original.success[1]);
        assert_eq!(
            exclude_from_txn(&TxnRequest {
                success: vec![original.success[0].clone()],
                ..Default::default()
            })
            .unwrap(),
            None
        );

        let deleted = |deleted| {
            let response = DeleteRangeResponse { deleted, ..DeleteRangeResponse::default() };
            ResponseOp { response: Some(Response::ResponseDeleteRange(response)) }
        };
        let txn = |responses| {
            let response = TxnResponse { succeeded: true, responses, ..TxnResponse::default() };
            ResponseOp { response: Some(Response::ResponseTxn(response)) }
        };
        let parts = txn(vec![deleted(2), deleted(3)]);
        let mut restored = TxnResponse {
            succeeded: true,
            responses: vec![deleted(1), txn(vec![parts])],
            ..TxnResponse::default()
        };

        restore_response(&original, &mut restored);
        assert_eq!(restored.responses, [deleted(1), txn(vec![deleted(5)])]);
    }
}
