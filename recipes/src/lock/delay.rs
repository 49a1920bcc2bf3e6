//! Starts a lock delay after a recovery, and ends one at an operator's request.

use prost::Message;
use tenure_proto::etcdserverpb::PutRequest;
use tenure_proto::tenure::v1::{LockMark, LockRecord};

use super::keys::Keys;
use super::reconcile::reconcile;
use crate::check;
use crate::primitives::{NO_LEASE, Primitives};
use crate::refusal::Error;
use crate::step::{Step, txn_with_retry};

/// Returns the writes that start a delay on `lease`, unless a longer one is in progress. `read` returns
/// the value of a key.
pub(crate) fn imposed(
    name: &str,
    lease: i64,
    delay_s: i64,
    read: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Vec<PutRequest> {
    let keys = Keys::new(name);
    let running = read(&keys.delay()).and_then(|value| LockMark::decode(&value[..]).ok());
    if running.is_some_and(|running| running.delay_s >= delay_s) {
        return Vec::new();
    }

    let record = read(&keys.state()).and_then(|value| LockRecord::decode(&value[..]).ok());
    let record = LockRecord { delay_lease: lease, ..record.unwrap_or_default() };
    let mark = LockMark { delay_s, ..LockMark::default() };
    let put = |key: Vec<u8>, value: Vec<u8>, lease| PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    };
    vec![put(keys.delay(), mark.encode_to_vec(), lease), put(keys.state(), record.encode_to_vec(), NO_LEASE)]
}

/// Ends the lock's delay, and grants the lock to its first waiter. Returns whether there was a delay.
pub async fn skip_delay<P: Primitives>(primitives: &P, name: &str, unix_ms: i64) -> Result<bool, Error> {
    check::name("lock", name)?;
    let key = Keys::new(name).delay();
    let mut step = Step::default();
    step.require_present(key.clone());
    step.delete(key);

    let was_running = txn_with_retry(primitives, step.into_txn()).await?.succeeded;
    reconcile(primitives, name, unix_ms).await?;
    Ok(was_running)
}
