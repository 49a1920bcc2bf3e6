//! etcd's Lock service: the first key in the queue holds the lock as long as it exists.

use bytes::Bytes;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};

use super::line::{op, revision};
use crate::primitives::{Failure, Primitives};

/// TTL in seconds of a lease that the service grants for a call without one; etcd's value.
pub const LEASE_TTL_S: i64 = 60;

/// Deletes the key regardless of its owner; the request contains nothing to check. Returns the
/// revision.
pub async fn unlock<P: Primitives>(primitives: &P, key: Bytes) -> Result<i64, Failure> {
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    let txn = TxnRequest { success: vec![op(Request::RequestDeleteRange(delete))], ..TxnRequest::default() };
    Ok(revision(&primitives.txn(txn).await?))
}
