//! Prevents leases that start together from ending together, by extending some of them.

use super::countdown::Countdown;
use super::{LessorLimits, Millis};
use crate::change::LeaseId;

/// Extends deadlines to limit the number of leases that expire per second. The limit is
/// `expiries_per_second`, raised if necessary so that no lease is extended by more than
/// `spread_ms_max`.
pub(super) fn spread(leases: &mut [(LeaseId, Countdown)], limits: &LessorLimits) {
    let spread_s_max = (limits.spread_ms_max / 1_000).max(1) as usize;
    let rate_needed = leases.len().div_ceil(spread_s_max);
    let rate = (limits.expiries_per_second as usize).max(rate_needed).max(1);
    if leases.len() <= rate {
        return;
    }

    // Each lease expires at least one second after the lease `rate` positions before it.
    leases.sort_unstable_by_key(|(id, lease)| (lease.deadline, *id));
    for index in rate..leases.len() {
        let (_, predecessor) = &leases[index - rate];
        let earliest: Millis = predecessor.deadline.plus(1_000);
        let (_, lease) = &mut leases[index];
        lease.deadline = lease.deadline.max(earliest);
    }
}
