//! Lock delays: what starts one after a loss or a recovery, its description, and its end at an
//! operator's request.

use prost::Message;
use tenure_proto::etcdserverpb::PutRequest;
use tenure_proto::tenure::v1::lock_event::End;
use tenure_proto::tenure::v1::{LockDelay, LockDelayMark, LockRecord};

use super::keys::Keys;
use super::lost::LostHolder;
use super::reconcile::reconcile;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;
use crate::step::{Step, txn_with_retry};
use crate::{check, session};

/// Returns the longest lock delay of the `lost` holders, if one applies. The way in which a holder's
/// session ended can waive its delay.
pub(super) async fn longest<P: Primitives>(
    primitives: &P,
    lost: &[LostHolder],
) -> Result<Option<LockDelayMark>, Failure> {
    let mut longest: Option<LockDelayMark> = None;
    for LostHolder { owner, mark, .. } in lost {
        if mark.delay_s <= longest.as_ref().map_or(0, |longest| longest.delay_s) {
            continue;
        }

        let (how, reason) = match session::ended(primitives, owner.session).await? {
            Some(ended) if session::waives_delay(&ended) => continue,
            Some(ended) => (End::Killed, ended.reason),
            None => {
                let is_alive = primitives.has_lease(owner.session.lease()).await?;
                (if is_alive { End::Broken } else { End::Expired }, String::new())
            }
        };
        let cause = LockDelay {
            lost_session_id: owner.session.0,
            lost_owner_id: owner.id.clone(),
            how: how.into(),
            reason,
            ..LockDelay::default()
        };
        longest = Some(LockDelayMark { delay_s: mark.delay_s, cause: Some(cause) });
    }
    Ok(longest)
}

/// Returns the cause and the remaining time of a lock's delay. Neither is set if it has just ended.
pub(super) async fn describe<P: Primitives>(primitives: &P, name: &str) -> Result<LockDelay, Failure> {
    let reads = Reads::default().key(Keys::new(name).delay());
    let mut found = reads.run(primitives, Freshness::Serializable).await?;
    let Some(kv) = found.take_one() else { return Ok(LockDelay::default()) };

    let mark: LockDelayMark = decode(&kv)?;
    let remaining_s = primitives.time_to_live(kv.lease).await?.map_or(0, |ttl| ttl.remaining_s);
    Ok(LockDelay { remaining_s, ..mark.cause.unwrap_or_default() })
}

/// Returns the writes that start a delay on `lease`, unless a longer one is in progress. `read` returns
/// the value of a key.
pub(crate) fn imposed(
    name: &str,
    lease: i64,
    delay_s: i64,
    read: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Vec<PutRequest> {
    let keys = Keys::new(name);
    let running = read(&keys.delay()).and_then(|value| LockDelayMark::decode(&value[..]).ok());
    if running.is_some_and(|running| running.delay_s >= delay_s) {
        return Vec::new();
    }

    let record = read(&keys.state()).and_then(|value| LockRecord::decode(&value[..]).ok());
    let record = LockRecord { delay_lease: lease, ..record.unwrap_or_default() };
    let mark = LockDelayMark { delay_s, cause: None };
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
