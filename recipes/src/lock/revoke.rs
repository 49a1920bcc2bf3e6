//! Ends a grant against its holder's will. The holder stays counted in the lock's record, with
//! a barrier key in place of its holder key. Once the barrier is gone, `reconcile` finds the holder
//! lost and proceeds as after an expiry.

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::{LockBroken, LockHolder, Revocation, RevocationRecord};

use super::inspect::describe_holder;
use super::keys::{Keys, Owner};
use super::leave::{find_barrier, find_by_token};
use super::plan::{Grant, Plan};
use super::records::StoredRecord;
use super::{ATTEMPTS_MAX, contention_error, reconcile};
use crate::check;
use crate::numbers::{HasSession, Token};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, decode};
use crate::refusal::Error;
use crate::step::TxnOutcome;
use crate::tracking::revocation;
use crate::write_permits::WritePermits;

/// An operator's request to break another owner's grant.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BreakRequest {
    pub reason: String,
    pub by: String,
    /// Grant the lock to the next waiter at once, even though the former holder may not know of its
    /// loss yet.
    pub skip_delay: bool,
    /// For display only.
    pub unix_ms: i64,
}

/// Ends another owner's grant with this token. Returns the revision, or `None` if the grant had
/// already ended and blocks no successor.
pub async fn break_grant<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
    request: &BreakRequest,
) -> Result<Option<i64>, Error> {
    check::name("lock", name)?;
    check::note(&request.reason)?;
    check::optional_id("requester", &request.by)?;

    let call = Call { primitives, name, token, owner, request, cause: Cause::Broken, starts_timers: true };
    Ok(call.run().await?)
}

/// Revokes one of several grants of a session. The caller starts the timers of all revocations.
pub(crate) async fn revoke_untimed<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: &Owner,
    request: &BreakRequest,
    cause: Cause,
) -> Result<(), Failure> {
    let call = Call { primitives, name, token, owner: Some(owner), request, cause, starts_timers: false };
    call.run().await.map(drop)
}

/// Returns the seconds for which the revoked grant with this token may still block successors.
pub async fn revocation_wait_s<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
) -> Result<i64, Failure> {
    let barrier = find_barrier(primitives, &Keys::new(name), token, owner).await?;
    revocation::max_wait_s(primitives, barrier.as_slice()).await
}

/// One call to revoke a grant.
struct Call<'a, P> {
    primitives: &'a P,
    name: &'a str,
    token: Token,
    owner: Option<&'a Owner>,
    request: &'a BreakRequest,
    cause: Cause,
    /// False if the caller starts the timers itself, once for all grants of the session.
    starts_timers: bool,
}

impl<P: Primitives> Call<'_, P> {
    /// Revokes the grant, retrying after conflicts. Returns the revision, or `None` if the grant
    /// had already ended and no longer blocks successors.
    async fn run(&self) -> Result<Option<i64>, Failure> {
        let Call { primitives, name, token, owner, request, .. } = *self;
        let keys = Keys::new(name);
        let mut maybe_committed = false;
        let mut write_permits = WritePermits::default();

        for _ in 0..ATTEMPTS_MAX {
            let (stored, revision) = StoredRecord::read(primitives, &keys, Freshness::Linearizable).await?;
            let freshness = Freshness::AtLeast(revision);
            let record_revision = stored.mod_revision;

            // Commit only if the lock is still as it was read.
            let mut plan = Plan::new(primitives, request.unix_ms);
            plan.add_lock(name, stored, freshness).await?;
            plan.step().require_unchanged(keys.state(), record_revision);

            let grant = find_by_token(primitives, name, token, owner, freshness).await?;
            if let Some(grant) = &grant {
                self.plan_revocation(&mut plan, grant);
            } else {
                // The grant has ended, but an earlier revocation may still block successors.
                let Some(barrier) = find_barrier(primitives, &keys, token, owner).await? else {
                    // If a response was lost, that transaction most likely ended the grant.
                    return Ok(maybe_committed.then_some(revision));
                };

                let holder: LockHolder = decode(&barrier)?;
                if !request.skip_delay {
                    if self.starts_timers {
                        revocation::start_timers(primitives, holder.session()).await?;
                    }
                    return Ok(Some(revision));
                }
                self.plan_skip_delay(&mut plan, &barrier, holder).await?;
            }

            plan.promote(name).await?;
            let needs_reconcile = plan.record(name).more;
            match write_permits.run(plan.finish(), primitives).await {
                Ok(TxnOutcome::Committed(revision)) => {
                    if let Some(grant) = &grant {
                        self.start_timers(grant).await?;
                    }
                    if needs_reconcile {
                        reconcile(primitives, name, request.unix_ms).await?;
                    }
                    return Ok(Some(revision));
                }
                Ok(TxnOutcome::Unknown) => maybe_committed = true,
                // `LeaseUnknown` means that the holder's or a waiter's session has just ended.
                Ok(TxnOutcome::Conflict) | Err(Failure::LeaseUnknown) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(contention_error(name))
    }

    /// Starts the revocation timers after a grant was revoked, unless the caller does.
    async fn start_timers(&self, grant: &Grant) -> Result<(), Failure> {
        if self.starts_timers {
            let ids = [grant.holding.acquisition_id].into();
            revocation::start_timers_of(self.primitives, grant.owner.session, Some(&ids)).await?;
        }
        Ok(())
    }

    /// Plans the end of a grant.
    fn plan_revocation(&self, plan: &mut Plan<'_, P>, grant: &Grant) {
        let Call { name, token, cause, .. } = *self;
        let BreakRequest { reason, by, skip_delay, unix_ms } = self.request.clone();
        let Grant { owner, holding, .. } = grant;
        let keys = Keys::new(name);

        if cause == Cause::Broken {
            let broken = LockBroken { token: token.0, reason: reason.clone(), by: by.clone(), unix_ms };
            plan.step().put(keys.broken(owner), &broken, owner.session.lease());
        }

        let mut record = RevocationRecord {
            session: owner.session.0,
            acquisition_id: holding.acquisition_id,
            revocation: Some(Revocation {
                cause: cause.into(),
                name: name.to_owned(),
                token: token.0,
                reason,
                by,
            }),
            ..RevocationRecord::default()
        };
        if skip_delay {
            plan.release(name, grant);
        } else {
            // The token becomes invalid, but the record still counts the holder. A barrier key
            // replaces the holder key and blocks successors until the revocation ends.
            plan.delete_holder_key(name, grant);
            plan.record(name).revocations += 1;
            plan.step().put(
                keys.revoked(owner),
                &describe_holder(owner.clone(), token, holding.clone()),
                NO_LEASE,
            );
            record.barrier = keys.revoked(owner).into();
        }
        revocation::begin(plan.step(), &record, Some(&owner.id));
    }

    /// Plans the removal of a revoked holder without a lock delay.
    async fn plan_skip_delay(
        &self,
        plan: &mut Plan<'_, P>,
        barrier: &KeyValue,
        holder: LockHolder,
    ) -> Result<(), Failure> {
        let pending = revocation::pending(self.primitives, holder.session()).await?;
        if let Some(pending) = pending.iter().find(|pending| pending.record.barrier == barrier.key) {
            pending.remove(plan.step());
        }

        let owner = Owner::from(&holder);
        plan.remove_holder(self.name, &owner, holder.mode(), holder.permits);
        Ok(())
    }
}
