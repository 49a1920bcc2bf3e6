//! Combines the lease times that voters report to a new leader.

use super::Millis;
use crate::change::LeaseId;

/// Reports of the other voters from [`super::Lessor::report`], converted to the leader's clock.
#[derive(Clone, Debug, Default)]
pub struct QuorumReport {
    /// One list per voter, ordered by lease id.
    pub others: Vec<Vec<(LeaseId, Millis)>>,
    /// Number of voters in a majority, including the leader.
    pub majority: usize,
}

impl QuorumReport {
    /// Returns the earliest safe deadline for a lease, or `None` if fewer than a majority of voters
    /// reported the lease. `local` is the deadline known to the leader itself.
    ///
    /// Every majority includes a voter that saw the last renewal, so the maximum over any majority
    /// is safe. This takes the maximum over the majority with the earliest deadlines.
    pub(super) fn deadline(&self, id: LeaseId, local: Option<Millis>) -> Option<Millis> {
        let lookup = |report: &Vec<(LeaseId, Millis)>| {
            let index = report.binary_search_by_key(&id, |(id, _)| *id).ok()?;
            Some(report[index].1)
        };

        let mut deadlines: Vec<Millis> = self.others.iter().filter_map(lookup).chain(local).collect();
        deadlines.sort_unstable();
        deadlines.get(self.majority.checked_sub(1)?).copied()
    }
}
