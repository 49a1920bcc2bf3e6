//! Mass-loss protection: if too many instances go silent at once, suspect the registry's view, not
//! the instances. Pure.
//!
//! Each loss is remembered for one window. While recently lost and newly silent instances together
//! stay within the policy's share, silent ones are marked as lost at once. Otherwise the protection
//! starts: instances lost within the window are restored, and silent ones stay stale until they are
//! alive again, an operator confirms the loss, or `max_protect` has passed.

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
