//! Converts a grant between exclusive and shared mode. An upgrade succeeds only if there is no
//! other holder; two shared holders that both want to upgrade would otherwise wait for each other.

use tenure_proto::tenure::v1::{LockGrant, LockHolding, LockMode, LockSpec};

use super::claim::grant_message;
use super::keys::{Keys, Owner};
use super::leave::{find, find_by_token};
use super::plan::{Grant, Plan};
use super::reading::StoredRecord;
use super::{ATTEMPTS_MAX, contention_error, reconcile};
use crate::check;
use crate::key::Root;
use crate::primitives::{Failure, Primitives};
use crate::reads::Fresh;
use crate::refusal::{Error, Reason, Refusal};
use crate::step::{Step, TxnOutcome};

#[derive(Clone, Debug, PartialEq)]
pub enum Converted {
    /// Held in the requested mode.
    Granted { grant: LockGrant, revision: i64 },
    /// There are other holders, or a lock delay is in progress. The grant is unchanged.
    Busy { grant: LockGrant, revision: i64 },
    /// The grant has ended.
    NotCurrent { revision: i64 },
}

/// Converts the grant with this token. A downgrade keeps the token, an upgrade returns a new one.
/// Safe to repeat.
pub async fn convert<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    token: i64,
    mode: LockMode,
    owner: Option<&Owner>,
    unix_ms: i64,
) -> Result<Converted, Error> {
    check::name("lock", name)?;
    if mode == LockMode::Permits {
        let text = "a grant can be converted to EXCLUSIVE or SHARED, but not to PERMITS";
        return Err(Refusal::new(Reason::WrongMode, text).into());
    }

    let mut fresh = Fresh::Any;
    for _ in 0..ATTEMPTS_MAX {
        let (stored, revision) = StoredRecord::read(primitives, &Keys::new(root, name), fresh).await?;
        let held =
            find_convertible(primitives, root, name, token, owner, &stored, Fresh::Since(revision)).await?;

        // Only a repeated upgrade may name a grant by its former token.
        let repeats_upgrade = |held: &Grant| mode == LockMode::Exclusive && held.holding.mode() == mode;
        let Some(held) = held.filter(|held| held.token == token || repeats_upgrade(held)) else {
            // Only a linearizable read proves that the grant has ended.
            if fresh == Fresh::Now {
                return Ok(Converted::NotCurrent { revision });
            }
            fresh = Fresh::Now;
            continue;
        };

        let grant = |token, upgraded, mode: LockMode| {
            let spec = LockSpec { name: name.to_owned(), mode: mode.into(), ..LockSpec::default() };
            grant_message(root, &held.owner, &spec, upgraded, token)
        };
        if held.holding.mode() == LockMode::Permits {
            let text = format!("token {token} of lock {name:?} has mode PERMITS, which cannot be converted");
            return Err(Refusal::new(Reason::WrongMode, text).into());
        }

        // A response without a transaction must be based on a linearizable read.
        let has_mode = held.holding.mode() == mode;
        let is_upgrade = mode == LockMode::Exclusive;
        let is_blocked = is_upgrade && (stored.record.holders > 1 || stored.record.delay_lease != 0);
        if has_mode || is_blocked {
            if fresh != Fresh::Now {
                fresh = Fresh::Now;
                continue;
            }
            let grant = grant(held.token, held.upgraded, held.holding.mode());
            if has_mode {
                return Ok(Converted::Granted { grant, revision });
            }
            return Ok(Converted::Busy { grant, revision });
        }

        let (step, needs_reconcile) =
            plan_conversion(primitives, root, name, stored, &held, mode, unix_ms, Fresh::Since(revision))
                .await?;
        fresh = Fresh::Now;
        match step.run(primitives).await {
            Ok(TxnOutcome::Committed(revision)) => {
                if needs_reconcile {
                    reconcile(primitives, root, name, unix_ms).await?;
                }
                // An upgrade moves the grant to the other holder key, which gives it a new token.
                let token = if is_upgrade { revision } else { held.token };
                let upgraded = held.upgraded != is_upgrade;
                return Ok(Converted::Granted { grant: grant(token, upgraded, mode), revision });
            }
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) | Err(Failure::LeaseUnknown) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(contention_error(name).into())
}

/// Finds the holder with this token, or with the token that it was upgraded to.
async fn find_convertible<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    token: i64,
    owner: Option<&Owner>,
    stored: &StoredRecord,
    fresh: Fresh,
) -> Result<Option<Grant>, Failure> {
    let exclusive =
        stored.record.exclusive.as_ref().map(|id| Owner { session: id.session, id: id.owner.clone() });
    let owner = owner.or(exclusive.as_ref());

    let exact_match = find_by_token(primitives, root, name, token, owner, fresh).await?;
    if exact_match.is_some() || exclusive.is_none() {
        return Ok(exact_match);
    }

    // A retried upgrade names the former token, which the exclusive holder has on record.
    Ok(find(primitives, root, name, owner, fresh, |held| held.holding.converted_from == token).await?.pop())
}

/// Builds the transaction, and returns whether more waiters can be granted the lock after it.
#[expect(clippy::too_many_arguments, reason = "the inputs of one transition, with a single caller")]
async fn plan_conversion<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    stored: StoredRecord,
    held: &Grant,
    mode: LockMode,
    unix_ms: i64,
    fresh: Fresh,
) -> Result<(Step, bool), Failure> {
    let mut plan = Plan::new(primitives, root, unix_ms);
    // The holder key is written from what was read, so a new request to release would be lost.
    plan.step().require_value(Keys::new(root, name).holder(&held.owner, held.upgraded), &held.holding);
    plan.add_lock(name, stored, fresh).await?;

    // An upgrade replaces the holder key.
    if mode == LockMode::Exclusive {
        let spec = LockSpec { name: name.to_owned(), mode: mode.into(), ..LockSpec::default() };
        let template = LockHolding { converted_from: held.token, ..held.holding.clone() };
        plan.release(name, held);
        plan.write_grant(name, &held.owner, &spec, &template, !held.upgraded);
        return Ok((plan.finish(), false));
    }

    // A downgrade keeps the key, and may admit shared waiters.
    let holding = LockHolding { mode: mode.into(), ..held.holding.clone() };
    let key = Keys::new(root, name).holder(&held.owner, held.upgraded);
    plan.step().require_created(key.clone(), held.token);
    plan.step().rewrite(key, &holding);
    // Count the holder as shared instead. Neither mode has permits or a capacity.
    plan.remove_holder(name, &held.owner, LockMode::Exclusive, 0);
    plan.add_holder(name, &held.owner, &holding, 0, held.upgraded);

    plan.promote(name).await?;
    let needs_reconcile = plan.record(name).more;
    Ok((plan.finish(), needs_reconcile))
}
