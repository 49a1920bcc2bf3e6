//! Mass-loss protection: if too many instances go silent at once, suspect the registry's view, not
//! the instances. Pure.
//!
//! Each loss is remembered for one window. While recently lost and newly silent instances together
//! stay within the policy's share, silent ones are marked as lost at once. Otherwise the protection
//! starts: instances lost within the window are restored, and silent ones stay stale until enough
//! instances are alive, an operator confirms the loss, or `max_protect` has passed.
//!
//! "Enough" refers to the size of the service before the loss. Replacements often register before
//! the loss is noticed, and must not count toward that size. Only timestamps can identify them, so
//! a wrong clock changes how many instances are enough, but never to none. Replacements that have
//! gone silent too, as in a crash loop under new ids, do not count either.

use super::instance::{self, StoredInstance};
use super::policy::Policy;
use super::traffic;
use crate::primitives::EXPIRY_GRACE_MS;

/// Allowance for the delay with which an expiry is noticed, and for differences between clocks.
const NOTICE_DELAY_MS: i64 = 5_000;
/// Precision with which the lifetimes of instances are compared.
const LIFETIME_PRECISION_MS: i64 = 1_000;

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

/// The instances that would receive traffic if all silent and recently lost ones were kept.
pub struct Evidence<'a> {
    alive: Vec<&'a StoredInstance>,
    missing: Vec<&'a StoredInstance>,
}

impl<'a> Evidence<'a> {
    /// Takes the instances that were not lost before the window, and whether each sends heartbeats.
    pub fn new(instances: impl Iterator<Item = (&'a StoredInstance, bool)>) -> Evidence<'a> {
        let candidates = instances.filter(|(stored, _)| instance::is_in_service(&stored.record));
        let receivers = traffic::shares(candidates, |(stored, _)| instance::weight(&stored.record));

        let mut evidence = Evidence { alive: Vec::new(), missing: Vec::new() };
        for (_, (stored, is_alive)) in receivers {
            if is_alive { evidence.alive.push(stored) } else { evidence.missing.push(stored) }
        }
        evidence
    }

    pub fn alive(&self) -> u32 {
        u32::try_from(self.alive.len()).unwrap_or(u32::MAX)
    }

    /// Returns how many instances must be alive for a loss that is noticed now to be accepted.
    pub fn needed(&self, policy: &Policy, now_unix_ms: i64) -> u32 {
        let last_heard_ms = |stored: &&StoredInstance| {
            let record = &stored.record;
            let noticed_ms = if record.lost { record.health_since_unix_ms } else { now_unix_ms };
            noticed_ms.saturating_sub(record.ttl_s.saturating_mul(1_000))
        };
        let first_silence_ms = self.missing.iter().map(last_heard_ms).min().unwrap_or(i64::MAX);
        let loss_began_ms = first_silence_ms.saturating_sub(NOTICE_DELAY_MS);
        let newest_missing = self.missing.iter().map(|stored| stored.kv.create_revision).max().unwrap_or(0);

        let survivors = self.alive.iter().filter(|stored| {
            stored.kv.create_revision < newest_missing || stored.record.health_since_unix_ms < loss_began_ms
        });

        // A restart does not overlap its predecessor, but instances that start together do overlap.
        let lifetimes = self.missing.iter().map(|stored| {
            let joined_ms = stored.record.joined_unix_ms;
            // The lease has ended early, or the clock was set back, so the lifetime is unknown.
            if joined_ms > last_heard_ms(stored).saturating_add(LIFETIME_PRECISION_MS) {
                return (i64::MIN, i64::MAX);
            }

            let ended_ms = last_heard_ms(stored).saturating_sub(LIFETIME_PRECISION_MS);
            (joined_ms, ended_ms.max(joined_ms.saturating_add(LIFETIME_PRECISION_MS)))
        });
        needed_of(survivors.count() + largest_overlap(lifetimes), policy)
    }
}

/// Returns the largest number of closed intervals that have a point in common.
fn largest_overlap(intervals: impl Iterator<Item = (i64, i64)>) -> usize {
    let (mut starts, mut ends): (Vec<_>, Vec<_>) = intervals.unzip();
    starts.sort_unstable();
    ends.sort_unstable();

    let open_at = |(started, start)| started - ends.partition_point(|end| *end < start);
    (1..).zip(starts).map(open_at).max().unwrap_or(0)
}

/// Estimates the last heartbeat of an instance whose loss was noticed at the given time. Returns
/// that time if the lease was a session's, or has been revoked early.
pub fn last_heard_unix_ms(stored: &StoredInstance, noticed_unix_ms: i64) -> i64 {
    let record = &stored.record;
    let ttl_ms = record.ttl_s.saturating_mul(1_000);

    // An instance that a protection has restored was lost shortly before that, and rewritten since.
    let was_restored = |lost_unix_ms: i64| {
        let delay_ms = noticed_unix_ms.saturating_sub(lost_unix_ms);
        record.health_since_unix_ms >= noticed_unix_ms && (0..=ttl_ms).contains(&delay_ms)
    };
    let (written_unix_ms, noticed_unix_ms) = match record.failures_unix_ms.last() {
        Some(&lost_unix_ms) if was_restored(lost_unix_ms) => (record.joined_unix_ms, lost_unix_ms),
        _ => (record.health_since_unix_ms, noticed_unix_ms),
    };

    let expired_unix_ms = noticed_unix_ms.saturating_sub_unsigned(EXPIRY_GRACE_MS);
    let renewed_unix_ms = expired_unix_ms.saturating_sub(ttl_ms);
    let has_expired = stored.has_own_lease() && renewed_unix_ms + NOTICE_DELAY_MS >= written_unix_ms;
    if has_expired { renewed_unix_ms.max(written_unix_ms) } else { noticed_unix_ms }
}

/// Returns how many of `instances` remain after the largest loss that the policy accepts.
pub fn needed_of(instances: usize, policy: &Policy) -> u32 {
    let remaining_percent = u64::from(100_u32.saturating_sub(policy.max_loss_percent));
    u32::try_from((instances as u64 * remaining_percent).div_ceil(100)).unwrap_or(u32::MAX)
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
