//! Ends a grant by its token, or leaves the queue. The next waiter is granted the lock
//! in the same revision.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{LockHolder, LockHolding, LockMode, LockQueued, LockSpec};

use super::claim::{Claim, QueuePlace, grant_messages, queue_entry, read_claim};
use super::keys::{Keys, ORIGINAL, Owner, Part, UPGRADED, part};
use super::plan::{Grant, Plan};
use super::records::{QueueEntry, StoredRecord};
use super::wait::Waited;
use super::{ATTEMPTS_MAX, contention_error, reconcile, reconcile_after};
use crate::check;
use crate::numbers::{HasToken, Token};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;
use crate::step::{Step, TxnOutcome};
use crate::tracking::{self, revocation};
use crate::write_permits::WritePermits;

/// Releases the grant with this token and no other. Returns the revision, or `None` if the grant
/// had already ended. `owner` must match the holder, and saves a search if it is complete.
///
/// If the grant is tracked under an id other than `acquisition_id`, the caller is not the holder,
/// and the holder's session is notified.
pub async fn release<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
    acquisition_id: i64,
    unix_ms: i64,
) -> Result<Option<i64>, Error> {
    check::name("lock", name)?;
    Call { primitives, name, token, owner, acquisition_id, unix_ms }.run().await
}

/// Releases the owner's grants of the named locks and removes the owner from their queues. Returns
/// whether the owner held or waited for any of the locks.
pub async fn leave<P: Primitives>(
    primitives: &P,
    names: &[String],
    owner: &Owner,
    unix_ms: i64,
) -> Result<bool, Error> {
    owner.check()?;
    names.iter().try_for_each(|name| check::name("lock", name))?;

    let mut existed = false;
    for name in names {
        existed |= leave_one(primitives, name, owner, unix_ms).await?;
    }
    Ok(existed)
}

/// Ends the owner's grant of one lock, or its wait. Returns whether there was either.
async fn leave_one<P: Primitives>(
    primitives: &P,
    name: &str,
    owner: &Owner,
    unix_ms: i64,
) -> Result<bool, Error> {
    let spec = [LockSpec { name: name.to_owned(), ..LockSpec::default() }];

    // Repeat until nothing is left, because a waiter can be granted the lock while it leaves.
    for attempt in 0..ATTEMPTS_MAX {
        let (claim, _) = read_claim(primitives, owner, &spec, Freshness::Linearizable).await?;
        match claim {
            // Any earlier attempt found a grant or a waiter, or it would have returned here.
            Claim::Nothing | Claim::Mixed => return Ok(attempt > 0),
            Claim::Held(held) => {
                let token = held.first().map_or(Token::NONE, |held| held.token);
                let untracked_id = 0;
                release(primitives, name, token, Some(owner), untracked_id, unix_ms).await?;
            }
            Claim::Waiting(waiter) => {
                let is_announced = announce_leaving(primitives, &waiter).await?;
                if is_announced {
                    dequeue_and_reconcile(primitives, &waiter, attempt, unix_ms).await?;
                }
            }
        }
    }
    Err(contention_error(name).into())
}

/// Marks the waiter as leaving, so that its pending calls do not rejoin the queue as they do after
/// [`abandon`]. Returns false if the waiter must be read again.
async fn announce_leaving<P: Primitives>(primitives: &P, waiter: &QueuePlace) -> Result<bool, Failure> {
    let Some(entry) = queue_entry(primitives, waiter).await? else { return Ok(false) };
    if entry.queued.leaving {
        return Ok(true);
    }

    let mut step = Step::default();
    step.require_created(entry.key.clone(), entry.create_revision);
    step.rewrite(entry.key, &LockQueued { leaving: true, ..entry.queued });
    Ok(matches!(step.run(primitives).await?, TxnOutcome::Committed(_)))
}

/// Removes a disconnected client's waiter from the queue. If the lock has been granted already,
/// keeps and returns the grant, because the client may reconnect.
pub async fn abandon<P: Primitives>(
    primitives: &P,
    waiter: &QueuePlace,
    unix_ms: i64,
) -> Result<Waited, Failure> {
    for attempt in 0..ATTEMPTS_MAX {
        let (claim, revision) =
            read_claim(primitives, &waiter.owner, &waiter.locks, Freshness::Linearizable).await?;
        match claim {
            Claim::Waiting(current) if current.number == waiter.number => {
                // The next read shows whether the removal or a grant came first.
                dequeue_and_reconcile(primitives, &current, attempt, unix_ms).await?;
            }
            Claim::Held(held) => {
                return Ok(Waited::Granted { grants: grant_messages(&waiter.locks, &held), revision });
            }
            Claim::Nothing | Claim::Waiting(_) | Claim::Mixed => return Ok(Waited::Gone { revision }),
        }
    }
    Err(contention_error(&waiter.locks[0].name))
}

/// One call to release a grant.
struct Call<'a, P> {
    primitives: &'a P,
    name: &'a str,
    token: Token,
    owner: Option<&'a Owner>,
    acquisition_id: i64,
    unix_ms: i64,
}

impl<P: Primitives> Call<'_, P> {
    /// Releases the grant, retrying after conflicts. The first attempt uses a possibly stale read.
    /// Returns the revision, or `None` if the grant had already ended.
    async fn run(&self) -> Result<Option<i64>, Error> {
        let mut freshness = Freshness::Serializable;
        let mut maybe_committed = false;
        let mut write_permits = WritePermits::overlapping();

        for _ in 0..ATTEMPTS_MAX {
            let (mut stored, revision) = StoredRecord::read(self.primitives, &self.keys(), freshness).await?;
            let optimistic = freshness == Freshness::Serializable;
            let Some(held) = self.find(&stored, optimistic, Freshness::AtLeast(revision)).await? else {
                // Only a linearizable read proves that the grant has ended.
                if optimistic {
                    write_permits.pass();
                    freshness = Freshness::Linearizable;
                    continue;
                }
                if self.acquisition_id == 0 {
                    Box::pin(self.acknowledge()).await?;
                }
                // If a response was lost, that transaction most likely ended the grant.
                return Ok(maybe_committed.then_some(revision));
            };

            // A shared holder plans with the record that earlier calls are about to write. An exclusive
            // one must compare the stored record's revision instead, because a downgrade keeps the token.
            if held.holding.mode() != LockMode::Exclusive {
                stored.anticipate(&write_permits);
            }
            let (step, needs_reconcile) = self.plan(stored, &held, Freshness::AtLeast(revision)).await?;
            match write_permits.run(step, self.primitives).await {
                Ok(TxnOutcome::Committed(revision)) => {
                    if needs_reconcile {
                        // Boxed, to keep the future of every other release small.
                        Box::pin(reconcile(self.primitives, self.name, self.unix_ms)).await?;
                    }
                    return Ok(Some(revision));
                }
                Ok(TxnOutcome::Conflict) => {}
                Ok(TxnOutcome::Unknown) => maybe_committed = true,
                // The session of the holder or of a waiter has just ended.
                Err(Failure::LeaseUnknown) => {}
                Err(failure) => return Err(failure.into()),
            }
            freshness = write_permits.next_freshness();
        }
        Err(contention_error(self.name).into())
    }

    /// Acknowledges the revocation of the grant, if it has no acquisition id.
    async fn acknowledge(&self) -> Result<(), Failure> {
        let Call { primitives, name, token, owner, unix_ms, .. } = *self;
        let barrier = find_barrier(primitives, &self.keys(), token, owner).await?;
        let holder: Option<LockHolder> = barrier.as_ref().map(decode).transpose()?;
        let holder = holder.as_ref().map(Owner::from);

        // With `skip_delay`, there is no barrier, and only the caller can name the owner.
        let Some(owner) = holder.as_ref().or(owner) else { return Ok(()) };
        if revocation::acknowledge(primitives, owner.session, name, Some(&owner.id), token).await? {
            reconcile_after(primitives, name, &[self.keys().revoked(owner)], unix_ms).await?;
        }
        Ok(())
    }

    /// Builds the transaction that releases `held` and promotes waiters. Also returns whether the
    /// lock must be reconciled afterwards to serve further waiters.
    async fn plan(
        &self,
        stored: StoredRecord,
        held: &Grant,
        freshness: Freshness,
    ) -> Result<(Step, bool), Failure> {
        let mut plan = Plan::new(self.primitives, self.unix_ms);
        plan.add_lock(self.name, stored, freshness).await?;
        plan.release(self.name, held);
        // A tracked holder must learn of a release that it did not request itself.
        if held.holding.acquisition_id != 0 && held.holding.acquisition_id != self.acquisition_id {
            tracking::notify(plan.step(), held.owner.session);
        }

        plan.promote(self.name).await?;
        let needs_reconcile = plan.record(self.name).more;
        Ok((plan.finish(), needs_reconcile))
    }

    /// Finds the grant to release. With `optimistic`, skips reading an exclusive holder's key and
    /// assumes that the token matches; the release transaction verifies the token.
    async fn find(
        &self,
        stored: &StoredRecord,
        optimistic: bool,
        freshness: Freshness,
    ) -> Result<Option<Grant>, Failure> {
        let Some(id) = &stored.record.exclusive else {
            return find_by_token(self.primitives, self.name, self.token, self.owner, freshness).await;
        };
        let owner = Owner::from(id);
        if self.owner.is_some_and(|requested| !requested.matches(&owner)) {
            return Ok(None);
        }

        // The transaction cannot verify token 0, which is the creation revision of a missing key.
        let holding = if optimistic && self.token != Token::NONE {
            LockHolding {
                mode: LockMode::Exclusive.into(),
                acquisition_id: id.acquisition_id,
                ..LockHolding::default()
            }
        } else {
            let key = self.keys().holder(&owner, id.upgraded);
            let mut found = Reads::default().key(key).run(self.primitives, freshness).await?;
            let Some(kv) = found.take_one().filter(|kv| Token::of(kv) == self.token) else {
                return Ok(None);
            };
            decode(&kv)?
        };

        Ok(Some(Grant { owner, upgraded: id.upgraded, token: self.token, holding }))
    }

    fn keys(&self) -> Keys<'_> {
        Keys::new(self.name)
    }
}

/// Finds the holder with this token. Fails if several match, which is possible because versions up
/// to 0.3.0 give equal tokens to the waiters that they admit together.
pub(super) async fn find_by_token<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
    freshness: Freshness,
) -> Result<Option<Grant>, Failure> {
    let mut found = find(primitives, name, Some(token), owner, freshness).await?;
    if found.len() > 1 {
        let text = format!(
            "{} holders of lock {name:?} have token {token}; specify the session and owner id",
            found.len()
        );
        return Err(Failure::Invalid(text));
    }
    Ok(found.pop())
}

/// Returns the lock's grants with this `token`, or else all. If `owner` is set, returns only those
/// that match it.
pub(super) async fn find<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Option<Token>,
    owner: Option<&Owner>,
    freshness: Freshness,
) -> Result<Vec<Grant>, Failure> {
    // The store filters in its index, without loading other holders. 0 means no bound.
    let created = token.map_or(0, Token::revision);
    let filter = RangeRequest {
        min_create_revision: created,
        max_create_revision: created,
        ..RangeRequest::default()
    };

    let keys = Keys::new(name);
    let mut reads = Reads::default();
    for upgraded in [ORIGINAL, UPGRADED] {
        reads = match owner.filter(|owner| owner.is_complete()) {
            Some(owner) => reads.key(keys.holder(owner, upgraded)),
            None => reads.range_with(keys.holders(upgraded), filter.clone()),
        };
    }
    let found = reads.run(primitives, freshness).await?;

    let mut holders = Vec::new();
    for kv in found.into_kvs() {
        if let Some((_, Part::Holder { owner: holder, upgraded })) = part(&kv.key)
            && owner.is_none_or(|owner| owner.matches(&holder))
        {
            let held = Grant { owner: holder, upgraded, token: Token::of(&kv), holding: decode(&kv)? };
            if token.is_none_or(|token| held.token == token) {
                holders.push(held);
            }
        }
    }
    Ok(holders)
}

/// Tries to remove the waiter from all its queues, and reconciles those locks on success. A
/// conflict is not reported, so callers must read the state again.
async fn dequeue_and_reconcile<P: Primitives>(
    primitives: &P,
    waiter: &QueuePlace,
    attempt: usize,
    unix_ms: i64,
) -> Result<(), Failure> {
    if remove_waiter(primitives, waiter, attempt, unix_ms).await? {
        for spec in &waiter.locks {
            reconcile(primitives, &spec.name, unix_ms).await?;
        }
    }
    Ok(())
}

/// Removes the waiter from all its queues in one transaction. Returns false if the waiter is gone,
/// the transaction conflicts, or the response is lost. `attempt` counts the caller's retries.
pub(super) async fn remove_waiter<P: Primitives>(
    primitives: &P,
    waiter: &QueuePlace,
    attempt: usize,
    unix_ms: i64,
) -> Result<bool, Failure> {
    /// Number of attempts that require the queue's head to be unchanged. In a fast-moving queue
    /// that condition keeps failing, so later attempts omit it and rely on the caller to reconcile.
    const STRICT_ATTEMPTS: usize = 8;

    let freshness = Freshness::AtLeast(waiter.revision);
    let mut plan = Plan::new(primitives, unix_ms);
    let mut locks_to_promote = Vec::new();
    for spec in &waiter.locks {
        plan.load(&spec.name, freshness).await?;
    }

    for spec in &waiter.locks {
        let key = Keys::new(&spec.name).queued(&waiter.number, &waiter.owner);
        let mut found = Reads::default().key(key).run(primitives, freshness).await?;
        let Some(kv) = found.take_one() else { return Ok(false) };
        plan.leave(&spec.name, &QueueEntry::decode(&kv)?);

        // Only the departure of a queue's head can make a grant due.
        match plan.head(&spec.name) {
            Some(head) if head.owner != waiter.owner => {
                if attempt < STRICT_ATTEMPTS {
                    plan.require_waiter(&head);
                }
            }
            _ => locks_to_promote.push(spec.name.clone()),
        }
    }

    for name in &locks_to_promote {
        plan.promote(name).await?;
    }

    match plan.finish().run(primitives).await {
        Ok(TxnOutcome::Committed(_)) => Ok(true),
        Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) | Err(Failure::LeaseUnknown) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Returns the barrier of the revoked grant with this token, from this member's state.
pub(super) async fn find_barrier<P: Primitives>(
    primitives: &P,
    keys: &Keys<'_>,
    token: Token,
    owner: Option<&Owner>,
) -> Result<Option<KeyValue>, Failure> {
    let reads = match owner.filter(|owner| owner.is_complete()) {
        Some(owner) => Reads::default().key(keys.revoked(owner)),
        None => Reads::default().full_range(keys.all_revoked()),
    };

    let mut found = reads.run(primitives, Freshness::Serializable).await?;
    for kv in found.take() {
        let holder: LockHolder = decode(&kv)?;
        if holder.token() == token && owner.is_none_or(|owner| owner.matches(&Owner::from(&holder))) {
            return Ok(Some(kv));
        }
    }
    Ok(None)
}
