//! Acquires locks. One read and one transaction grant the lock or join the queue. If an earlier
//! call with the same identity already did so, its current state is returned.

use tenure_proto::tenure::v1::{
    LockGrant, LockHolding, LockMode, LockPlace, LockPolicy, LockQueued, LockRecord, LockSpec,
};

use super::claim::{Claim, QueuePlace, claim, grant_of, grants_of, queue_entry};
use super::keys::{Keys, hexadecimal};
use super::plan::{Grant, Plan};
use super::reading::{Seen, line_before, policy_of, waiting};
use super::reconcile::{overdue, reconcile_once};
use super::request::{LockRequest, QUEUE_MAX, admits, settle_capacity};
use super::{TRIES_MAX, crowded};
use crate::key::Root;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Fresh, Reads};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::{Ran, Step};
use crate::tracking::slot::Slot;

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
    root: &Root,
    request: LockRequest,
    queue: bool,
) -> Result<Acquired, Error> {
    let request = request.checked()?;
    let call = Call { primitives, root, queue };
    let mut fresh = Fresh::Any;
    for tries in 0..TRIES_MAX {
        // The first attempt may find an outdated state. Delay the transaction only until the
        // second, because a caller that was overtaken has waited enough.
        if let Some(acquired) = call.attempt(request.clone(), fresh, tries < 2).await? {
            return Ok(acquired);
        }
        fresh = Fresh::Now;
    }
    Err(crowded(&request.locks[0].name).into())
}

struct Call<'a, P> {
    primitives: &'a P,
    root: &'a Root,
    queue: bool,
}

/// One requested lock as it was read.
struct ReadLock {
    seen: Seen,
    policy: LockPolicy,
    /// Revision of the policy's last write, or 0. `None` if the policy was not needed.
    policy_written: Option<i64>,
}

impl<P: Primitives> Call<'_, P> {
    /// Makes one attempt; `None` if the state has changed and must be read again. With `patient`,
    /// joining the queue behind others may be delayed to share an fsync.
    async fn attempt(
        &self,
        mut request: LockRequest,
        fresh: Fresh,
        patient: bool,
    ) -> Result<Option<Acquired>, Error> {
        let (sights, own, revision) = self.look(&request, fresh).await?;
        let session = request.owner.session;
        let slot =
            Slot::read(self.primitives, self.root, session, request.acquisition_id, Fresh::Since(revision))
                .await?;
        let ended = slot.as_ref().and_then(|slot| slot.check_unused().err());
        let step = self.conditions(&request, &sights, slot.as_ref());

        // Without a state key there are no holders and no waiters.
        let unused = sights.iter().all(|sight| sight.seen.written == 0);
        if fresh == Fresh::Any && ended.is_some() {
            return Ok(None);
        }
        if fresh == Fresh::Any && !unused {
            return self.enqueue_behind(step, &request, &sights, revision).await;
        }
        if let Some(ended) = ended {
            return self.resume_tracked(request, &sights, ended).await;
        }
        if own && !unused {
            return self.resume(&request, revision).await;
        }

        for (spec, sight) in request.locks.iter_mut().zip(&sights) {
            settle_capacity(spec, &sight.policy, &sight.seen.record)?;
        }
        let terms = terms(&request, &sights);
        let Some(obstacle) = self.obstacle(&request, &sights, revision).await? else {
            return self.grant(step, &request, &terms, &sights, revision).await;
        };

        let spec = &request.locks[obstacle];
        let sight = &sights[obstacle];
        let fresh = Fresh::Since(revision);
        // If others wait already, they and the server's reconciler complete overdue transitions.
        let behind = sight.seen.record.holders > 0 && self.somebody_waits(spec, sight, revision).await?;
        if !behind
            && overdue(self.primitives, self.root, &spec.name, &sight.seen.record, fresh).await?
            && reconcile_once(self.primitives, self.root, &spec.name, request.unix_ms).await?
        {
            return Ok(None);
        }
        if !self.queue {
            return Ok(Some(Acquired::Busy { obstacle: spec.name.clone(), revision }));
        }
        // While the lock is held exclusively, another waiter's departure cannot grant it to this
        // one, so a short delay costs nothing.
        let unhurried = patient && behind && sights.len() == 1 && sight.seen.record.exclusive.is_some();
        self.enqueue(step, &request, &terms, &sights, revision, unhurried).await
    }

    /// Returns the start of any transaction that begins the acquisition.
    fn conditions(&self, request: &LockRequest, locks: &[ReadLock], slot: Option<&Slot>) -> Step {
        let mut step = Step::default();
        for (spec, lock) in request.locks.iter().zip(locks) {
            let keys = Keys::new(self.root, &spec.name);
            if let Some(written) = lock.policy_written {
                step.unchanged(keys.policy(), written);
            }
            if spec.mode() != LockMode::Exclusive {
                step.absent(keys.mark(&request.owner));
            }
        }

        if let Some(slot) = slot {
            slot.consume(&mut step, self.root);
        }
        step
    }

    /// Handles a request whose owner already has keys, and whose acquisition id is absent or new.
    async fn resume(&self, request: &LockRequest, revision: i64) -> Result<Option<Acquired>, Error> {
        let Call { primitives, root, .. } = *self;
        let untracked = request.acquisition_id == 0;
        match claim(primitives, root, &request.owner, &request.locks, Fresh::Since(revision)).await? {
            (Claim::Held(held), revision) if untracked => {
                return Ok(Some(same_grants(root, request, &held, revision)?));
            }
            (Claim::Waiting(place), _) if untracked => return Ok(Some(same_request(request, place)?)),
            (Claim::Nothing, _) => {}
            _ => return Err(another(request).into()),
        }

        // The mark of a lost or revoked grant may be left. It must go before the owner gets another.
        for spec in &request.locks {
            let barrier = Reads::default().key(Keys::new(root, &spec.name).revoked(&request.owner));
            if barrier.run(primitives, Fresh::Since(revision)).await?.take_one().is_some() {
                return Err(another(request).into());
            }
            reconcile_once(primitives, root, &spec.name, request.unix_ms).await?;
        }
        Ok(None)
    }

    /// Handles a request whose acquisition id was used before. Fails with `ended` unless that
    /// acquisition is still whole.
    async fn resume_tracked(
        &self,
        mut request: LockRequest,
        locks: &[ReadLock],
        ended: Refusal,
    ) -> Result<Option<Acquired>, Error> {
        let Call { primitives, root, .. } = *self;
        let id = request.acquisition_id;
        match claim(primitives, root, &request.owner, &request.locks, Fresh::Now).await? {
            (Claim::Held(held), revision) if held.iter().all(|held| held.holding.acquisition_id == id) => {
                return Ok(Some(same_grants(root, &request, &held, revision)?));
            }
            (Claim::Waiting(place), _) => {
                let Some(entry) = queue_entry(primitives, root, &place).await? else { return Ok(None) };
                if entry.queued.acquisition_id == id {
                    return Ok(Some(same_request(&request, place)?));
                }
            }
            _ => {}
        }

        // If a reduced capacity has ended the wait, say so.
        for (spec, lock) in request.locks.iter_mut().zip(locks) {
            settle_capacity(spec, &lock.policy, &lock.seen.record)?;
        }
        Err(ended.into())
    }

    /// Joins the queue of an exclusive lock for which others wait already. The state that was read may
    /// be outdated, so the transaction checks all of it that matters: that nobody has a later place,
    /// and the policy. This saves the proof that this member's state is current.
    async fn enqueue_behind(
        &self,
        mut step: Step,
        request: &LockRequest,
        sights: &[ReadLock],
        revision: i64,
    ) -> Result<Option<Acquired>, Error> {
        let ([spec], [sight]) = (&request.locks[..], sights) else { return Ok(None) };
        let is_exclusive = spec.mode() == LockMode::Exclusive && sight.seen.record.exclusive.is_some();
        if !self.queue || !is_exclusive || !self.somebody_waits(spec, sight, revision).await? {
            return Ok(None);
        }
        let keys = Keys::new(self.root, &spec.name);
        let (after, end) = keys.queue_from(&hexadecimal(revision + 1));
        step.empty(after, end);
        self.enqueue(step, request, &terms(request, sights), sights, revision, true).await
    }

    /// Reads the locks. Returns them, whether the owner has any keys there, and the revision. The
    /// first attempt reads only whether the locks are free.
    async fn look(&self, request: &LockRequest, fresh: Fresh) -> Result<(Vec<ReadLock>, bool, i64), Failure> {
        let closely = fresh != Fresh::Any;
        let by_policy = |spec: &LockSpec| request.delay_s.is_none() || spec.mode() == LockMode::Permits;
        let mut reads = Reads::default();
        for spec in &request.locks {
            let keys = Keys::new(self.root, &spec.name);
            reads = reads.key(keys.state());
            if by_policy(spec) {
                reads = reads.key(keys.policy());
            }
            if closely {
                reads = reads.key(keys.place(&request.owner)).key(keys.mark(&request.owner));
                reads = reads.key(keys.holder(&request.owner, false)).key(keys.holder(&request.owner, true));
            }
        }
        let mut found = reads.run(self.primitives, fresh).await?;
        let mut sights = Vec::with_capacity(request.locks.len());
        let mut own = false;
        for spec in &request.locks {
            let seen = Seen::of(found.take_one().as_ref())?;
            let mut sight = ReadLock { seen, policy: LockPolicy::default(), policy_written: None };
            if by_policy(spec) {
                let found = found.take_one();
                sight.policy = policy_of(found.as_ref())?;
                sight.policy_written = Some(found.map_or(0, |kv| kv.mod_revision));
            }
            sights.push(sight);
            for _ in 0..if closely { 4 } else { 0 } {
                own |= found.take_one().is_some();
            }
        }
        Ok((sights, own, found.revision))
    }

    /// Returns the index of the first lock that is not available.
    async fn obstacle(
        &self,
        request: &LockRequest,
        sights: &[ReadLock],
        revision: i64,
    ) -> Result<Option<usize>, Failure> {
        for (index, (spec, sight)) in request.locks.iter().zip(sights).enumerate() {
            let record = &sight.seen.record;
            if !admits(record, spec) {
                return Ok(Some(index));
            }
            if self.somebody_waits(spec, sight, revision).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns whether the queue has waiters. The queue position in the record is not enough: it
    /// remains after the last waiter has left.
    async fn somebody_waits(
        &self,
        spec: &LockSpec,
        sight: &ReadLock,
        revision: i64,
    ) -> Result<bool, Failure> {
        let keys = Keys::new(self.root, &spec.name);
        let line = &sight.seen.record.line;
        let head = waiting(self.primitives, &keys, line, 1, Fresh::Since(revision)).await?;
        Ok(!head.is_empty())
    }

    async fn grant(
        &self,
        step: Step,
        request: &LockRequest,
        terms: &LockHolding,
        sights: &[ReadLock],
        looked: i64,
    ) -> Result<Option<Acquired>, Error> {
        let mut plan = Plan::new(self.primitives, self.root, request.unix_ms);
        *plan.step() = step;
        for (spec, sight) in request.locks.iter().zip(sights) {
            plan.take_in(&spec.name, sight.seen.clone(), Fresh::Since(looked)).await?;
            if !plan.nobody_waits(&spec.name) {
                return Ok(None);
            }
            if sight.seen.written != 0 {
                plan.step().absent(Keys::new(self.root, &spec.name).place(&request.owner));
            }
            plan.hold(&spec.name, &request.owner, spec, terms, false);
        }
        let ran = plan.finish().run(self.primitives).await;
        let Some(revision) = done(ran, request)? else { return Ok(None) };
        let grants =
            request.locks.iter().map(|spec| grant_of(self.root, &request.owner, spec, false, revision));
        Ok(Some(Acquired::Granted { grants: grants.collect(), revision }))
    }

    /// Joins the queue if the conditions of `step` hold too.
    async fn enqueue(
        &self,
        mut step: Step,
        request: &LockRequest,
        terms: &LockHolding,
        sights: &[ReadLock],
        looked: i64,
        unhurried: bool,
    ) -> Result<Option<Acquired>, Error> {
        let number = hexadecimal(looked);
        let queued = LockQueued {
            locks: request.locks.clone(),
            delay_s: terms.delay_s,
            labels: terms.labels.clone(),
            since_unix_ms: request.unix_ms,
            acquisition_id: request.acquisition_id,
            notify: request.notify && request.acquisition_id != 0,
            leaving: false,
        };
        let place = LockPlace { number: number.clone() };
        for (spec, sight) in request.locks.iter().zip(sights) {
            let keys = Keys::new(self.root, &spec.name);
            if sight.seen.record.line.is_empty() {
                let mut record = LockRecord { line: hexadecimal(looked - 1), ..sight.seen.record.clone() };
                record.capacity = if record.capacity > 0 { record.capacity } else { spec.capacity };
                step.unchanged(keys.state(), sight.seen.written);
                step.put(keys.state(), &record, 0);
            } else {
                self.check_room(spec, sight, looked).await?;
                step.value_before(keys.state(), line_before(&number));
            }
            for upgraded in [false, true] {
                step.absent(keys.holder(&request.owner, upgraded));
            }
            step.absent(keys.place(&request.owner));
            step.put(keys.place(&request.owner), &place, request.owner.session);
            step.put(keys.queued(&number, &request.owner), &queued, request.owner.session);
        }
        let ran = match unhurried {
            true => step.run_deferrable(self.primitives).await,
            false => step.run(self.primitives).await,
        };
        let Some(revision) = done(ran, request)? else { return Ok(None) };
        let owner = request.owner.clone();
        let locks = request.locks.clone();
        Ok(Some(Acquired::Queued(QueuePlace { owner, locks, number, revision })))
    }

    /// Fails if the queue is full. Counting is expensive, so only every 64th request to a long
    /// queue counts it.
    async fn check_room(&self, spec: &LockSpec, sight: &ReadLock, looked: i64) -> Result<(), Error> {
        const COUNTED_ALWAYS: u32 = 1_000;
        let most = if sight.policy.queue_max > 0 { sight.policy.queue_max } else { QUEUE_MAX };
        if most > COUNTED_ALWAYS && looked % 64 != 0 {
            return Ok(());
        }
        let queue = Keys::new(self.root, &spec.name).queue_from(&sight.seen.record.line);
        let mut found =
            Reads::default().range(queue, i64::from(most)).run(self.primitives, Fresh::Since(looked)).await?;
        if found.take().len() < most as usize {
            return Ok(());
        }
        let text = format!("{most} wait for {:?} already, which are as many as may; ask later", spec.name);
        Err(Refusal::new(Reason::QueueFull, text).with("queue_max", most).into())
    }
}

fn terms(request: &LockRequest, sights: &[ReadLock]) -> LockHolding {
    let by_policy = || sights.iter().map(|sight| sight.policy.delay_s).max().unwrap_or(0);
    LockHolding {
        delay_s: request.delay_s.unwrap_or_else(by_policy),
        labels: request.labels.clone(),
        since_unix_ms: request.unix_ms,
        acquisition_id: request.acquisition_id,
        lock_count: if request.acquisition_id == 0 { 0 } else { request.locks.len() as u32 },
        ..LockHolding::default()
    }
}

/// Returns the revision of a successful transaction, or `None` if the state must be read again.
fn done(ran: Result<Ran, Failure>, request: &LockRequest) -> Result<Option<i64>, Error> {
    match ran {
        Ok(Ran::Done(revision)) => Ok(Some(revision)),
        // The next read shows whether an unknown transaction took effect.
        Ok(Ran::Overtaken | Ran::Unknown) => Ok(None),
        Err(Failure::LeaseUnknown) => Err(Refusal::session_gone(request.owner.session).into()),
        Err(failure) => Err(failure.into()),
    }
}

fn same_grants(
    root: &Root,
    request: &LockRequest,
    held: &[Grant],
    revision: i64,
) -> Result<Acquired, Refusal> {
    let same = |(spec, held): (&LockSpec, &Grant)| {
        spec.mode == held.holding.mode && spec.permits == held.holding.permits
    };
    if !request.locks.iter().zip(held).all(same) {
        return Err(another(request));
    }
    Ok(Acquired::Granted { grants: grants_of(root, &request.locks, held), revision })
}

fn same_request(request: &LockRequest, queued: QueuePlace) -> Result<Acquired, Refusal> {
    let told_apart_by = |spec: &LockSpec| (spec.name.clone(), spec.mode, spec.permits);
    if !request.locks.iter().map(told_apart_by).eq(queued.locks.iter().map(told_apart_by)) {
        return Err(another(request));
    }
    Ok(Acquired::Queued(queued))
}

fn another(request: &LockRequest) -> Refusal {
    let text = format!(
        "owner {:?} of this session holds or waits for {:?} in another way; choose another owner id, or leave that first",
        request.owner.id, request.locks[0].name
    );
    Refusal::new(Reason::IdentityConflict, text)
}
