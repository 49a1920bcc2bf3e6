//! Ends a grant by its token, or gives up a place in the queue. The next waiter is granted the lock
//! in the same revision.

use tenure_proto::tenure::v1::{LockHolding, LockMode, LockQueued, LockSpec};

use super::claim::{Claim, QueuePlace, claim, grants_of, queue_entry};
use super::keys::{Keys, Owner, Part, part};
use super::plan::{Grant, Plan};
use super::reading::{Entry, Seen};
use super::wait::Waited;
use super::{TRIES_MAX, crowded, reconcile};
use crate::check;
use crate::key::Root;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Fresh, Reads, decode};
use crate::refusal::Error;
use crate::step::{Ran, Step};
use crate::tracking;

/// Releases the grant with this token and no other. Returns the revision, or `None` if the grant
/// had already ended. `owner` is needed to tell shared holders with equal tokens apart, and saves a
/// search.
pub async fn release<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    token: i64,
    owner: Option<&Owner>,
    unix_ms: i64,
) -> Result<Option<i64>, Error> {
    release_tracked(primitives, root, name, token, owner, 0, unix_ms).await
}

/// Like [`release`]. The holder of a tracked grant is notified unless the call has its id.
pub async fn release_tracked<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    token: i64,
    owner: Option<&Owner>,
    acquisition_id: i64,
    unix_ms: i64,
) -> Result<Option<i64>, Error> {
    check::name("lock", name)?;
    Call { primitives, root, name, token, owner, acquisition_id, unix_ms }.end().await
}

/// Ends an acquisition in any state. Returns whether there was one.
pub async fn leave<P: Primitives>(
    primitives: &P,
    root: &Root,
    names: &[String],
    owner: &Owner,
    unix_ms: i64,
) -> Result<bool, Error> {
    owner.check()?;
    names.iter().try_for_each(|name| check::name("lock", name))?;
    let mut left = false;
    for name in names {
        let spec = [LockSpec { name: name.clone(), ..LockSpec::default() }];
        for attempt in 0..TRIES_MAX {
            match claim(primitives, root, owner, &spec, Fresh::Now).await?.0 {
                Claim::Nothing | Claim::Mixed => break,
                Claim::Held(held) => {
                    let token = held.first().map_or(0, |held| held.token);
                    release(primitives, root, name, token, Some(owner), unix_ms).await?;
                }
                Claim::Waiting(place) => {
                    if announce_leaving(primitives, root, &place).await? {
                        give_up(primitives, root, &place, attempt, unix_ms).await?;
                    }
                }
            }
            left = true;
        }
    }
    Ok(left)
}

/// Tells calls that wait for this place not to join the queue again, as they do after [`abandon`].
/// Returns false if the place must be read again.
async fn announce_leaving<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
) -> Result<bool, Failure> {
    let Some(entry) = queue_entry(primitives, root, place).await? else { return Ok(false) };
    if entry.queued.leaving {
        return Ok(true);
    }

    let mut step = Step::default();
    step.created(entry.key.clone(), entry.created);
    step.rewrite(entry.key, &LockQueued { leaving: true, ..entry.queued });
    Ok(matches!(step.run(primitives).await?, Ran::Done(_)))
}

/// Gives up the place of a caller that disconnected. A grant that was made meanwhile stays, because
/// the caller may return with another call.
pub async fn abandon<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
    unix_ms: i64,
) -> Result<Waited, Failure> {
    for attempt in 0..TRIES_MAX {
        let (claimed, revision) = claim(primitives, root, &place.owner, &place.locks, Fresh::Now).await?;
        match claimed {
            Claim::Waiting(now) if now.number == place.number => {
                give_up(primitives, root, &now, attempt, unix_ms).await?;
            }
            Claim::Held(held) => {
                return Ok(Waited::Granted { grants: grants_of(root, &place.locks, &held), revision });
            }
            Claim::Nothing | Claim::Waiting(_) | Claim::Mixed => return Ok(Waited::Gone { revision }),
        }
    }
    Err(crowded(&place.locks[0].name))
}

struct Call<'a, P> {
    primitives: &'a P,
    root: &'a Root,
    name: &'a str,
    token: i64,
    owner: Option<&'a Owner>,
    acquisition_id: i64,
    unix_ms: i64,
}

impl<P: Primitives> Call<'_, P> {
    async fn end(&self) -> Result<Option<i64>, Error> {
        let mut fresh = Fresh::Any;
        let mut perhaps = false;
        for _ in 0..TRIES_MAX {
            let (seen, revision) = Seen::read(self.primitives, &self.keys(), fresh).await?;
            let Some(held) = self.find(&seen, fresh == Fresh::Any, Fresh::Since(revision)).await? else {
                if fresh == Fresh::Any {
                    fresh = Fresh::Now;
                    continue;
                }
                // If a response was lost, that transaction most likely ended the grant.
                return Ok(perhaps.then_some(revision));
            };
            let (step, more) = self.plan(seen, &held, Fresh::Since(revision)).await?;
            match step.run(self.primitives).await {
                Ok(Ran::Done(revision)) => {
                    if more {
                        reconcile(self.primitives, self.root, self.name, self.unix_ms).await?;
                    }
                    return Ok(Some(revision));
                }
                Ok(Ran::Overtaken) => {}
                Ok(Ran::Unknown) => perhaps = true,
                // The session of the holder or of a waiter has just ended.
                Err(Failure::LeaseUnknown) => {}
                Err(failure) => return Err(failure.into()),
            }
            fresh = Fresh::Now;
        }
        Err(crowded(self.name).into())
    }

    /// Builds the transaction, and returns whether more waiters can be granted the lock after it.
    async fn plan(&self, seen: Seen, held: &Grant, fresh: Fresh) -> Result<(Step, bool), Failure> {
        let mut plan = Plan::new(self.primitives, self.root, self.unix_ms);
        plan.take_in(self.name, seen, fresh).await?;
        plan.release(self.name, held);
        if held.holding.acquisition_id != 0 && held.holding.acquisition_id != self.acquisition_id {
            tracking::notify(plan.step(), self.root, held.owner.session);
        }

        plan.promote(self.name).await?;
        let more = plan.record(self.name).more;
        Ok((plan.finish(), more))
    }

    /// Finds the holder with this token. With `trust`, an exclusive holder is assumed to have it,
    /// and the transaction verifies this.
    async fn find(&self, seen: &Seen, trust: bool, fresh: Fresh) -> Result<Option<Grant>, Failure> {
        let keys = self.keys();
        if let Some(id) = &seen.record.exclusive {
            let owner = Owner { session: id.session, id: id.owner.clone() };
            if self.owner.is_some_and(|meant| *meant != owner) {
                return Ok(None);
            }
            if trust {
                let holding = LockHolding {
                    mode: LockMode::Exclusive.into(),
                    acquisition_id: id.acquisition_id,
                    ..LockHolding::default()
                };
                return Ok(Some(Grant { owner, upgraded: id.upgraded, token: self.token, holding }));
            }
            let key = keys.holder(&owner, id.upgraded);
            let mut found = Reads::default().key(key).run(self.primitives, fresh).await?;
            let Some(kv) = found.take_one().filter(|kv| kv.create_revision == self.token) else {
                return Ok(None);
            };
            return Ok(Some(Grant {
                owner,
                upgraded: id.upgraded,
                token: self.token,
                holding: decode(&kv)?,
            }));
        }
        find_by_token(self.primitives, self.root, self.name, self.token, self.owner, fresh).await
    }

    fn keys(&self) -> Keys<'_> {
        Keys::new(self.root, self.name)
    }
}

/// Finds the holder with this token. Fails if several shared holders have the same token and
/// `owner` does not say which is meant.
pub(super) async fn find_by_token<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    token: i64,
    owner: Option<&Owner>,
    fresh: Fresh,
) -> Result<Option<Grant>, Failure> {
    let mut found = find(primitives, root, name, owner, fresh, |held| held.token == token).await?;
    if found.len() > 1 {
        let text = format!(
            "{} hold {name:?} by token {token}; send session and owner id to say who is meant",
            found.len()
        );
        return Err(Failure::Invalid(text));
    }
    Ok(found.pop())
}

/// Returns the holders that `wanted` accepts, among one owner's or all.
pub(super) async fn find<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    owner: Option<&Owner>,
    fresh: Fresh,
    wanted: impl Fn(&Grant) -> bool,
) -> Result<Vec<Grant>, Failure> {
    let keys = Keys::new(root, name);
    let mut reads = Reads::default();
    for upgraded in [false, true] {
        reads = match owner {
            Some(owner) => reads.key(keys.holder(owner, upgraded)),
            None => reads.range(keys.holders(upgraded), 0),
        };
    }
    let mut found = reads.run(primitives, fresh).await?;
    let mut holders = Vec::new();
    for kv in found.take().into_iter().chain(found.take()) {
        if let Some((_, Part::Holder { owner, upgraded })) = part(root, &kv.key) {
            let held = Grant { owner, upgraded, token: kv.create_revision, holding: decode(&kv)? };
            if wanted(&held) {
                holders.push(held);
            }
        }
    }
    Ok(holders)
}

/// Removes the owner from all its queues and completes what that makes due. Callers must read the
/// state again, whatever the result.
async fn give_up<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
    attempt: usize,
    unix_ms: i64,
) -> Result<(), Failure> {
    if remove_place(primitives, root, place, attempt, unix_ms).await? {
        for spec in &place.locks {
            reconcile(primitives, root, &spec.name, unix_ms).await?;
        }
    }
    Ok(())
}

/// Removes the owner from all its queues in one transaction. Returns whether that certainly succeeded.
pub(super) async fn remove_place<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
    attempt: usize,
    unix_ms: i64,
) -> Result<bool, Failure> {
    /// In a fast-moving queue the waiters before this one disappear between read and transaction.
    /// After this many attempts the place is given up without comparing them, and the queue is
    /// checked for a waiter whose turn has come.
    const IN_SIGHT_MAX: usize = 8;
    let fresh = Fresh::Since(place.revision);
    let mut plan = Plan::new(primitives, root, unix_ms);
    let mut heads = Vec::new();
    for spec in &place.locks {
        plan.look(&spec.name, fresh).await?;
    }
    for spec in &place.locks {
        let key = Keys::new(root, &spec.name).queued(&place.number, &place.owner);
        let mut found = Reads::default().key(key).run(primitives, fresh).await?;
        let Some(kv) = found.take_one() else { return Ok(false) };
        plan.leave(&spec.name, &Entry::of(root, &kv)?);
        match plan.head(&spec.name) {
            Some(head) if head.owner != place.owner => {
                if attempt < IN_SIGHT_MAX {
                    plan.stands(&head);
                }
            }
            _ => heads.push(spec.name.clone()),
        }
    }
    for name in &heads {
        plan.promote(name).await?;
    }
    match plan.finish().run(primitives).await {
        Ok(Ran::Done(_)) => Ok(true),
        Ok(Ran::Overtaken | Ran::Unknown) | Err(Failure::LeaseUnknown) => Ok(false),
        Err(failure) => Err(failure),
    }
}
