//! The leader's timers for all leases, with their entries in the deadline and checkpoint queues.

use std::collections::BTreeMap;

use super::countdown::Countdown;
use super::queue::Queue;
use super::{LessorLimits, Millis, spread};
use crate::change::LeaseId;
use crate::lease::Lease;

/// Maximum number of queue entries to examine per call, so that no call takes more than about a
/// millisecond. If more entries are waiting, [`super::Lessor::next_due`] returns "now".
pub(super) const VISITS_MAX: usize = 1_000;

#[derive(Debug)]
pub struct LeaseTimers {
    pub(super) term: u64,
    pub(super) leader_since: Millis,
    pub(super) extension_ms: u64,
    /// The report of a majority has been applied.
    pub(super) has_report: bool,
    pub(super) leases: BTreeMap<LeaseId, Countdown>,
    pub(super) deadlines: Queue,
    pub(super) checkpoints: Queue,
}

impl LeaseTimers {
    /// Builds a new leader's timers for all leases. This is slow for many leases.
    /// [`super::Lessor::promote`] describes the parameters.
    pub fn new<'a>(
        term: u64,
        applied_index: u64,
        now: Millis,
        leases: impl IntoIterator<Item = (LeaseId, &'a Lease)>,
        extension_ms: u64,
        limits: &LessorLimits,
    ) -> LeaseTimers {
        let mut leases: Vec<(LeaseId, Countdown)> = leases
            .into_iter()
            .map(|(id, lease)| {
                let mut countdown = Countdown::from_log(lease, now, extension_ms, limits);
                // Reports must not shorten a lease written after `applied_index`: they could refer
                // to an earlier lease with the same id.
                countdown.provisional = lease.epoch <= applied_index;
                (id, countdown)
            })
            .collect();
        spread::spread(&mut leases, limits);

        let mut timers = LeaseTimers {
            term,
            leader_since: now,
            extension_ms,
            has_report: false,
            leases: BTreeMap::new(),
            deadlines: Queue::default(),
            checkpoints: Queue::default(),
        };
        for (id, lease) in leases {
            timers.insert(id, lease);
        }
        timers
    }

    pub(super) fn insert(&mut self, id: LeaseId, mut lease: Countdown) {
        debug_assert!(lease.queued.is_none() && !self.leases.contains_key(&id));
        self.deadlines.push(lease.deadline, id);
        lease.queued = Some(lease.deadline);
        queue_checkpoint(&mut self.checkpoints, id, &mut lease);
        self.leases.insert(id, lease);
    }

    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Countdown> {
        let mut lease = self.leases.remove(&id)?;
        if let Some(due) = lease.queued.take() {
            self.deadlines.remove(due, id);
        }
        if let Some(due) = lease.checkpoint_queued.take() {
            self.checkpoints.remove(due, id);
        }
        Some(lease)
    }

    /// Shortens a lease's provisional deadline to the `deadline` reported by a quorum.
    pub(super) fn apply_report(&mut self, id: LeaseId, deadline: Millis, now: Millis) {
        let is_provisional = self.leases.get(&id).is_some_and(|lease| lease.provisional && !lease.expiring);
        // Removing and inserting the timer updates its queue entries.
        if is_provisional && let Some(mut lease) = self.remove(id) {
            lease.apply_report(deadline, self.leader_since, self.extension_ms, now);
            self.insert(id, lease);
        }
    }

    /// Requeues an expired lease after its removal failed. Does nothing if the lease is not
    /// expiring, because the failure may refer to an earlier lease with the same id.
    pub(super) fn retry_expiry(&mut self, id: LeaseId, now: Millis) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if lease.expiring && lease.queued.is_none() {
            lease.queued = Some(now);
            self.deadlines.push(now, id);
        }
    }

    /// Requeues renewed leases at their new deadlines until the front of the queue is a real
    /// deadline. Stops after [`VISITS_MAX`] entries, which leaves an earlier time at the front.
    pub(super) fn requeue_stale_deadlines(&mut self) {
        for _ in 0..VISITS_MAX {
            let Some((due, id)) = self.deadlines.first() else { return };
            let lease = self.leases.get_mut(&id).expect("a queued lease has a timer");
            debug_assert_eq!(lease.queued, Some(due));
            // The entry is up to date. A retried expiry is queued later than its deadline.
            if lease.deadline <= due {
                return;
            }

            self.deadlines.remove(due, id);
            self.deadlines.push(lease.deadline, id);
            lease.queued = Some(lease.deadline);
        }
    }

    /// Requeues postponed checkpoints and drops obsolete ones until the front of the queue is
    /// current. Stops after [`VISITS_MAX`] entries.
    pub(super) fn requeue_stale_checkpoints(&mut self) {
        for _ in 0..VISITS_MAX {
            let Some((due, id)) = self.checkpoints.first() else { return };
            let lease = self.leases.get_mut(&id).expect("a queued lease has a timer");
            debug_assert_eq!(lease.checkpoint_queued, Some(due));
            if lease.checkpoint_due().is_some_and(|at| at <= due) {
                return;
            }

            self.checkpoints.remove(due, id);
            lease.checkpoint_queued = None;
            queue_checkpoint(&mut self.checkpoints, id, lease);
        }
    }
}

/// Queues the lease's next checkpoint, unless one is already queued. An outdated entry is
/// rescheduled when it reaches the front of the queue.
pub(super) fn queue_checkpoint(queue: &mut Queue, id: LeaseId, lease: &mut Countdown) {
    if lease.checkpoint_queued.is_some() {
        return;
    }

    if let Some(due) = lease.checkpoint_due() {
        lease.checkpoint_queued = Some(due);
        queue.push(due, id);
    }
}
