//! A lock's policy, set by an operator. It applies to later acquisitions; the number of permits
//! also to current waiters. Those that want more than there are leave the queue.

use tenure_proto::tenure::v1::{LockMode, LockPolicy};

use super::keys::Keys;
use super::plan::Plan;
use super::reconcile::{evict_oversized, reconcile};
use super::records::{StoredRecord, decode_policy};
use super::{ATTEMPTS_MAX, contention_error, request};
use crate::check;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads};
use crate::refusal::{Error, Reason};
use crate::step::{Step, TxnOutcome};
use crate::write_permits::WritePermits;

/// Start time of the grants that follow from a new policy, whose caller passes no time.
const UNKNOWN_UNIX_MS: i64 = 0;

/// Returns the policy and the revision of the read. Without a policy, all fields are zero.
pub async fn policy<P: Primitives>(primitives: &P, name: &str) -> Result<(LockPolicy, i64), Error> {
    check::name("lock", name)?;
    let mut found =
        Reads::default().key(Keys::new(name).policy()).run(primitives, Freshness::Linearizable).await?;
    Ok((decode_policy(found.take_one().as_ref())?, found.revision))
}

/// Replaces the policy and returns the revision. A policy of zeros is deleted. A new capacity
/// applies at once: waiters that now fit are granted, and those that never can are removed.
pub async fn set_policy<P: Primitives>(
    primitives: &P,
    name: &str,
    policy: &LockPolicy,
) -> Result<i64, Error> {
    check::name("lock", name)?;
    request::policy(policy)?;

    let no_policy = LockPolicy::default();
    if *policy != no_policy && self::policy(primitives, name).await?.0 == no_policy {
        check::printable(Reason::NameInvalid, "the lock name", name)?;
        primitives.check_space(name.len()).await?;
    }

    let mut write_permits = WritePermits::default();
    for _ in 0..ATTEMPTS_MAX {
        let mut plan = Plan::new(primitives, UNKNOWN_UNIX_MS);
        let keys = Keys::new(name);
        let (stored, revision) = StoredRecord::read(primitives, &keys, Freshness::Linearizable).await?;

        // The record of a lock in use has a copy of the capacity that must be updated. Compare even
        // a missing record, because a concurrent acquisition could create it with the old capacity.
        let sets_capacity = policy.capacity > 0;
        let resizes = sets_capacity && stored.exists();
        if sets_capacity {
            plan.step().require_unchanged(keys.state(), stored.mod_revision);
        }

        let record = plan.add_lock(name, stored, Freshness::AtLeast(revision)).await?;
        if resizes {
            record.capacity = policy.capacity;
        }
        // With more permits, some waiters may proceed.
        if record.mode() == LockMode::Permits {
            plan.promote(name).await?;
        }

        write_policy(plan.step(), name, policy);
        let outcome = write_permits.run(plan.finish(), primitives).await;
        match outcome {
            Ok(TxnOutcome::Committed(revision)) => {
                if resizes {
                    evict_oversized(primitives, name, request::QUEUE_MAX.into(), UNKNOWN_UNIX_MS).await?;
                    reconcile(primitives, name, UNKNOWN_UNIX_MS).await?;
                }
                return Ok(revision);
            }
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) | Err(Failure::LeaseUnknown) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(contention_error(name).into())
}

/// Adds the write of the policy to `step`. The default policy is stored by deleting the key.
fn write_policy(step: &mut Step, name: &str, policy: &LockPolicy) {
    let keys = Keys::new(name);
    step.delete(keys.joins());

    let key = keys.policy();
    if *policy == LockPolicy::default() {
        step.delete(key);
    } else {
        step.put(key, policy, NO_LEASE);
    }
}
