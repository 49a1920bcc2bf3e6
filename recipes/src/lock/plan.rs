//! Plans one transition of a lock, or of several locks that waiters request together: the owners
//! that leave, and the waiters that are granted the lock in the same revision.
//!
//! A transition grants each lock at most once, because its revision becomes the fencing token, which
//! must identify one grant. If another waiter could proceed, it sets `more` in the lock's record.
//!
//! ```text
//!   state ── line ──► [ 5 ][ 7 ]······[ 12 ][ 12 ]·····►     the queue, ordered by the revision that each waiter
//!            (4)       head                                  had read before it joined
//! ```
//!
//! `line` is the position up to which the queue has been served. The following conditions make a
//! transition safe although the state may change between read and transaction:
//!
//! - A change of the lock's record requires that the record is still the one that was read, or
//!   has the value that was [expected](StoredRecord::anticipate).
//! - Removing waiters requires that no waiter precedes them, counted from `line`.
//! - Joining the queue requires that `line` has not passed the new position, and that the lock is
//!   still taken.
//! - A transition that leaves a waiter at the head requires that this waiter is still there.
//!   Otherwise its end, handled while the lock was taken, and a release that still saw it would
//!   together leave the next waiter without a wake-up. The transition also moves `line` to the
//!   head, so that a client that had read an old state cannot join in front of it.
//! - If that waiter cannot proceed because of another lock, that lock's record is compared too. So
//!   whichever of the locks becomes free last grants them all.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tenure_proto::range::key_after;
use tenure_proto::tenure::v1::{
    LockHolderId, LockHolding, LockMark, LockMode, LockQueued, LockRecord, LockSpec,
};

use super::keys::{Keys, ORIGINAL, Owner};
use super::records::{QueueEntry, StoredRecord, encode_holding, is_only_counted, read_waiters};
use super::request::{admits, exceeds_capacity};
use crate::numbers::Token;
use crate::planted::{self, Bug};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::Freshness;
use crate::step::Step;
use crate::tracking;

/// Number of waiters of one queue that can matter to a transition: one that leaves, one that is
/// granted the lock, and the next.
const FRONT_MAX: usize = 3;
/// Maximum number of conditions or changes per transaction. etcd allows 128.
const SIZE_MAX: usize = 96;
/// Conditions or changes to reserve for each lock that is granted to a waiter.
const SIZE_PER_GRANT: usize = 6;

pub struct Plan<'a, P> {
    primitives: &'a P,
    /// Ordered by name. There is seldom more than one.
    locks: Vec<(String, PlannedLock)>,
    step: Step,
    /// Start time of new grants, for display; 0 if unknown.
    unix_ms: i64,
}

/// One lock that the transition changes.
struct PlannedLock {
    stored: StoredRecord,
    record: LockRecord,
    /// Head of the queue, as far as it was read.
    front: Vec<QueueEntry>,
    /// There are waiters after `front`.
    has_more: bool,
    /// Number of waiters at the head that this transition removes.
    removed: usize,
    /// This transition grants the lock.
    is_granted: bool,
    /// Owner that leaves the queue.
    leaving: Option<Owner>,
    /// Waiter at the head that cannot be granted all its locks.
    blocked: Option<QueueEntry>,
    freshness: Freshness,
}

/// A grant as its keys describe it.
#[derive(Clone, Debug, PartialEq)]
pub struct Grant {
    pub owner: Owner,
    /// Selects one of the owner's two holder keys. Toggles with each upgrade.
    pub upgraded: bool,
    pub token: Token,
    pub holding: LockHolding,
}

impl Grant {
    /// Records that an upgrade at `revision` has moved the grant to the owner's other holder key.
    /// The new key's creation revision becomes the token.
    pub fn switch_holder_key(&mut self, revision: i64) {
        self.upgraded = !self.upgraded;
        self.token = Token(revision);
    }
}

impl<'a, P: Primitives> Plan<'a, P> {
    pub fn new(primitives: &'a P, unix_ms: i64) -> Plan<'a, P> {
        Plan { primitives, locks: Vec::with_capacity(1), step: Step::default(), unix_ms }
    }

    pub fn step(&mut self) -> &mut Step {
        &mut self.step
    }

    /// Reads a lock and the head of its queue.
    pub async fn load(&mut self, name: &str, freshness: Freshness) -> Result<&mut LockRecord, Failure> {
        let (stored, revision) = StoredRecord::read(self.primitives, &Keys::new(name), freshness).await?;
        self.add_lock(name, stored, Freshness::AtLeast(revision)).await
    }

    /// Adds a lock with an already loaded record to the plan, and reads the head of the lock's
    /// queue.
    pub async fn add_lock(
        &mut self,
        name: &str,
        stored: StoredRecord,
        freshness: Freshness,
    ) -> Result<&mut LockRecord, Failure> {
        // Most transitions need only the first waiter. Further waiters are read on demand.
        let (front, has_more) = self.read_front(name, &stored.record.line, 1, freshness).await?;

        let record = stored.record.clone();
        let lock = PlannedLock {
            stored,
            record,
            front,
            has_more,
            removed: 0,
            is_granted: false,
            leaving: None,
            blocked: None,
            freshness,
        };
        match self.position(name) {
            Ok(index) => self.locks[index].1 = lock,
            Err(index) => self.locks.insert(index, (name.to_owned(), lock)),
        }
        Ok(self.record(name))
    }

    pub fn record(&mut self, name: &str) -> &mut LockRecord {
        &mut self.lock_mut(name).record
    }

    /// Returns whether the queue was empty when it was read.
    pub fn is_queue_empty(&mut self, name: &str) -> bool {
        let lock = self.lock_mut(name);
        lock.front.is_empty() && !lock.has_more
    }

    /// Returns the head of the queue as it was read.
    pub fn head(&mut self, name: &str) -> Option<QueueEntry> {
        self.lock_mut(name).front.first().cloned()
    }

    /// Plans the end of a grant: deletes the holder key and removes the holder from the lock's
    /// record.
    pub fn release(&mut self, name: &str, held: &Grant) {
        self.delete_holder_key(name, held);
        self.remove_holder(name, &held.owner, held.holding.mode(), held.holding.permits);
    }

    /// Deletes a grant's holder key, and so invalidates the guard. Does not update the lock's
    /// record.
    pub fn delete_holder_key(&mut self, name: &str, held: &Grant) {
        let holder = Bytes::from(Keys::new(name).holder(&held.owner, held.upgraded));
        self.step.require_created(holder.clone(), held.token.revision());
        self.step.delete(holder);
    }

    /// Removes a holder from the lock's record and deletes the holder's mark, if any. Does not
    /// delete the holder key.
    pub fn remove_holder(&mut self, name: &str, owner: &Owner, mode: LockMode, permits: u32) {
        if mode != LockMode::Exclusive {
            self.step.delete(Keys::new(name).mark(owner));
        }

        let record = self.record(name);
        record.holders = record.holders.saturating_sub(1);
        if mode == LockMode::Permits {
            record.permits_used = record.permits_used.saturating_sub(permits);
        }
        if mode == LockMode::Exclusive {
            record.exclusive = None;
            record.delay_s = 0;
        }
        if record.holders == 0 {
            record.mode = LockMode::Exclusive.into();
            record.permits_used = 0;
        }
    }

    /// Writes the keys of a new grant of `spec`. It gets `labels` instead of those in `template`.
    pub fn write_grant(
        &mut self,
        owner: &Owner,
        spec: &LockSpec,
        template: LockHolding,
        labels: &BTreeMap<String, String>,
        upgraded: bool,
    ) {
        let lock = self.lock_mut(&spec.name);
        debug_assert!(admits(&lock.record, spec));
        debug_assert!(
            !lock.is_granted || planted::is(Bug::EqualTokens),
            "two grants would have the same token"
        );
        lock.is_granted = true;

        let key = Keys::new(&spec.name).holder(owner, upgraded);
        let holding =
            LockHolding { mode: spec.mode, permits: spec.permits, labels: BTreeMap::new(), ..template };
        self.step.put_bytes(key, encode_holding(&holding, labels), owner.session.lease());
        self.add_holder(&spec.name, owner, &holding, spec.capacity, upgraded);
    }

    /// Adds a holder to the lock's record. For a non-exclusive holder, also writes a mark key
    /// without a lease, so that the expiry of the holder's session can be detected.
    pub fn add_holder(
        &mut self,
        name: &str,
        owner: &Owner,
        holding: &LockHolding,
        capacity: u32,
        upgraded: bool,
    ) {
        if holding.mode() != LockMode::Exclusive {
            let mark = LockMark { permits: holding.permits, delay_s: holding.delay_s, upgraded };
            self.step.put(Keys::new(name).mark(owner), &mark, NO_LEASE);
        }

        let record = self.record(name);
        record.holders += 1;
        record.mode = holding.mode;
        match holding.mode() {
            LockMode::Exclusive => {
                let session = owner.session.0;
                let owner = owner.id.clone();
                record.exclusive =
                    Some(LockHolderId { session, owner, upgraded, acquisition_id: holding.acquisition_id });
                record.delay_s = holding.delay_s;
            }
            LockMode::Shared => {}
            LockMode::Permits => {
                // A capacity of 0 means that the record has none yet.
                if record.capacity == 0 {
                    record.capacity = capacity;
                }
                record.permits_used += holding.permits;
            }
        }
    }

    /// Plans the removal of a waiter from the queue. If the waiter is not at the head, the caller
    /// should pass the head to [`Plan::require_waiter`].
    pub fn leave(&mut self, name: &str, entry: &QueueEntry) {
        self.delete_waiter_keys(name, entry);
        self.lock_mut(name).leaving = Some(entry.owner.clone());
    }

    /// Makes the transaction fail if `entry` is no longer in the queue.
    pub fn require_waiter(&mut self, entry: &QueueEntry) {
        self.step.require_created(entry.key.clone(), entry.create_revision);
    }

    /// Grants the lock to its first waiter, unless that one is blocked. A waiter that requested
    /// several locks is granted all of them together.
    pub async fn promote(&mut self, name: &str) -> Result<(), Failure> {
        // The other locks whose queues remain to be served.
        let mut due = BTreeSet::new();
        self.serve_queue(name, &mut due).await?;
        while let Some(name) = due.pop_first() {
            self.serve_queue(&name, &mut due).await?;
        }
        Ok(())
    }

    /// Serves the queue of one lock. Adds the other locks whose queues a waiter leaves to `due`.
    async fn serve_queue(&mut self, name: &str, due: &mut BTreeSet<String>) -> Result<(), Failure> {
        self.record(name).more = false;
        self.lock_mut(name).blocked = None;

        while let Some(entry) = self.next_waiter(name).await? {
            // Skip a waiter that leaves in this transaction.
            if self.lock_mut(name).leaving.as_ref() == Some(&entry.owner) {
                self.advance(name);
                continue;
            }

            let names: Vec<String> = entry.queued.locks.iter().map(|spec| spec.name.clone()).collect();
            // If the transaction is full, `more` leaves the remaining grants to the next one.
            if self.step.size() + SIZE_PER_GRANT * names.len() > SIZE_MAX {
                self.record(name).more = true;
                break;
            }

            if !self.may_be_granted(name, &entry).await? {
                // A waiter that can never be served is left to `reconcile`, which removes it.
                let record = self.record(name);
                record.more |= exceeds_capacity(name, record, &entry.queued.locks);
                self.require_waiter(&entry);
                self.lock_mut(name).blocked = Some(entry);
                break;
            }

            // A second grant in this revision would get the token of the first.
            if names.iter().any(|name| self.lock_mut(name).is_granted) && !planted::is(Bug::EqualTokens) {
                self.record(name).more = true;
                break;
            }

            for spec in &entry.queued.locks {
                self.grant(&spec.name, &entry, spec);
            }
            // The waiter has left its other queues too, so check their new heads.
            due.extend(names.into_iter().filter(|other| *other != name));
        }
        Ok(())
    }

    /// Returns the transaction for all changed locks.
    pub fn finish(mut self) -> Step {
        for (name, lock) in std::mem::take(&mut self.locks) {
            self.finish_lock(&name, lock);
        }
        self.step
    }

    /// Advances the start of the lock's queue (`record.line`) past the removed waiters. If the
    /// record has changed, writes it, or deletes it if the lock is idle.
    fn finish_lock(&mut self, name: &str, lock: PlannedLock) {
        let PlannedLock { stored, mut record, front, has_more, removed, blocked, .. } = lock;
        let keys = Keys::new(name);
        let queue_drained = removed == front.len() && !has_more && !stored.record.line.is_empty();

        // Close a drained queue, or a client with a stale read could join it and wait for an
        // available lock. Under an exclusive holder the queue stays open, so joining clients need
        // not retry.
        let closes_queue = queue_drained && record.exclusive.is_none();
        // A grant that does not come from the queue requires an empty queue.
        let bypasses_queue = queue_drained && removed == 0 && stored.record.exclusive.is_none();

        let removed_waiters = &front[..removed];
        if closes_queue {
            record.line.clear();
        } else if let Some(last) = removed_waiters.last() {
            record.line.clone_from(&last.number);
        }
        if let Some(head) = &blocked {
            record.line.clone_from(&head.number);
        }

        // A waiter that replaces a holder may leave the record as it is, but only one call can admit it.
        let is_changed = record != stored.record;
        if is_changed || removed > 0 {
            self.step.require_write_permit(stored.key.clone());
        }
        if !is_changed {
            return;
        }

        let head = blocked.as_ref();
        let no_others = closes_queue || bypasses_queue;
        self.require_queue_order(&keys, &stored.record.line, removed_waiters, head, no_others);
        if stored.is_expected {
            self.step.require_value(stored.key.to_vec(), &stored.record);
        } else {
            self.step.require_unchanged(stored.key.clone(), stored.mod_revision);
        }
        if is_only_counted(&record) {
            self.step.announce(&record);
        }

        let idle = record.holders == 0 && record.line.is_empty() && record.delay_lease == 0;
        if !idle {
            self.step.put(stored.key, &record, NO_LEASE);
        } else if stored.exists() {
            self.step.delete(stored.key);
        }
    }

    /// Adds conditions that the queue begins with exactly the `removed` waiters, followed by
    /// `head`. If `no_others` is set, the rest of the queue must be empty.
    fn require_queue_order(
        &mut self,
        keys: &Keys<'_>,
        queue_start: &str,
        removed: &[QueueEntry],
        head: Option<&QueueEntry>,
        no_others: bool,
    ) {
        if queue_start.is_empty() {
            return;
        }

        // Each gap between the known waiters must be empty.
        let (mut from, end) = keys.queue_from(queue_start);
        for entry in removed.iter().chain(head) {
            self.step.require_empty(from, entry.key.clone());
            from = key_after(&entry.key);
        }
        if no_others {
            self.step.require_empty(from, end);
        }
    }

    /// Returns whether `entry`, the first waiter of lock `name`, can be granted all the locks it
    /// requested. If another lock blocks the waiter, adds a condition that the obstacle still
    /// exists.
    async fn may_be_granted(&mut self, name: &str, entry: &QueueEntry) -> Result<bool, Failure> {
        for spec in &entry.queued.locks {
            let is_other_lock = spec.name != name;
            if is_other_lock && self.position(&spec.name).is_err() {
                let freshness = self.lock_mut(name).freshness;
                self.load(&spec.name, freshness).await?;
            }

            let is_available = match self.next_waiter(&spec.name).await? {
                // Another waiter is ahead in that lock's queue.
                Some(head) if head.owner != entry.owner || head.number != entry.number => {
                    if is_other_lock {
                        self.require_waiter(&head);
                    }
                    return Ok(false);
                }
                Some(_) => admits(&self.lock_mut(&spec.name).record, spec),
                // The lock is taken, or the waiter has left that queue and is being removed from
                // this one too.
                None => false,
            };

            if !is_available {
                if is_other_lock {
                    let key = Keys::new(&spec.name).state();
                    let mod_revision = self.lock_mut(&spec.name).stored.mod_revision;
                    self.step.require_unchanged(key, mod_revision);
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Turns the waiter at the head of this lock's queue into a holder.
    fn grant(&mut self, name: &str, entry: &QueueEntry, spec: &LockSpec) {
        let index = self.lock_mut(name).removed;
        // The waiter has a separate key in each lock's queue.
        let queue_entry = self.lock_mut(name).front[index].clone();
        debug_assert!(queue_entry.owner == entry.owner, "only the head of the queue can be granted the lock");
        self.delete_waiter_keys(name, &queue_entry);
        self.advance(name);

        let LockQueued { delay_s, ref labels, acquisition_id, ref locks, .. } = entry.queued;
        // Only the report of a tracked acquisition needs the count, to detect a partial loss.
        let lock_count = if acquisition_id == 0 { 0 } else { locks.len() as u32 };
        let template = LockHolding {
            delay_s,
            since_unix_ms: self.unix_ms,
            acquisition_id,
            lock_count,
            ..LockHolding::default()
        };
        self.write_grant(&entry.owner, spec, template, labels, ORIGINAL);
    }

    /// Deletes a waiter's queue entry and position key, and notifies its session if requested.
    fn delete_waiter_keys(&mut self, name: &str, entry: &QueueEntry) {
        self.step.require_created(entry.key.clone(), entry.create_revision);
        self.step.delete(entry.key.clone());
        self.step.delete(Keys::new(name).place(&entry.owner));
        if entry.queued.notify {
            tracking::notify(&mut self.step, entry.owner.session);
        }
    }

    fn advance(&mut self, name: &str) {
        self.lock_mut(name).removed += 1;
    }

    /// Returns the first waiter that the plan has not removed. Returns `None` if there is none, or
    /// the lock is held exclusively or delayed.
    async fn next_waiter(&mut self, name: &str) -> Result<Option<QueueEntry>, Failure> {
        let lock = self.lock_mut(name);
        let taken = lock.record.holders > 0 && lock.record.mode() == LockMode::Exclusive;
        if taken || lock.record.delay_lease != 0 {
            return Ok(None);
        }

        // All waiters read so far are removed.
        let needs_read = lock.removed == lock.front.len() && lock.has_more;
        if needs_read {
            // If the queue has changed since the first read, the transaction will fail anyway.
            let is_extended = self.extend_front(name).await?;
            if !is_extended {
                return Ok(None);
            }
        }

        let lock = self.lock_mut(name);
        Ok(lock.front.get(lock.removed).cloned())
    }

    /// Reads further waiters into the lock's `front`. Returns false, and changes nothing, if the
    /// queue no longer begins with the waiters that were read before.
    async fn extend_front(&mut self, name: &str) -> Result<bool, Failure> {
        let lock = self.lock_mut(name);
        let queue_start = lock.stored.record.line.clone();
        let freshness = lock.freshness;
        let (front, has_more) = self.read_front(name, &queue_start, FRONT_MAX, freshness).await?;

        let lock = self.lock_mut(name);
        if !front.starts_with(&lock.front) {
            return Ok(false);
        }
        lock.front = front;
        lock.has_more = has_more;
        Ok(true)
    }

    /// Reads the first `limit` waiters of the queue. Also returns whether more waiters follow.
    async fn read_front(
        &self,
        name: &str,
        queue_start: &str,
        limit: usize,
        freshness: Freshness,
    ) -> Result<(Vec<QueueEntry>, bool), Failure> {
        let keys = Keys::new(name);
        let found = read_waiters(self.primitives, &keys, queue_start, limit as i64 + 1, freshness).await?;
        let entries = found.iter().take(limit).map(QueueEntry::decode);
        Ok((entries.collect::<Result<_, _>>()?, found.len() > limit))
    }

    fn lock_mut(&mut self, name: &str) -> &mut PlannedLock {
        let index = self.position(name).expect("a lock must be loaded before it is changed");
        &mut self.locks[index].1
    }

    /// Returns the index of a loaded lock, or else the index at which it belongs.
    fn position(&self, name: &str) -> Result<usize, usize> {
        self.locks.binary_search_by(|(other, _)| other.as_str().cmp(name))
    }
}
