//! Acquires locks. One read and one transaction grant the lock or join the queue. If an earlier
//! call with the same identity already did so, its current state is returned.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message;
use tenure_proto::tenure::v1::{
    LockGrant, LockHolding, LockMode, LockPlace, LockPolicy, LockQueued, LockSpec,
};

use super::claim::{Claim, QueuePlace, grant_message, grant_messages, queue_entry, read_claim};
use super::keys::{Keys, ORIGINAL, Owner, UPGRADED, hexadecimal};
use super::plan::{Grant, Plan};
use super::queue_limit::Queue;
use super::reconcile::{is_overdue, reconcile};
use super::records::{StoredRecord, decode_policy, read_waiters, record_prefix};
use super::request::{LockRequest, admits, settle_capacity};
use super::{ATTEMPTS_MAX, contention_error};
use crate::attempt::Attempt;
use crate::numbers::Token;
use crate::planted::{self, Bug};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::{Step, TxnOutcome};
use crate::tracking::slot::{Slot, SlotKeys};
use crate::write_permits::WritePermits;

/// Number of attempts whose transaction may be deferred. The first may find a stale state; a caller
/// that also loses the second has waited long enough.
const DEFERRABLE_ATTEMPTS: usize = 2;

/// Builds the keys that one owner can have in a lock while it holds or waits for it.
const OWNER_KEYS: [OwnerKey; 4] = [
    |keys, owner| keys.place(owner),
    |keys, owner| keys.mark(owner),
    |keys, owner| keys.holder(owner, ORIGINAL),
    |keys, owner| keys.holder(owner, UPGRADED),
];

type OwnerKey = fn(&Keys<'_>, &Owner) -> Vec<u8>;

/// Result of an attempt to acquire.
#[derive(Clone, Debug, PartialEq)]
pub enum Acquired {
    Granted {
        grants: Vec<LockGrant>,
        revision: i64,
    },
    Queued(QueuePlace),
    /// Nothing was changed. `obstacle` is the first lock that is not available.
    Busy {
        obstacle: String,
        revision: i64,
    },
}

/// Acquires the requested locks. If they are not available, joins the queue if `queue` is set and
/// reports [`Acquired::Busy`] otherwise.
pub async fn acquire<P: Primitives>(
    primitives: &P,
    request: LockRequest,
    queue: bool,
) -> Result<Acquired, Error> {
    let is_cancelled = AtomicBool::new(false);
    acquire_checked(primitives, &request.checked()?, queue, &is_cancelled).await
}

/// Acquires like [`acquire`], with a request that [`LockRequest::checked`] has returned.
///
/// Once `is_cancelled` is set, the call starts no further attempt to acquire. It returns what its
/// earlier attempts have achieved, or else fails as an ended acquisition.
pub async fn acquire_checked<P: Primitives>(
    primitives: &P,
    request: &LockRequest,
    queue: bool,
    is_cancelled: &AtomicBool,
) -> Result<Acquired, Error> {
    debug_assert!((1..=super::request::LOCKS_MAX).contains(&request.locks.len()));
    debug_assert!(request.locks.is_sorted_by(|a, b| a.name < b.name));
    let mut call =
        Call { primitives, queue, is_cancelled: false, write_permits: WritePermits::overlapping() };

    for attempt in 0..ATTEMPTS_MAX {
        call.is_cancelled = attempt > 0 && is_cancelled.load(Ordering::Relaxed);
        if call.is_cancelled {
            call.write_permits.pass();
        }

        // The first attempt saves a linearizable read; its transaction detects a stale state.
        let freshness =
            if attempt == 0 { Freshness::Serializable } else { call.write_permits.next_freshness() };
        let urgency = if attempt < DEFERRABLE_ATTEMPTS { Urgency::Deferrable } else { Urgency::Immediate };
        match call.try_acquire(request, freshness, urgency).await {
            Ok(Attempt::Done(acquired)) => return Ok(acquired),
            Ok(Attempt::Retry) => {}
            // A full store or queue refuses only new requests, and a serializable read cannot tell
            // whether this one is a repetition.
            Err(
                Error::Failed(Failure::Exhausted(_))
                | Error::Refused(Refusal { reason: Reason::QueueFull, .. }),
            ) if freshness == Freshness::Serializable => call.write_permits.pass(),
            Err(error) => return Err(error),
        }
    }
    Err(contention_error(&request.locks[0].name).into())
}

struct Call<'a, P> {
    primitives: &'a P,
    queue: bool,
    is_cancelled: bool,
    write_permits: WritePermits,
}

/// Scheduling of the transaction that joins a queue.
#[derive(Clone, Copy)]
enum Urgency {
    Immediate,
    /// The store may delay the transaction briefly, so that it shares an fsync.
    Deferrable,
}

/// The requested locks at one revision.
struct Snapshot {
    /// In the order of the request.
    locks: Vec<LockState>,
    /// Always false after a read with [`Freshness::Serializable`], which omits the owner's keys.
    owner_has_keys: bool,
    slot: Slot,
    revision: i64,
}

/// The record and policy of one requested lock.
#[derive(Default)]
struct LockState {
    stored: StoredRecord,
    policy: LockPolicy,
    policy_key: Bytes,
    /// Revision of the policy's last write, or 0.
    policy_revision: i64,
}

impl<P: Primitives> Call<'_, P> {
    /// Reads the locks, then grants them, joins their queues, or resumes an earlier call. Rare
    /// branches are boxed, to keep the future for a free lock small.
    async fn try_acquire(
        &mut self,
        request: &LockRequest,
        freshness: Freshness,
        urgency: Urgency,
    ) -> Result<Attempt<Acquired>, Error> {
        let snapshot = self.read(request, freshness).await?;

        let used_id_error = snapshot.slot.check_unused().err();
        let step = self.base_step(request, &snapshot);
        // Without a state key there are no holders and no waiters.
        let in_use = snapshot.locks.iter().any(|lock| lock.stored.exists());

        // A possibly stale read must not decide a response. It can only be the basis of a
        // transaction, whose conditions detect staleness.
        if freshness == Freshness::Serializable {
            if used_id_error.is_some() {
                self.write_permits.pass();
                return Ok(Attempt::Retry);
            }
            if in_use {
                if let Ok(request) = resolve_capacities(request, &snapshot)
                    && self.first_unavailable(&request, &snapshot).await?.is_none()
                {
                    return self.grant(step, &request, &snapshot).await;
                }
                // Of the calls that must wait, only the one that opens a queue replaces the record.
                if !self.queue || snapshot.locks.iter().all(|lock| !lock.stored.record.line.is_empty()) {
                    self.write_permits.pass();
                }
                return self.enqueue_behind(step, request, &snapshot).await;
            }
        }

        // A repeated call continues the acquisition that the first one started.
        if let Some(error) = used_id_error {
            return Box::pin(self.resume_tracked(request, &snapshot, error)).await;
        }
        if snapshot.owner_has_keys && in_use {
            self.write_permits.pass();
            return Box::pin(self.resume(request, snapshot.revision)).await;
        }
        if self.is_cancelled {
            return Err(Refusal::acquisition_ended().into());
        }

        let request = &*resolve_capacities(request, &snapshot)?;
        match self.first_unavailable(request, &snapshot).await? {
            None => self.grant(step, request, &snapshot).await,
            Some(index) => Box::pin(self.handle_unavailable(step, request, &snapshot, index, urgency)).await,
        }
    }

    /// Reads the records and policies of the requested locks, and the acquisition id's slot. Unless
    /// the read is serializable, also checks whether the owner already has keys in these locks.
    async fn read(&self, request: &LockRequest, freshness: Freshness) -> Result<Snapshot, Error> {
        let owner_keys: &[OwnerKey] = if freshness == Freshness::Serializable { &[] } else { &OWNER_KEYS };

        let mut reads = Reads::default();
        let mut locks = Vec::with_capacity(request.locks.len());
        for spec in &request.locks {
            let keys = Keys::new(&spec.name);
            let stored = StoredRecord { key: keys.state().into(), ..StoredRecord::default() };
            let policy_key = Bytes::from(keys.policy());
            reads = reads.key(stored.key.clone()).key(policy_key.clone());
            for owner_key in owner_keys {
                reads = reads.key(owner_key(&keys, &request.owner));
            }
            locks.push(LockState { stored, policy_key, ..LockState::default() });
        }

        let slot_keys = SlotKeys::new(request.owner.session, request.acquisition_id)?;
        let mut found = slot_keys.add_to(reads).run(self.primitives, freshness).await?;

        // The results have the order of the reads.
        let mut owner_has_keys = false;
        for lock in &mut locks {
            lock.stored =
                StoredRecord::decode(std::mem::take(&mut lock.stored.key), found.take_one().as_ref())?;
            if freshness == Freshness::Serializable {
                lock.stored.anticipate(&self.write_permits);
            }
            let policy_kv = found.take_one();
            lock.policy = decode_policy(policy_kv.as_ref())?;
            lock.policy_revision = policy_kv.map_or(0, |kv| kv.mod_revision);
            for _ in owner_keys {
                owner_has_keys |= found.take_one().is_some();
            }
        }

        let slot = slot_keys.take(&mut found)?;
        Ok(Snapshot { locks, owner_has_keys, slot, revision: found.revision })
    }

    /// Builds the part of the transaction that granting and queueing share. It requires that the
    /// policies are unchanged and that no mark key remains from the owner's previous grant, and it
    /// records the acquisition id as used.
    fn base_step(&self, request: &LockRequest, snapshot: &Snapshot) -> Step {
        debug_assert_eq!(snapshot.locks.len(), request.locks.len());
        let mut step = Step::default();
        for (spec, lock) in request.locks.iter().zip(&snapshot.locks) {
            let keys = Keys::new(&spec.name);
            step.require_unchanged(lock.policy_key.clone(), lock.policy_revision);
            if spec.mode() != LockMode::Exclusive {
                step.require_absent(keys.mark(&request.owner));
            }
        }

        snapshot.slot.consume(&mut step);
        step
    }

    /// Handles a request whose owner already has keys in the requested locks. An untracked retry
    /// gets the existing grants or queue position. Any other request fails with an identity
    /// conflict, unless the keys are only leftovers of an ended grant.
    async fn resume(&self, request: &LockRequest, revision: i64) -> Result<Attempt<Acquired>, Error> {
        let Call { primitives, .. } = *self;
        // Only a request with an acquisition id is tracked.
        let untracked = request.acquisition_id == 0;

        let (claim, claim_revision) =
            read_claim(primitives, &request.owner, &request.locks, Freshness::AtLeast(revision)).await?;
        match claim {
            Claim::Held(held) if untracked => {
                return Ok(Attempt::Done(existing_grants(request, &held, claim_revision)?));
            }
            Claim::Waiting(waiter) if untracked => {
                return Ok(Attempt::Done(existing_waiter(request, waiter)?));
            }
            Claim::Held(_) | Claim::Waiting(_) | Claim::Mixed => {
                return Err(identity_conflict(request).into());
            }
            Claim::Nothing => {}
        }

        // The mark of a lost or revoked grant may remain. It must be removed before a new grant.
        for spec in &request.locks {
            // A revoked grant has not ended while its barrier exists.
            let barrier = Reads::default().key(Keys::new(&spec.name).revoked(&request.owner));
            let is_being_revoked =
                barrier.run(primitives, Freshness::AtLeast(revision)).await?.take_one().is_some();
            if is_being_revoked {
                let text = format!(
                    "the grant of lock {:?} to owner {:?} was revoked; stop its work and release it first",
                    spec.name, request.owner.id
                );
                return Err(Refusal::new(Reason::IdentityConflict, text).into());
            }
            reconcile(primitives, &spec.name, request.unix_ms).await?;
        }
        Ok(Attempt::Retry)
    }

    /// Handles a request whose acquisition id was used before. Fails with `used_id_error` unless
    /// that acquisition still holds or waits for all its locks.
    async fn resume_tracked(
        &self,
        request: &LockRequest,
        snapshot: &Snapshot,
        used_id_error: Refusal,
    ) -> Result<Attempt<Acquired>, Error> {
        let Call { primitives, .. } = *self;
        let id = request.acquisition_id;

        let (claim, revision) =
            read_claim(primitives, &request.owner, &request.locks, Freshness::Linearizable).await?;
        match claim {
            Claim::Held(held) if held.iter().all(|grant| grant.holding.acquisition_id == id) => {
                return Ok(Attempt::Done(existing_grants(request, &held, revision)?));
            }
            Claim::Waiting(waiter) => {
                // The entry is missing if the waiter was granted the lock or left after the
                // previous read.
                let Some(entry) = queue_entry(primitives, &waiter).await? else {
                    return Ok(Attempt::Retry);
                };
                if entry.queued.acquisition_id == id {
                    return Ok(Attempt::Done(existing_waiter(request, waiter)?));
                }
            }
            _ => {}
        }

        // If a reduced capacity ended the wait, report that instead.
        resolve_capacities(request, snapshot)?;
        Err(used_id_error.into())
    }

    /// Returns the index of the first lock that is not available. A lock with waiters counts as
    /// unavailable, so that a new request cannot overtake them.
    async fn first_unavailable(
        &self,
        request: &LockRequest,
        snapshot: &Snapshot,
    ) -> Result<Option<usize>, Failure> {
        for (index, (spec, lock)) in request.locks.iter().zip(&snapshot.locks).enumerate() {
            if !admits(&lock.stored.record, spec) || self.has_waiters(spec, lock, snapshot.revision).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns whether the lock has waiters. This needs a read of the queue, because the record's
    /// queue start (`line`) stays set after the last waiter has left.
    async fn has_waiters(&self, spec: &LockSpec, lock: &LockState, revision: i64) -> Result<bool, Failure> {
        let keys = Keys::new(&spec.name);
        let queue_start = &lock.stored.record.line;
        let head = read_waiters(self.primitives, &keys, queue_start, 1, Freshness::AtLeast(revision)).await?;
        Ok(!head.is_empty())
    }

    /// Adds the grants of all requested locks to `step` and commits it.
    async fn grant(
        &mut self,
        step: Step,
        request: &LockRequest,
        snapshot: &Snapshot,
    ) -> Result<Attempt<Acquired>, Error> {
        debug_assert!(snapshot.slot.check_unused().is_ok());
        let template = holding_template(request, snapshot);
        let label_bytes: usize = request.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.primitives.check_space((template.encoded_len() + label_bytes) * request.locks.len()).await?;

        let mut plan = Plan::new(self.primitives, request.unix_ms);
        *plan.step() = step;

        for (spec, lock) in request.locks.iter().zip(&snapshot.locks) {
            plan.add_lock(&spec.name, lock.stored.clone(), Freshness::AtLeast(snapshot.revision)).await?;
            // A waiter that has joined since the snapshot goes first.
            if !plan.is_queue_empty(&spec.name) {
                return Ok(Attempt::Retry);
            }
            // The owner must not be waiting already. Without a record there is no queue to check.
            if lock.stored.exists() {
                plan.step().require_absent(Keys::new(&spec.name).place(&request.owner));
            }
            plan.write_grant(&request.owner, spec, template.clone(), &request.labels, ORIGINAL);
        }

        let result = self.write_permits.run(plan.finish(), self.primitives).await;
        Ok(committed_revision(result, request)?.map(|revision| {
            let grant = |spec| grant_message(&request.owner, spec, ORIGINAL, Token(revision));
            Acquired::Granted { grants: request.locks.iter().map(grant).collect(), revision }
        }))
    }

    /// Joins the queues or reports [`Acquired::Busy`], because the lock at `index` is unavailable.
    /// If an overdue transition changes the lock first, returns [`Attempt::Retry`] instead.
    async fn handle_unavailable(
        &mut self,
        step: Step,
        request: &LockRequest,
        snapshot: &Snapshot,
        index: usize,
        urgency: Urgency,
    ) -> Result<Attempt<Acquired>, Error> {
        let spec = &request.locks[index];
        let lock = &snapshot.locks[index];
        let record = &lock.stored.record;
        let revision = snapshot.revision;

        // Run any overdue transition, because it may free the lock. If other waiters are ahead,
        // leave that to them and to the server's reconciler.
        let behind_waiters = record.holders > 0 && self.has_waiters(spec, lock, revision).await?;
        let freshness = Freshness::AtLeast(revision);
        if !behind_waiters && is_overdue(self.primitives, &spec.name, record, freshness).await? {
            self.write_permits.pass();
            let changed = reconcile(self.primitives, &spec.name, request.unix_ms).await?;
            if changed {
                return Ok(Attempt::Retry);
            }
        }

        if !self.queue {
            return Ok(Attempt::Done(Acquired::Busy { obstacle: spec.name.clone(), revision }));
        }

        // Behind an exclusive holder and other waiters, this request cannot be granted soon, so
        // deferring the transaction costs nothing.
        let may_defer = behind_waiters && snapshot.locks.len() == 1 && record.exclusive.is_some();
        let urgency = if may_defer { urgency } else { Urgency::Immediate };
        self.enqueue(step, request, snapshot, urgency).await
    }

    /// Joins the queue of an exclusive lock that already has waiters, without a linearizable read.
    /// The snapshot may be stale, so the transaction verifies the policy, and that the new entry is
    /// the last. Returns [`Attempt::Retry`] for any other request or state of the lock.
    async fn enqueue_behind(
        &mut self,
        mut step: Step,
        request: &LockRequest,
        snapshot: &Snapshot,
    ) -> Result<Attempt<Acquired>, Error> {
        let ([spec], [lock]) = (&request.locks[..], &snapshot.locks[..]) else { return Ok(Attempt::Retry) };
        let is_exclusive = spec.mode() == LockMode::Exclusive && lock.stored.record.exclusive.is_some();
        if !self.queue || !is_exclusive || !self.has_waiters(spec, lock, snapshot.revision).await? {
            return Ok(Attempt::Retry);
        }

        // A waiter with the same position may have joined long ago, if this member is behind.
        let keys = Keys::new(&spec.name);
        let position = hexadecimal(snapshot.revision);
        let (_, end) = keys.queue_from(&position);
        step.require_empty(keys.queued(&position, &request.owner), end);
        self.enqueue(step, request, snapshot, Urgency::Deferrable).await
    }

    /// Adds a queue entry for each requested lock to `step` and commits it. Fails if a queue is
    /// full.
    async fn enqueue(
        &mut self,
        mut step: Step,
        request: &LockRequest,
        snapshot: &Snapshot,
        urgency: Urgency,
    ) -> Result<Attempt<Acquired>, Error> {
        debug_assert!(snapshot.slot.check_unused().is_ok());
        let owner = &request.owner;
        // The read revision becomes the position, so the queue is ordered by arrival.
        let first = &snapshot.locks[0].stored;
        let is_stale = planted::is(Bug::StalePosition) && !first.record.line.is_empty();
        let number = hexadecimal(if is_stale { first.mod_revision } else { snapshot.revision });
        let position = LockPlace { number: number.clone() };
        let queued = LockQueued {
            locks: request.locks.clone(),
            delay_s: effective_delay_s(request, snapshot),
            labels: request.labels.clone(),
            since_unix_ms: request.unix_ms,
            acquisition_id: request.acquisition_id,
            notify: request.notify && request.acquisition_id != 0,
            leaving: false,
            has_deadline: request.has_deadline,
        };
        self.primitives.check_space(queued.encoded_len() * request.locks.len()).await?;

        for (spec, lock) in request.locks.iter().zip(&snapshot.locks) {
            let keys = Keys::new(&spec.name);
            let queue_start = &lock.stored.record.line;
            let queue = Queue { keys, start: queue_start, policy: &lock.policy, revision: snapshot.revision };
            queue.require_room(self.primitives, &mut step).await?;

            if queue_start.is_empty() {
                open_queue(&mut step, &keys, &lock.stored, spec, snapshot.revision);
            } else {
                // The queue must not have been served past the new position.
                step.require_value_before(keys.state(), record_prefix(&number));
            }

            // Fail if a concurrent call by the same owner has acquired the lock or joined the
            // queue.
            for upgraded in [ORIGINAL, UPGRADED] {
                step.require_absent(keys.holder(owner, upgraded));
            }
            step.require_absent(keys.place(owner));
            step.put(keys.place(owner), &position, owner.session.lease());
            step.put(keys.queued(&number, owner), &queued, owner.session.lease());
        }

        let result = match urgency {
            Urgency::Deferrable => {
                self.write_permits.pass();
                step.run_deferrable(self.primitives).await
            }
            Urgency::Immediate => self.write_permits.run(step, self.primitives).await,
        };
        Ok(committed_revision(result, request)?.map(|revision| {
            Acquired::Queued(QueuePlace { owner: owner.clone(), locks: queued.locks, number, revision })
        }))
    }
}

/// Adds the write that opens a lock's queue for its first waiter, who joins at `position`. The
/// transaction fails if the lock's record has changed.
fn open_queue(step: &mut Step, keys: &Keys<'_>, stored: &StoredRecord, spec: &LockSpec, position: i64) {
    debug_assert!(stored.record.line.is_empty());
    let mut record = stored.record.clone();
    // The queue counts as served up to `line`, which must therefore precede the waiter.
    record.line = hexadecimal(position - 1);
    // A capacity of 0 means that the record has none yet.
    if record.capacity == 0 {
        record.capacity = spec.capacity;
    }

    step.require_write_permit(stored.key.clone());
    step.require_unchanged(keys.state(), stored.mod_revision);
    step.put(keys.state(), &record, NO_LEASE);
}

/// Returns the request with the validated capacity of each semaphore filled in.
fn resolve_capacities<'a>(
    request: &'a LockRequest,
    snapshot: &Snapshot,
) -> Result<Cow<'a, LockRequest>, Refusal> {
    let mut resolved = Cow::Borrowed(request);
    for (index, lock) in snapshot.locks.iter().enumerate() {
        if request.locks[index].mode() == LockMode::Permits {
            settle_capacity(&mut resolved.to_mut().locks[index], &lock.policy, &lock.stored.record)?;
        }
    }
    Ok(resolved)
}

/// Returns the requested lock delay, or else the longest one of the locks' policies.
fn effective_delay_s(request: &LockRequest, snapshot: &Snapshot) -> i64 {
    let policy_delays = snapshot.locks.iter().map(|lock| lock.policy.delay_s);
    request.delay_s.or_else(|| policy_delays.max()).unwrap_or(0)
}

/// Returns the fields that all holder keys of the acquisition have in common, except the labels.
fn holding_template(request: &LockRequest, snapshot: &Snapshot) -> LockHolding {
    LockHolding {
        delay_s: effective_delay_s(request, snapshot),
        since_unix_ms: request.unix_ms,
        acquisition_id: request.acquisition_id,
        // Only the report of a tracked acquisition needs the count, to detect a partial loss.
        lock_count: if request.acquisition_id == 0 { 0 } else { request.locks.len() as u32 },
        ..LockHolding::default()
    }
}

/// Converts a transaction's result to the commit revision, a retry, or an error.
fn committed_revision(
    result: Result<TxnOutcome, Failure>,
    request: &LockRequest,
) -> Result<Attempt<i64>, Error> {
    match result {
        Ok(TxnOutcome::Committed(revision)) => Ok(Attempt::Done(revision)),
        // The next read shows whether an unknown transaction took effect.
        Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) => Ok(Attempt::Retry),
        Err(Failure::LeaseUnknown) => Err(Refusal::session_gone(request.owner.session).into()),
        Err(failure) => Err(failure.into()),
    }
}

/// Returns the owner's existing grants, provided that they match the request.
fn existing_grants(request: &LockRequest, held: &[Grant], revision: i64) -> Result<Acquired, Refusal> {
    let matches_spec = |(spec, held): (&LockSpec, &Grant)| {
        spec.mode == held.holding.mode && spec.permits == held.holding.permits
    };
    if !request.locks.iter().zip(held).all(matches_spec) {
        return Err(identity_conflict(request));
    }

    Ok(Acquired::Granted { grants: grant_messages(&request.locks, held), revision })
}

/// Returns the owner's existing queue position, provided that it matches the request.
fn existing_waiter(request: &LockRequest, waiter: QueuePlace) -> Result<Acquired, Refusal> {
    let identity = |spec: &LockSpec| (spec.name.clone(), spec.mode, spec.permits);
    if !request.locks.iter().map(identity).eq(waiter.locks.iter().map(identity)) {
        return Err(identity_conflict(request));
    }
    Ok(Acquired::Queued(waiter))
}

fn identity_conflict(request: &LockRequest) -> Refusal {
    let text = format!(
        "owner {:?} of this session already holds or waits for lock {:?} with a different request; use another owner id, or end that acquisition first",
        request.owner.id, request.locks[0].name
    );
    Refusal::new(Reason::IdentityConflict, text)
}
