//! Converts a grant between exclusive and shared mode. An upgrade succeeds only if there is no
//! other holder; two shared holders that both want to upgrade would otherwise wait for each other.

use tenure_proto::tenure::v1::{LockGrant, LockHolding, LockMode, LockSpec};

use super::claim::grant_message;
use super::keys::{Keys, Owner};
use super::leave::{find, find_by_token};
use super::plan::{Grant, Plan};
use super::records::StoredRecord;
use super::{ATTEMPTS_MAX, contention_error, reconcile};
use crate::attempt::Attempt;
use crate::check;
use crate::numbers::Token;
use crate::primitives::{Failure, Primitives};
use crate::reads::Freshness;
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
    name: &str,
    token: Token,
    mode: LockMode,
    owner: Option<&Owner>,
    unix_ms: i64,
) -> Result<Converted, Error> {
    check::name("lock", name)?;
    if mode == LockMode::Permits {
        let text = "a grant can be converted to EXCLUSIVE or SHARED, but not to PERMITS";
        return Err(Refusal::new(Reason::WrongMode, text).into());
    }

    let conversion = Conversion { primitives, name, token, mode, owner, unix_ms };
    for attempt in 0..ATTEMPTS_MAX {
        // The first attempt avoids a linearizable read. Its transaction detects a stale state.
        let freshness = if attempt == 0 { Freshness::Serializable } else { Freshness::Linearizable };
        if let Attempt::Done(converted) = conversion.try_convert(freshness).await? {
            return Ok(converted);
        }
    }
    Err(contention_error(name).into())
}

/// The arguments of one call to [`convert`].
struct Conversion<'a, P> {
    primitives: &'a P,
    name: &'a str,
    token: Token,
    mode: LockMode,
    owner: Option<&'a Owner>,
    unix_ms: i64,
}

impl<P: Primitives> Conversion<'_, P> {
    /// Reads the lock and makes one attempt to convert the grant.
    async fn try_convert(&self, freshness: Freshness) -> Result<Attempt<Converted>, Error> {
        let Conversion { primitives, name, token, mode, .. } = *self;
        let (stored, revision) = StoredRecord::read(primitives, &Keys::new(name), freshness).await?;
        let held = self.find_grant(&stored, Freshness::AtLeast(revision)).await?;

        // A response that no transaction verifies must be based on a linearizable read.
        let respond = |converted| {
            if freshness == Freshness::Linearizable { Attempt::Done(converted) } else { Attempt::Retry }
        };

        // Only a retried upgrade may identify a grant by its former token.
        let is_upgrade = mode == LockMode::Exclusive;
        let repeats_upgrade = |held: &Grant| is_upgrade && held.holding.mode() == mode;
        let Some(held) = held.filter(|held| held.token == token || repeats_upgrade(held)) else {
            return Ok(respond(Converted::NotCurrent { revision }));
        };

        if held.holding.mode() == LockMode::Permits {
            let text = format!("token {token} of lock {name:?} has mode PERMITS, which cannot be converted");
            return Err(Refusal::new(Reason::WrongMode, text).into());
        }
        if held.holding.mode() == mode {
            return Ok(respond(Converted::Granted { grant: self.describe_grant(&held), revision }));
        }
        // An upgrade requires that this is the only holder and that no lock delay is running.
        if is_upgrade && (stored.record.holders > 1 || stored.record.delay_lease != 0) {
            return Ok(respond(Converted::Busy { grant: self.describe_grant(&held), revision }));
        }

        Ok(self.commit(stored, held, Freshness::AtLeast(revision)).await?)
    }

    /// Runs the transaction that converts `held`, and returns the converted grant. Also serves the
    /// waiters that a downgrade admits but that did not fit into the transaction.
    async fn commit(
        &self,
        stored: StoredRecord,
        mut held: Grant,
        freshness: Freshness,
    ) -> Result<Attempt<Converted>, Failure> {
        let (step, needs_reconcile) = self.plan(stored, &held, freshness).await?;
        let revision = match step.run(self.primitives).await {
            Ok(TxnOutcome::Committed(revision)) => revision,
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) | Err(Failure::LeaseUnknown) => {
                return Ok(Attempt::Retry);
            }
            Err(failure) => return Err(failure),
        };
        if needs_reconcile {
            reconcile(self.primitives, self.name, self.unix_ms).await?;
        }

        held.holding.set_mode(self.mode);
        if self.mode == LockMode::Exclusive {
            // The upgrade created the other holder key, so this revision is the new token.
            held.switch_holder_key(revision);
        }
        Ok(Attempt::Done(Converted::Granted { grant: self.describe_grant(&held), revision }))
    }

    /// Builds the API message for an exclusive or shared grant.
    fn describe_grant(&self, held: &Grant) -> LockGrant {
        let spec =
            LockSpec { name: self.name.to_owned(), mode: held.holding.mode().into(), ..LockSpec::default() };
        grant_message(&held.owner, &spec, held.upgraded, held.token)
    }

    /// Finds the grant that has the requested token, or that had it before an upgrade.
    async fn find_grant(
        &self,
        stored: &StoredRecord,
        freshness: Freshness,
    ) -> Result<Option<Grant>, Failure> {
        let Conversion { primitives, name, token, .. } = *self;
        let exclusive = stored.record.exclusive.as_ref().map(Owner::from);
        let owner = self.owner.or(exclusive.as_ref());

        let exact_match = find_by_token(primitives, name, token, owner, freshness).await?;
        if exact_match.is_some() || exclusive.is_none() {
            return Ok(exact_match);
        }

        // The lock is held exclusively, so this may be a retried upgrade, which passes the token
        // from before the upgrade. A grant that was never upgraded stores 0 in its place.
        let any_token = None;
        let grants = find(primitives, name, any_token, owner, freshness).await?;
        Ok(grants.into_iter().rfind(|held| token != Token::NONE && held.holding.converted_from == token.0))
    }

    /// Builds the transaction that converts `held`. Also returns whether the lock must be
    /// reconciled afterwards to serve further waiters.
    async fn plan(
        &self,
        stored: StoredRecord,
        held: &Grant,
        freshness: Freshness,
    ) -> Result<(Step, bool), Failure> {
        let Conversion { primitives, name, mode, unix_ms, .. } = *self;
        let mut plan = Plan::new(primitives, unix_ms);
        // Compare the holder's value, so that a concurrent release request is not overwritten.
        plan.step().require_value(Keys::new(name).holder(&held.owner, held.upgraded), &held.holding);
        plan.add_lock(name, stored, freshness).await?;

        // An upgrade moves the grant to the owner's other holder key, to get a new token.
        if mode == LockMode::Exclusive {
            let spec = LockSpec { name: name.to_owned(), mode: mode.into(), ..LockSpec::default() };
            let template = LockHolding { converted_from: held.token.0, ..held.holding.clone() };
            plan.release(name, held);
            plan.write_grant(&held.owner, &spec, template, &held.holding.labels, !held.upgraded);
            let needs_reconcile = false;
            return Ok((plan.finish(), needs_reconcile));
        }

        // A downgrade keeps the key, and may admit shared waiters.
        let holding = LockHolding { mode: mode.into(), ..held.holding.clone() };
        let key = Keys::new(name).holder(&held.owner, held.upgraded);
        plan.step().require_created(key.clone(), held.token.revision());
        plan.step().rewrite(key, &holding);
        // Count the holder as shared instead. Neither mode has permits or a capacity.
        plan.remove_holder(name, &held.owner, LockMode::Exclusive, 0);
        plan.add_holder(name, &held.owner, &holding, 0, held.upgraded);

        plan.promote(name).await?;
        let needs_reconcile = plan.record(name).more;
        Ok((plan.finish(), needs_reconcile))
    }
}
