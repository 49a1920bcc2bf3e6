//! The leader's steps in a renewal.

use super::countdown::to_ms;
use super::timers::queue_checkpoint;
use super::{Lessor, Millis, Renewal};
use crate::change::LeaseId;

impl Lessor {
    /// Returns whether this member leads and knows the lease.
    pub fn tracks(&self, id: LeaseId) -> bool {
        self.timers.as_ref().is_some_and(|timers| timers.leases.contains_key(&id))
    }

    /// Keeps leases that were alive at `received_at` from expiring while their renewal waits. This
    /// promises nothing to their holders, and is not replicated.
    pub fn renewals_arrived(&mut self, ids: &[LeaseId], received_at: Millis, now: Millis) {
        let Some(timers) = &mut self.timers else { return };

        for id in ids {
            if let Some(lease) = timers.leases.get_mut(id)
                && !lease.expiring
                && lease.deadline > received_at
            {
                lease.deadline = lease.deadline.max(now.plus(to_ms(lease.ttl_s)));
            }
        }
    }

    /// Renews a lease. `received_at` is when the request arrived, before the proof of leadership
    /// began; `now` is after the proof. A lease that had expired before `received_at` is treated as
    /// expiring. One that expired during the proof is renewed unless it has been returned by
    /// [`Lessor::expired`].
    pub fn renew(&mut self, id: LeaseId, received_at: Millis, now: Millis) -> Renewal {
        let Some(timers) = &mut self.timers else { return Renewal::NotLeader };
        let Some(lease) = timers.leases.get_mut(&id) else { return Renewal::Unknown };

        // Callers wait for the removal of an expiring lease, so from now on it must happen.
        lease.expiring |= lease.deadline <= received_at;
        if lease.expiring {
            return Renewal::Expiring;
        }
        if lease.checkpointed {
            return Renewal::ResetCheckpoint { epoch: lease.epoch, ttl_s: lease.ttl_s };
        }

        lease.restart(now, &self.limits);
        queue_checkpoint(&mut timers.checkpoints, id, lease);
        Renewal::Renewed { ttl_s: lease.ttl_s }
    }

    /// Records that the entry requested by [`Renewal::ResetCheckpoint`] was committed in `term`.
    /// Returns true if it is certain to take effect, so that renewals need not wait for apply. It
    /// is not if another checkpoint for the same epoch may precede it.
    pub fn reset_committed(&mut self, term: u64, id: LeaseId, epoch: u64) -> bool {
        let timers = self.timers.as_mut().filter(|timers| timers.term == term);
        let Some(lease) = timers.and_then(|timers| timers.leases.get_mut(&id)) else { return false };

        let takes_effect = lease.epoch == epoch && !lease.checkpoint_pending;
        if takes_effect {
            lease.checkpointed = false;
        }
        takes_effect
    }
}
