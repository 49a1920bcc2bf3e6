//! This member's records of until when each lease may last, by its own clock. A new leader collects
//! them from a majority.
//!
//! A majority is notified of every renewal before it is confirmed. Each of them then has a time
//! that is no earlier than what the client relies on, and keeps it until something later is known:
//! a checkpoint, which excludes an unrecorded renewal, or the leader's own times. One member's
//! records prove nothing, because the leader may have notified others.

use std::collections::BTreeMap;

use super::countdown::to_ms;
use super::{MaxRemaining, Millis, RecordStatus};
use crate::change::LeaseId;
use crate::lease::Lease;

#[derive(Debug, Default)]
pub(super) struct LeaseReplica {
    leases: BTreeMap<LeaseId, ReplicaRecord>,
    status: RecordStatus,
}

#[derive(Debug)]
struct ReplicaRecord {
    ttl_s: i64,
    /// Index of the entry that last set the lease's time.
    epoch: u64,
    /// Latest end of the lease, unless other members were notified of a later renewal.
    deadline: Millis,
}

impl LeaseReplica {
    pub fn status(&self) -> RecordStatus {
        self.status
    }

    /// Rebuilds all deadlines from the stored leases. Any lease may have just been renewed, so each
    /// gets its last checkpointed TTL (or its full TTL) from `now`.
    pub fn restored<'a>(&mut self, now: Millis, leases: impl IntoIterator<Item = (LeaseId, &'a Lease)>) {
        let to_record = |(id, lease): (LeaseId, &Lease)| {
            let deadline = now.plus(to_ms(lease.logged_remaining_s()));
            (id, ReplicaRecord { ttl_s: lease.ttl_s, epoch: lease.epoch, deadline })
        };

        self.leases = leases.into_iter().map(to_record).collect();
        self.mark_incomplete();
    }

    /// Resets every deadline to the full TTL after a change of voters, because too few of the new
    /// voters may have been notified of earlier renewals.
    pub fn voters_changed(&mut self, now: Millis) {
        for record in self.leases.values_mut() {
            record.deadline = now.plus(to_ms(record.ttl_s));
        }
        self.mark_incomplete();
    }

    /// Marks the deadlines as needing a sync from the leader, and invalidates any sync in flight.
    fn mark_incomplete(&mut self) {
        self.status = RecordStatus { resets: self.status.resets + 1, complete: false };
    }

    pub fn granted(&mut self, id: LeaseId, ttl_s: i64, epoch: u64, now: Millis) {
        self.leases.insert(id, ReplicaRecord { ttl_s, epoch, deadline: now.plus(to_ms(ttl_s)) });
    }

    pub fn remove(&mut self, id: LeaseId) {
        self.leases.remove(&id);
    }

    /// Applies a lease checkpoint. A regular checkpoint can only shorten the deadline. A checkpoint
    /// with the full TTL precedes a renewal, and can only extend the deadline.
    pub fn checkpoint(&mut self, id: LeaseId, remaining_s: i64, epoch: u64, now: Millis) {
        let Some(record) = self.leases.get_mut(&id) else { return };
        record.epoch = epoch;

        let deadline = now.plus(to_ms(remaining_s));
        record.deadline = if remaining_s < record.ttl_s {
            record.deadline.min(deadline)
        } else {
            record.deadline.max(deadline)
        };
    }

    pub fn renewal_announced(&mut self, id: LeaseId, now: Millis) {
        if let Some(record) = self.leases.get_mut(&id) {
            record.deadline = record.deadline.max(now.plus(to_ms(record.ttl_s)));
        }
    }

    /// Shortens deadlines to the remaining `times` that the leader computed at log index `applied`.
    /// Ignores the sync if `resets` shows that the local deadlines were reset after the sync began.
    pub fn apply_sync(
        &mut self,
        resets: u64,
        applied: u64,
        times: &[MaxRemaining],
        is_last: bool,
        now: Millis,
    ) {
        if resets != self.status.resets {
            return;
        }

        for MaxRemaining { id, left_ms } in times {
            // The leader's time does not cover a later grant or checkpoint.
            if let Some(record) = self.leases.get_mut(id).filter(|record| record.epoch <= applied) {
                record.deadline = record.deadline.min(now.plus(*left_ms));
            }
        }
        // The last page of a sync completes the record.
        self.status.complete |= is_last;
    }

    pub fn deadline(&self, id: LeaseId) -> Option<Millis> {
        self.leases.get(&id).map(|record| record.deadline)
    }

    /// Returns the remaining times of up to `limit` leases with ids above `after`, ordered by id.
    pub fn report(&self, after: Option<LeaseId>, limit: usize, now: Millis) -> Vec<MaxRemaining> {
        let max_remaining = |(id, record): (&LeaseId, &ReplicaRecord)| MaxRemaining {
            id: *id,
            left_ms: record.deadline.since(now),
        };
        super::leases_after(&self.leases, after).take(limit).map(max_remaining).collect()
    }
}
