//! Mass-loss protection: if too many instances go silent at once, suspect the registry's view, not
//! the instances. Pure.
//!
//! Each loss is remembered for one window. Silent instances are marked as lost at once, unless they
//! and the recently lost ones exceed the policy's share, and too few others are alive. Then the
//! protection starts: instances lost within the window are restored, and all are kept until enough
//! are alive, an operator confirms the loss, or `max_protect` has passed.
//!
//! By default, one live instance is enough. A policy with a `max_loss_percent` needs the rest of
//! that share. Only counts decide, so no clock matters.

use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::InstanceRecord;

use super::instance;
use super::policy::Policy;

/// Counts of a service's instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceCounts {
    /// All instances with a record.
    pub instances: usize,
    /// Marked as lost before the current window.
    pub lost_before: usize,
    /// Marked as lost within the window.
    pub recently_lost: usize,
    /// Silent and not marked as lost.
    pub silent: usize,
}

/// Returns whether the silent and recently lost instances exceed the policy's thresholds for
/// mass-loss protection.
pub fn is_mass_loss(counts: &ServiceCounts, policy: &Policy) -> bool {
    let lost = (counts.recently_lost + counts.silent) as u64;
    // Instances that were lost before the current window count toward neither number.
    let total = counts.instances.saturating_sub(counts.lost_before) as u64;
    counts.silent > 0
        && lost >= u64::from(policy.protect_min)
        && lost * 100 > total * u64::from(policy.max_loss_percent)
}

/// Counts of the instances that would be routable if all silent and recently lost ones were kept.
pub struct Evidence {
    /// One sends heartbeats, if only a spare with weight 0.
    has_live: bool,
    /// Those that would receive traffic.
    receivers: usize,
    /// The receivers that send heartbeats.
    pub alive: u32,
}

impl Evidence {
    /// Takes the instances that were not lost before the window, and whether each sends heartbeats.
    pub fn new<'a>(instances: impl Iterator<Item = (&'a InstanceRecord, bool)>) -> Evidence {
        let candidates: Vec<_> = instances.filter(|(record, _)| instance::is_in_service(record)).collect();
        let has_live = candidates.iter().any(|(_, is_alive)| *is_alive);

        let receivers = traffic_shares(candidates, |(record, _)| instance::weight(record));
        let alive = receivers.iter().map(|(_, (_, is_alive))| u32::from(*is_alive)).sum();
        Evidence { has_live, receivers: receivers.len(), alive }
    }

    /// Returns how many instances must be alive for a loss that is noticed now to be accepted.
    pub fn needed(&self, policy: &Policy) -> u32 {
        let remaining_percent = u64::from(100_u32.saturating_sub(policy.max_loss_percent));
        let remaining = (self.receivers as u64 * remaining_percent).div_ceil(100);
        u32::try_from(if policy.prefers_live { remaining.min(1) } else { remaining }).unwrap_or(u32::MAX)
    }

    /// Returns whether enough instances are alive to do without the silent ones.
    pub fn suffices(&self, needed: u32, policy: &Policy) -> bool {
        self.alive >= needed || policy.prefers_live && self.has_live
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::ServicePolicy;

    use super::*;

    fn triggers_protection(
        instances: usize,
        lost_before: usize,
        recently_lost: usize,
        silent: usize,
    ) -> bool {
        let counts = ServiceCounts { instances, lost_before, recently_lost, silent };
        is_mass_loss(&counts, &Policy::from_message(&ServicePolicy::default()))
    }

    #[test]
    fn mass_loss_requires_percentage_and_minimum() {
        // The arguments are instances, lost before the window, recently lost, and silent.
        assert!(!triggers_protection(10, 0, 0, 4));
        assert!(triggers_protection(10, 0, 0, 5));
        assert!(triggers_protection(10, 0, 4, 1));
        assert!(!triggers_protection(2, 0, 1, 1));
        assert!(triggers_protection(3, 0, 2, 1));
        assert!(!triggers_protection(3, 0, 3, 0));
    }

    #[test]
    fn mass_loss_ignores_losses_before_the_window() {
        // Ten of the 20 instances were lost earlier, so the default 40 % allows four more.
        assert!(!triggers_protection(20, 10, 0, 4));
        assert!(triggers_protection(20, 10, 0, 5));
    }

    #[test]
    fn protection_is_disabled_above_100_percent() {
        let counts = ServiceCounts { instances: 10, silent: 10, ..ServiceCounts::default() };
        let disabled = ServicePolicy { max_loss_percent: 101, ..ServicePolicy::default() };
        assert!(!is_mass_loss(&counts, &Policy::from_message(&disabled)));
    }
}
