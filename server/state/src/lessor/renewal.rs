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

    /// Extends the local deadlines of leases that were alive at `received_at`, so that they do not
    /// expire while their renewal is pending. The extension is neither replicated nor reported to
    /// clients.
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

    /// Renews a lease. The caller must have confirmed its leadership (ReadIndex) between
    /// `received_at`, when the request arrived, and `now`.
    ///
    /// A lease whose deadline passed before `received_at` is not renewed. If the deadline passed
    /// later, the lease is renewed unless [`Lessor::expired`] has already returned it.
    pub fn renew(&mut self, id: LeaseId, received_at: Millis, now: Millis) -> Renewal {
        let Some(timers) = &mut self.timers else { return Renewal::NotLeader };
        let Some(lease) = timers.leases.get_mut(&id) else { return Renewal::Unknown };

        // The caller will wait for the lease's removal, so no later renewal may revive it.
        lease.expiring |= lease.deadline <= received_at;
        if lease.expiring {
            return Renewal::Expiring;
        }
        // The log must get the full TTL first, or a later leader would resume from the checkpoint.
        if lease.checkpointed {
            return Renewal::ResetCheckpoint { epoch: lease.epoch, ttl_s: lease.ttl_s };
        }

        lease.restart(now, &self.limits);
        queue_checkpoint(&mut timers.checkpoints, id, lease);
        Renewal::Renewed { ttl_s: lease.ttl_s }
    }

    /// Records that the checkpoint reset requested by [`Renewal::ResetCheckpoint`] was committed in
    /// `term`.
    ///
    /// Returns true if the reset is certain to take effect, so that renewals need not wait for
    /// apply. A pending checkpoint could be applied first and invalidate the reset's `epoch`.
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
