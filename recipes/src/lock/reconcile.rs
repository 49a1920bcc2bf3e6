//! Completes transitions that became due without a call: a session ended, or a lock delay is over.
//! Any client or member that notices may do this; a second attempt finds nothing to do.

use prost::Message;
use tenure_proto::tenure::v1::{LockDelayMark, LockRecord};

use super::claim::QueuePlace;
use super::keys::{Keys, Owner};
use super::leave::remove_waiter;
use super::lost::{LostHolder, Suspects};
use super::plan::Plan;
use super::records::{QueueEntry, StoredRecord, read_waiters};
use super::request::exceeds_capacity;
use super::{ATTEMPTS_MAX, contention_error, delay};
use crate::planted::{self, Bug};
use crate::primitives::{Failure, Primitives, grant_timer_lease};
use crate::reads::{Freshness, Reads};
use crate::step::{Step, TxnOutcome};
use crate::tracking::revocation::remaining_s;
use crate::write_permits::WritePermits;

/// Number of successive grants after which a call leaves the rest of the queue to the reconciler, so
/// that its duration does not grow with the queue.
const GRANTS_MAX: usize = 128;

/// The field `more` of a [`LockRecord`], which can be decoded without an allocation.
#[derive(Message)]
struct DueGrants {
    #[prost(bool, tag = "9")]
    more: bool,
}

/// Returns whether this value of a lock's `state` key leaves waiters to a later [`reconcile`].
pub fn has_due_grants(record: &[u8]) -> bool {
    DueGrants::decode(record).is_ok_and(|record| record.more)
}

/// Runs a lock's due transitions: removes lost holders, starts or ends the lock delay, and promotes
/// waiters. Safe to call at any time. `unix_ms` is the displayed start time of new grants.
///
/// Returns whether any was due. A long queue of shared waiters takes several calls; see [`has_due_grants`].
pub async fn reconcile<P: Primitives>(primitives: &P, name: &str, unix_ms: i64) -> Result<bool, Failure> {
    run_transitions_for(primitives, name, Suspects::default(), unix_ms).await
}

/// Runs [`reconcile`] after `keys` have changed. They only help to find lost holders among many.
pub async fn reconcile_after<P: Primitives>(
    primitives: &P,
    name: &str,
    keys: &[impl AsRef<[u8]>],
    unix_ms: i64,
) -> Result<(), Failure> {
    run_transitions_for(primitives, name, Suspects::from_keys(keys), unix_ms).await.map(|_| ())
}

/// Runs [`reconcile`], and looks for lost holders among `suspects` first.
async fn run_transitions_for<P: Primitives>(
    primitives: &P,
    name: &str,
    mut suspects: Suspects,
    unix_ms: i64,
) -> Result<bool, Failure> {
    let mut freshness = Freshness::Serializable;
    let mut changed = false;
    let mut grants = 0;
    let mut last_grant_revision = 0;
    let mut write_permits = WritePermits::default();

    for _ in 0..ATTEMPTS_MAX {
        let (stored, revision) = StoredRecord::read(primitives, &Keys::new(name), freshness).await?;
        if !stored.exists() || planted::is(Bug::ForgottenLock) {
            return Ok(changed);
        }

        // Count writes of the record, not attempts: only a write wakes the reconciler again.
        let follows_grant = stored.record.more && stored.mod_revision != last_grant_revision;
        if follows_grant {
            last_grant_revision = stored.mod_revision;
            grants += 1;
            if grants > GRANTS_MAX {
                return Ok(changed);
            }
        }

        // A first waiter that wants more permits than the lock has would block the queue forever.
        // `Plan::promote` sets `more` when it meets one.
        if stored.record.more {
            let waiters_to_check = 1;
            let evicted = evict_oversized(primitives, name, waiters_to_check, unix_ms).await?;
            if evicted {
                changed = true;
                continue;
            }
        }

        freshness = Freshness::AtLeast(revision);
        let lost = suspects.find_lost(primitives, name, &stored.record, freshness).await?;
        // Other calls serve the queue too. Waiting behind them for each grant would multiply the time.
        if follows_grant && write_permits.are_held() && lost.is_empty() {
            return Ok(changed);
        }

        let step = plan_due_transition(primitives, name, unix_ms, stored, &lost, freshness).await?;
        if step.changes_nothing() {
            return Ok(changed);
        }
        changed = true;

        // The transition may have made another one due.
        freshness = match write_permits.run(step, primitives).await {
            Ok(TxnOutcome::Committed(revision)) => {
                suspects.forget(&lost);
                Freshness::AtLeast(revision)
            }
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) => write_permits.next_freshness(),
            // A waiting session has just ended, and its queue entry with it.
            Err(Failure::LeaseUnknown) => Freshness::Linearizable,
            Err(failure) => return Err(failure),
        };
    }
    Err(contention_error(name))
}

/// Checks the first `limit` waiters and removes those that request more permits than the lock's
/// capacity. Returns whether any such waiter was found.
pub(super) async fn evict_oversized<P: Primitives>(
    primitives: &P,
    name: &str,
    limit: i64,
    unix_ms: i64,
) -> Result<bool, Failure> {
    let keys = Keys::new(name);
    let (stored, revision) = StoredRecord::read(primitives, &keys, Freshness::Serializable).await?;

    let waiters =
        read_waiters(primitives, &keys, &stored.record.line, limit, Freshness::AtLeast(revision)).await?;
    let mut evicted = false;
    for kv in waiters {
        let QueueEntry { owner, number, queued, .. } = QueueEntry::decode(&kv)?;
        if exceeds_capacity(name, &stored.record, &queued.locks) {
            let waiter = QueuePlace { owner, locks: queued.locks, number, revision };
            let attempt = 0;
            remove_waiter(primitives, &waiter, attempt, unix_ms).await?;
            evicted = true;
        }
    }
    Ok(evicted)
}

/// Returns whether a transition may be due: the holder is gone, the delay is over, or only waiters
/// are left. Reads at most two keys.
pub(super) async fn is_overdue<P: Primitives>(
    primitives: &P,
    name: &str,
    record: &LockRecord,
    freshness: Freshness,
) -> Result<bool, Failure> {
    let keys = Keys::new(name);
    // Read the keys that keep the lock taken. A transition is due if none of them exists.
    let reads = match &record.exclusive {
        Some(id) => {
            let owner = Owner::from(id);
            let holder = Reads::default().key(keys.holder(&owner, id.upgraded));
            if record.revocations > 0 { holder.key(keys.revoked(&owner)) } else { holder }
        }
        None if record.delay_lease != 0 => Reads::default().key(keys.delay()),
        // `more` means that the last transaction left waiters to be served.
        None => return Ok(record.more || record.holders == 0),
    };

    let found = reads.run(primitives, freshness).await?;
    Ok(found.ranges.iter().all(Vec::is_empty))
}

/// Builds the transaction that removes lost holders, ends or starts a lock delay, and promotes
/// waiters. The lease of a new delay is granted at once, before the transaction runs.
async fn plan_due_transition<P: Primitives>(
    primitives: &P,
    name: &str,
    unix_ms: i64,
    stored: StoredRecord,
    lost: &[LostHolder],
    freshness: Freshness,
) -> Result<Step, Failure> {
    let keys = Keys::new(name);
    let due_delay = delay::longest(primitives, lost).await?;

    let mut plan = Plan::new(primitives, unix_ms);
    plan.add_lock(name, stored.clone(), freshness).await?;
    let has_delay = stored.record.delay_lease != 0;
    if has_delay && is_delay_over(primitives, &keys, freshness).await? {
        plan.step().require_absent(keys.delay());
        plan.record(name).delay_lease = 0;
    }
    for holder in lost {
        plan.step().require_absent(keys.holder(&holder.owner, holder.mark.upgraded));
        plan.remove_holder(name, &holder.owner, holder.mode, holder.mark.permits);
    }

    if let Some(mark) = &due_delay {
        begin_delay(primitives, &mut plan, name, &keys, mark, stored.mod_revision).await?;
    }

    plan.promote(name).await?;
    Ok(plan.finish())
}

/// Adds the lock delay of `mark` to the plan, unless a longer delay is in progress.
/// `record_revision` is the modification revision of the lock's record, and makes the lease id
/// unique to this delay. Grants that lease at once, even if the plan is never committed.
async fn begin_delay<P: Primitives>(
    primitives: &P,
    plan: &mut Plan<'_, P>,
    name: &str,
    keys: &Keys<'_>,
    mark: &LockDelayMark,
    record_revision: i64,
) -> Result<(), Failure> {
    let delay_s = mark.delay_s;

    // Never shorten a delay that is already running.
    let current_lease = plan.record(name).delay_lease;
    if current_lease != 0
        && remaining_s(primitives, current_lease).await?.is_some_and(|ttl_s| ttl_s > delay_s)
    {
        return Ok(());
    }

    // The id includes `delay_s`, so concurrent callers share a lease only if they want the same
    // TTL.
    let parts: [&[u8]; 3] = [&keys.delay(), &record_revision.to_be_bytes(), &delay_s.to_be_bytes()];
    let (lease, granted) = grant_timer_lease(primitives, &parts, delay_s).await;
    match granted {
        // If the lease was not granted after all, the transaction fails with `LeaseUnknown`.
        Ok(_) | Err(Failure::Unknown(_)) => {}
        // Another caller created the lease. Renewing it can extend the delay, never shorten it.
        Err(Failure::LeaseExists) => {
            primitives.keep_alive(lease).await?;
        }
        Err(failure) => return Err(failure),
    }

    plan.step().put(keys.delay(), mark, lease);
    plan.record(name).delay_lease = lease;
    Ok(())
}

async fn is_delay_over<P: Primitives>(
    primitives: &P,
    keys: &Keys<'_>,
    freshness: Freshness,
) -> Result<bool, Failure> {
    let mut found = Reads::default().key(keys.delay()).run(primitives, freshness).await?;
    Ok(found.take_one().is_none())
}
