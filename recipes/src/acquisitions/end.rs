//! Ends acquisitions: by id for their owner, or all of them when their session is killed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::{DeposeRequest, ElectionResignRequest, Ended};

use super::inventory::{Inventory, Item, LeaseKeys, Role};
use crate::election::{self, Elections};
use crate::layout::InternalKey;
use crate::lock::keys::{Part, part};
use crate::lock::{self, BreakRequest};
use crate::numbers::{HasSession, HasToken, SessionId, Token};
use crate::primitives::{Failure, Primitives};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;
use crate::tracking::revocation::{self, CONCURRENCY, Pending};
use crate::tracking::slot;
use crate::{check, session};

/// Maximum number of ids per call of [`end`].
pub const IDS_MAX: usize = 1_000;
/// Maximum number of passes. Another one is needed if an acquisition changed its state meanwhile.
const PASSES_MAX: usize = 64;
/// Leaves room, within the 128 operations of a transaction, for the keys of a waiter for 8 locks.
const WAITERS_PER_TXN: usize = 96;
const MARKS_PER_TXN: usize = 128;

/// Ends the acquisitions with these ids in any state, including ones that have not started yet.
pub async fn end<P: LeaseKeys>(
    primitives: &P,
    session: SessionId,
    ids: &[i64],
    unix_ms: i64,
) -> Result<(), Error> {
    check::session(session)?;
    if ids.len() > IDS_MAX {
        let text = format!("one call can end at most {IDS_MAX} acquisitions, got {}", ids.len());
        return Err(Refusal::new(Reason::Invalid, text).into());
    }
    ids.iter().copied().try_for_each(slot::check_id)?;

    // Retire the ids, then remove waiters and grants, then acknowledge revocations. An acquisition
    // passes through its states in the same order, so it cannot escape all three steps.
    let retire = |id| slot::retire(primitives, session, id);
    stream::iter(ids.to_vec()).map(Ok).try_for_each_concurrent(CONCURRENCY, retire).await?;

    let call = Call { primitives, session, ids: Some(ids.iter().copied().collect()), unix_ms };
    let kill = None;
    call.clear(kill).await?;
    call.acknowledge().await?;
    Ok(remove_marks(primitives, session, ids).await?)
}

/// Deletes the marks that revocations of these acquisitions have left on the session.
async fn remove_marks<P: LeaseKeys>(primitives: &P, session: SessionId, ids: &[i64]) -> Result<(), Failure> {
    let prefixes: Vec<_> = ids.iter().map(|id| revocation::marks_of(session, *id).0).collect();
    let (marks, _) = primitives.lease_keys(session.lease(), &prefixes).await?.unwrap_or_default();

    for batch in marks.chunks(MARKS_PER_TXN) {
        let mut step = Step::default();
        batch.iter().for_each(|mark| step.delete(mark.key.clone()));
        step.commit(primitives).await?;
    }
    Ok(())
}

/// Acknowledges all revocations of a session, which may have ended.
pub async fn acknowledge_all<P: LeaseKeys>(
    primitives: &P,
    session: SessionId,
    unix_ms: i64,
) -> Result<(), Error> {
    Call { primitives, session, ids: None, unix_ms }.acknowledge().await
}

/// Returns the barrier keys of a session's revoked grants. A barrier keeps the next waiter from
/// being granted the lock or elected.
pub async fn barriers<P: Primitives>(primitives: &P, session: SessionId) -> Result<Vec<Bytes>, Failure> {
    let pending = revocation::pending(primitives, session).await?;
    Ok(pending.into_iter().map(|pending| pending.record.barrier).filter(|key| !key.is_empty()).collect())
}

/// Kills a session and revokes its grants. Returns whether the session existed.
///
/// Successors wait until the owner acknowledges the revocation or the session's remaining TTL has
/// passed. `unused_lease` is a free lease id for the record of the session's end.
pub async fn kill<P: LeaseKeys>(primitives: &P, unused_lease: i64, ended: &Ended) -> Result<bool, Error> {
    let session = ended.session();
    // Without a list of ids, the call selects all acquisitions of the session.
    let call = Call { primitives, session, ids: None, unix_ms: ended.unix_ms };

    // Once the end is on record, no acquisition can start.
    let existed = session::record_kill(primitives, unused_lease, ended).await?;
    call.clear(Some(ended)).await?;

    if ended.skip_delay {
        for pending in revocation::pending(primitives, session).await? {
            call.skip_wait(pending).await?;
        }
    } else {
        // Start the timers before revoking the lease, because they last for the lease's remaining TTL.
        revocation::start_timers(primitives, session).await?;
    }
    if existed {
        session::revoke(primitives, session).await?;
    }

    // Records that block nobody would keep the room of a leaked session for the rest of its TTL.
    if ended.skip_delay {
        call.acknowledge().await?;
    }
    Ok(existed)
}

/// An operation on the selected acquisitions of one session.
struct Call<'a, P> {
    primitives: &'a P,
    session: SessionId,
    /// `None` selects all acquisitions.
    ids: Option<BTreeSet<i64>>,
    unix_ms: i64,
}

impl<P: LeaseKeys> Call<'_, P> {
    /// Removes the selected waiters and ends the selected grants. Grants are revoked if `kill` is
    /// set, and released otherwise. Repeats until the session has no selected item left, because a
    /// waiter can be granted its lock in the meantime.
    async fn clear(&self, kill: Option<&Ended>) -> Result<(), Error> {
        for _ in 0..PASSES_MAX {
            let inventory = Inventory::read(self.primitives, self.session, self.ids.as_ref()).await?;
            let mut items = inventory.map(|inventory| inventory.items).unwrap_or_default();
            if items.is_empty() {
                return Ok(());
            }

            // Remove the waiters first, so that they are not granted the locks released below.
            self.delete_waiters(&items).await?;

            self.retain_one_waiter_per_queue(&mut items);
            for_each_by_name(items, |item| item.name.clone(), |item| self.clear_one(item, kill)).await?;
        }
        Err(self.contention_error())
    }

    /// Removes all but the first waiter of each queue from `items`, so that each queue is
    /// reconciled only once. Keeps all holders and leaders.
    fn retain_one_waiter_per_queue(&self, items: &mut Vec<Item>) {
        let mut seen_queues = BTreeSet::new();
        items.retain(|item| match &item.role {
            Role::Waiter { keys } => {
                // A lock and an election may have the same name. `part` parses only lock keys.
                let is_lock = part(&keys[0]).is_some();
                seen_queues.insert((item.name.clone(), is_lock))
            }
            Role::Holder(..) | Role::Leader => true,
        });
    }

    /// Deletes the keys of the waiters among `items` in batches. Without batching, a client could
    /// abandon waiters faster than they are removed.
    async fn delete_waiters(&self, items: &[Item]) -> Result<(), Failure> {
        // One nested transaction per acquisition, so that a conflict skips only that waiter.
        let mut waiters: BTreeMap<(i64, i64), Step> = BTreeMap::new();
        for item in items {
            let Role::Waiter { keys } = &item.role else { continue };
            let step = waiters.entry((item.acquisition_id, item.created)).or_default();
            step.require_created(keys[0].clone(), item.created);
            for key in keys {
                step.delete(key.clone());
            }
        }

        let mut waiters = waiters.into_values().peekable();
        while waiters.peek().is_some() {
            let mut batch = Step::default();
            for step in waiters.by_ref().take(WAITERS_PER_TXN) {
                batch.nest(step);
            }
            batch.run(self.primitives).await?;
        }
        Ok(())
    }

    /// Ends one grant or term. For a waiter, whose keys are deleted already, reconciles its queue.
    async fn clear_one(&self, item: Item, kill: Option<&Ended>) -> Result<(), Error> {
        let Call { primitives, unix_ms, .. } = *self;
        let Item { acquisition_id, name, created, role, .. } = item;
        let token = Token(created);

        match (role, kill) {
            (Role::Waiter { keys }, _) => self.reconcile(&keys[0]).await?,
            (Role::Holder(owner, _), None) => {
                lock::release(primitives, &name, token, Some(&owner), acquisition_id, unix_ms).await?;
            }
            (Role::Holder(owner, _), Some(ended)) => {
                let Ended { reason, by, skip_delay, .. } = ended.clone();
                let request = BreakRequest { reason, by, skip_delay, unix_ms };
                lock::revoke_untimed(primitives, &name, token, &owner, &request, Cause::Killed).await?;
            }
            (Role::Leader, None) => {
                self.elections()
                    .resign(&ElectionResignRequest { name, token: token.0, ..Default::default() })
                    .await?;
            }
            (Role::Leader, Some(ended)) => self.elections().revoke_killed(&name, token, ended).await?,
        }
        Ok(())
    }

    /// Removes the selected revocations, and reads again until none is left.
    async fn acknowledge(&self) -> Result<(), Error> {
        for _ in 0..PASSES_MAX {
            let pending = revocation::pending_of(self.primitives, self.session, self.ids.as_ref()).await?;
            if pending.is_empty() {
                return Ok(());
            }

            let name = |pending: &Pending| pending.record.revocation.clone().unwrap_or_default().name;
            for_each_by_name(pending, name, |pending| self.acknowledge_one(pending)).await?;
        }
        Err(self.contention_error())
    }

    /// Deletes the record and the barrier of one revocation, and unblocks the successors.
    async fn acknowledge_one(&self, pending: Pending) -> Result<(), Failure> {
        let mut step = Step::default();
        pending.remove(&mut step);
        step.run(self.primitives).await?;

        // Reconcile now to start the lock delay. If the session were closed first, the revocation
        // would count as a release and skip the delay.
        self.reconcile(&pending.record.barrier).await
    }

    /// Runs the due transitions of the lock or election that `key` belongs to.
    async fn reconcile(&self, key: &[u8]) -> Result<(), Failure> {
        match InternalKey::parse(key) {
            Some(InternalKey::Lock(name, _)) => {
                lock::reconcile_after(self.primitives, &name, &[key], self.unix_ms).await
            }
            Some(InternalKey::Election(name, _)) => election::reconcile(self.primitives, &name).await,
            _ => Ok(()),
        }
    }

    /// Lets the successors of an earlier revocation start at once.
    async fn skip_wait(&self, pending: Pending) -> Result<(), Error> {
        let barrier = pending.record.barrier;
        // A revocation without a barrier blocks no successor.
        let Some(revocation) = pending.record.revocation.filter(|_| !barrier.is_empty()) else {
            return Ok(());
        };
        let token = revocation.token();

        // The barrier belongs either to a lock or to an election.
        if let Some((name, Part::Revoked(owner))) = part(&barrier) {
            let request = BreakRequest { skip_delay: true, unix_ms: self.unix_ms, ..BreakRequest::default() };
            lock::break_grant(self.primitives, &name, token, Some(&owner), &request).await?;
        } else {
            let request = DeposeRequest {
                name: revocation.name,
                token: token.0,
                skip_delay: true,
                ..Default::default()
            };
            self.elections().depose(&request).await?;
        }
        Ok(())
    }

    fn elections(&self) -> Elections<P> {
        Elections::new(self.primitives.clone())
    }

    fn contention_error(&self) -> Error {
        Failure::contended(format!(
            "too many concurrent changes to the acquisitions of session {}; retry",
            self.session
        ))
        .into()
    }
}

/// Handles items of different names concurrently, and items of one name in order, because their
/// transactions would conflict.
async fn for_each_by_name<T, E, F: Future<Output = Result<(), E>>>(
    items: Vec<T>,
    name: impl Fn(&T) -> String,
    handle: impl Fn(T) -> F,
) -> Result<(), E> {
    let mut groups: BTreeMap<String, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(name(&item)).or_default().push(item);
    }

    let handle = &handle;
    let in_order = |group: Vec<T>| async move {
        for item in group {
            handle(item).await?;
        }
        Ok(())
    };
    stream::iter(groups.into_values()).map(Ok).try_for_each_concurrent(CONCURRENCY, in_order).await
}
