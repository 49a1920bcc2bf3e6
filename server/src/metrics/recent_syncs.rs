//! The duration of the log's recent syncs, by which a slow disk is recognised. Each second counts
//! once, because a disk completes far more syncs per second while it is quick than once it is slow.

use std::collections::VecDeque;
use std::time::Duration;

/// The time that counts, in seconds. It is extended if it has too few syncs.
const WINDOW_S: u64 = 20;
const WINDOW_MAX_S: u64 = 300;
const SYNCS_MIN: u32 = 5;

/// The seconds in which a sync has ended, the oldest first.
#[derive(Default)]
pub struct RecentSyncs(VecDeque<Second>);

struct Second {
    at_s: u64,
    syncs: u32,
    total: Duration,
}

impl RecentSyncs {
    pub fn record(&mut self, now_s: u64, duration: Duration) {
        if let Some(second) = self.0.back_mut().filter(|second| second.at_s == now_s) {
            second.syncs += 1;
            second.total += duration;
            return;
        }

        self.0.retain(|second| second.at_s + WINDOW_MAX_S > now_s);
        self.0.push_back(Second { at_s: now_s, syncs: 1, total: duration });
    }

    /// Returns the mean of the seconds' averages, or zero if there were too few syncs. Omits the
    /// slowest of several seconds, because one stall does not make a disk slow.
    pub fn average(&self, now_s: u64) -> Duration {
        let mut syncs = 0;
        let mut averages = Vec::new();
        for second in self.0.iter().rev() {
            let window_s = if syncs < SYNCS_MIN { WINDOW_MAX_S } else { WINDOW_S };
            if second.at_s + window_s <= now_s {
                break;
            }
            syncs += second.syncs;
            averages.push(second.total / second.syncs);
        }
        if syncs < SYNCS_MIN {
            return Duration::ZERO;
        }

        averages.sort_unstable();
        let count = (averages.len() - 1).max(1);
        averages[..count].iter().sum::<Duration>() / count as u32
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    /// Records syncs of `ms` that follow one another without a pause.
    fn sync_throughout(recent: &mut RecentSyncs, seconds: Range<u64>, ms: u64) {
        for at_ms in (seconds.start * 1_000..seconds.end * 1_000).step_by(ms as usize) {
            recent.record(at_ms / 1_000, Duration::from_millis(ms));
        }
    }

    #[test]
    fn busy_disk_is_judged_anew_within_seconds() {
        let mut recent = RecentSyncs::default();
        sync_throughout(&mut recent, 0..400, 1);
        sync_throughout(&mut recent, 400..408, 400);
        assert!(recent.average(408) > LIMIT);

        sync_throughout(&mut recent, 408..428, 1);
        assert_eq!(recent.average(428), Duration::from_millis(1));
        assert_eq!(recent.0.len() as u64, WINDOW_MAX_S);
    }

    #[test]
    fn one_stall_among_few_syncs_is_ignored() {
        let mut recent = RecentSyncs::default();
        for (at_s, ms) in [(0, 2), (10, 2), (20, 1_900), (30, 2), (40, 2)] {
            recent.record(at_s, Duration::from_millis(ms));
        }

        assert_eq!(recent.average(40), Duration::from_millis(2));
    }

    #[test]
    fn rare_slow_syncs_count_for_five_minutes() {
        let mut recent = RecentSyncs::default();
        for at_s in [0, 50, 100, 150, 200] {
            assert_eq!(recent.average(at_s), Duration::ZERO);
            recent.record(at_s, 4 * LIMIT);
        }

        assert_eq!([299, 300].map(|now_s| recent.average(now_s)), [4 * LIMIT, Duration::ZERO]);
    }
}
