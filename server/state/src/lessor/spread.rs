//! Prevents leases that start together from ending together, by extending some of them.

use super::countdown::Countdown;
use super::{LessorLimits, Millis};
use crate::change::LeaseId;

/// Extends deadlines to limit the number of leases that expire per second. The limit is
/// `expiries_per_second`, raised if necessary so that no lease is extended by more than
/// `spread_ms_max`.
pub(super) fn spread(leases: &mut [(LeaseId, Countdown)], limits: &LessorLimits) {
    let spread_s_max = (limits.spread_ms_max / 1_000).max(1) as usize;
    let rate = (limits.expiries_per_second as usize).max(leases.len().div_ceil(spread_s_max)).max(1);
    if leases.len() <= rate {
        return;
    }

    // Each lease expires at least one second after the lease `rate` positions before it.
    leases.sort_unstable_by_key(|(id, lease)| (lease.deadline, *id));
    for index in rate..leases.len() {
        let earliest: Millis = leases[index - rate].1.deadline.plus(1_000);
        let lease = &mut leases[index].1;
        lease.deadline = lease.deadline.max(earliest);
    }
}
