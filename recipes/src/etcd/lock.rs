//! etcd's Lock service: the first key in the queue holds the lock as long as it exists.

use bytes::Bytes;

use super::line::revision;
use crate::primitives::{Failure, Primitives};
use crate::step::Step;

/// TTL in seconds of a lease that the service grants for a call without one; etcd's value.
pub const LEASE_TTL_S: i64 = 60;

/// Deletes the key regardless of its owner; the request contains nothing to check. Returns the
/// revision.
pub async fn unlock<P: Primitives>(primitives: &P, key: Bytes) -> Result<i64, Failure> {
    let mut step = Step::default();
    step.delete(key);
    Ok(revision(&primitives.txn(step.into_txn()).await?))
}
