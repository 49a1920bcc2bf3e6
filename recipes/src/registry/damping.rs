//! Damping: a health that differs from the stored one is stored only after enough equal reports in
//! a row. The count is kept in the memory of the member that receives the reports. After a switch
//! to another member it starts again, so a change may be stored later than the thresholds say,
//! never earlier.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::Health;

use super::policy::Policy;

/// Maximum number of counted instances. Beyond it, some counts start again.
const STREAKS_MAX: usize = 100_000;

/// Minimum time between two writes of an instance's note while its health is unchanged. Every write
/// wakes the service's watchers, and the output of some checks differs each time.
const NOTE_INTERVAL_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub struct Damping {
    /// Time of the last such write. The note is for display only, so the wall clock may decide.
    notes_unix_ms: BTreeMap<(String, String), i64>,
    streaks: BTreeMap<(String, String), Streak>,
}

#[derive(Debug)]
struct Streak {
    incarnation: i64,
    health: Health,
    reports: u32,
}

impl Damping {
    /// Counts a health report that differs from the stored health. Returns true once enough
    /// consecutive reports agree for the new health to be stored.
    pub fn record_report(
        &mut self,
        (service, id, incarnation): (&str, &str, i64),
        stored: Health,
        reported: Health,
        policy: &Policy,
    ) -> bool {
        let threshold = match stored {
            // The first report of a new instance is stored immediately.
            Health::Starting | Health::Unspecified | Health::Lost => 1,
            _ if rank(reported) > rank(stored) => policy.up,
            _ => policy.down,
        };
        if threshold <= 1 {
            self.reset(service, id);
            return true;
        }

        // Bound the memory. An evicted streak only has to start counting again.
        if self.streaks.len() >= STREAKS_MAX {
            self.streaks.pop_first();
        }
        let streak = self.streaks.entry((service.to_owned(), id.to_owned())).or_insert(Streak {
            incarnation,
            health: reported,
            reports: 0,
        });
        // A restart or a different health starts a new streak.
        if (streak.incarnation, streak.health) != (incarnation, reported) {
            *streak = Streak { incarnation, health: reported, reports: 0 };
        }

        streak.reports += 1;
        if streak.reports < threshold {
            return false;
        }
        self.reset(service, id);
        true
    }

    /// Returns whether a changed note may be stored now.
    pub fn is_note_due(&self, service: &str, id: &str, unix_ms: i64) -> bool {
        let written = self.notes_unix_ms.get(&(service.to_owned(), id.to_owned()));
        written.is_none_or(|written_ms| written_ms.abs_diff(unix_ms) >= NOTE_INTERVAL_MS)
    }

    /// Records that a changed note was stored.
    pub fn record_note(&mut self, service: &str, id: &str, unix_ms: i64) {
        if self.notes_unix_ms.len() >= STREAKS_MAX {
            self.notes_unix_ms.pop_first();
        }
        self.notes_unix_ms.insert((service.to_owned(), id.to_owned()), unix_ms);
    }

    /// Lets the first changed note after a change of health be stored immediately.
    pub fn reset_note(&mut self, service: &str, id: &str) {
        self.notes_unix_ms.remove(&(service.to_owned(), id.to_owned()));
    }

    /// Resets the instance's count of consecutive health reports.
    pub fn reset(&mut self, service: &str, id: &str) {
        // Most heartbeats call this, so avoid allocating the key in the common case.
        if !self.streaks.is_empty() {
            self.streaks.remove(&(service.to_owned(), id.to_owned()));
        }
    }
}

/// Orders health states from worst to best.
fn rank(health: Health) -> u8 {
    match health {
        Health::Unspecified | Health::Lost | Health::Critical => 0,
        Health::Starting => 1,
        Health::Warning => 2,
        Health::Passing => 3,
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::ServicePolicy;

    use super::*;

    const INSTANCE: (&str, &str, i64) = ("web", "1", 1);

    fn policy(up: u32, down: u32) -> Policy {
        Policy::from_message(&ServicePolicy { up, down, ..ServicePolicy::default() })
    }

    #[test]
    fn flapping_health_is_not_stored() {
        let mut damping = Damping::default();
        let policy = policy(1, 2);

        for _ in 0..100 {
            assert!(!damping.record_report(INSTANCE, Health::Passing, Health::Critical, &policy));
            damping.reset("web", "1");
        }
        assert!(damping.streaks.is_empty());
    }

    #[test]
    fn damping_counts_only_consecutive_equal_reports() {
        let mut damping = Damping::default();
        let policy = policy(2, 3);
        let mut report = |stored, reported| damping.record_report(INSTANCE, stored, reported, &policy);

        assert!(!report(Health::Passing, Health::Critical));
        assert!(!report(Health::Passing, Health::Critical));
        assert!(!report(Health::Passing, Health::Warning));
        assert!(!report(Health::Passing, Health::Warning));
        assert!(report(Health::Passing, Health::Warning));
        assert!(!report(Health::Warning, Health::Passing));
        assert!(report(Health::Warning, Health::Passing));
        assert!(!damping.record_report(INSTANCE, Health::Passing, Health::Critical, &policy));
        assert!(!damping.record_report(("web", "1", 2), Health::Passing, Health::Critical, &policy));
    }

    #[test]
    fn first_report_after_start_is_stored_immediately() {
        let mut damping = Damping::default();
        let policy = policy(5, 5);
        assert!(damping.record_report(INSTANCE, Health::Starting, Health::Critical, &policy));
    }

    #[test]
    fn streak_count_is_bounded() {
        let mut damping = Damping::default();
        let policy = policy(1, 2);

        for number in 0..STREAKS_MAX + 10 {
            let id = number.to_string();
            damping.record_report(("web", &id, 1), Health::Passing, Health::Critical, &policy);
        }
        assert_eq!(damping.streaks.len(), STREAKS_MAX);
    }
}
