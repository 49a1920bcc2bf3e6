//! Leases ordered by the time at which to examine them.

use std::collections::BTreeSet;

use super::Millis;
use crate::change::LeaseId;

/// An ordered set, not a heap, so that a removed lease leaves no entry behind. Entries of
/// short-lived leases with a long TTL would otherwise pile up until their deadlines.
#[derive(Debug, Default)]
pub(super) struct Queue {
    order: BTreeSet<(Millis, LeaseId)>,
}

impl Queue {
    pub fn push(&mut self, due: Millis, id: LeaseId) {
        self.order.insert((due, id));
    }

    pub fn remove(&mut self, due: Millis, id: LeaseId) {
        debug_assert!(self.order.contains(&(due, id)));
        self.order.remove(&(due, id));
    }

    pub fn first(&self) -> Option<(Millis, LeaseId)> {
        self.order.first().copied()
    }

    pub fn first_due(&self) -> Option<Millis> {
        self.first().map(|(due, _)| due)
    }

    pub fn pop_due(&mut self, now: Millis) -> Option<LeaseId> {
        let (due, _) = self.first()?;
        if due > now {
            return None;
        }
        self.order.pop_first().map(|(_, id)| id)
    }
}
