//! Limits the log lines about slow operations (`--warning-apply-duration` and others) to one per
//! second. A member in trouble is slow in everything it does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Stopwatch;

/// Minimum time between two lines.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

pub struct SlowLog {
    threshold: Duration,
    stopwatch: Stopwatch,
    /// Milliseconds after `stopwatch` until which no line is written.
    silent_until_ms: AtomicU64,
    suppressed: AtomicU64,
}

impl SlowLog {
    pub fn new(threshold: Duration) -> SlowLog {
        let silent_until_ms = AtomicU64::new(0);
        let suppressed = AtomicU64::new(0);
        SlowLog { threshold, stopwatch: Stopwatch::start(), silent_until_ms, suppressed }
    }

    pub fn threshold(&self) -> Duration {
        self.threshold
    }

    pub fn is_slow(&self, elapsed: Duration) -> bool {
        elapsed > self.threshold
    }

    /// Applies the rate limit. Returns `None` if the caller must not log now; otherwise returns the
    /// number of warnings suppressed since the last one was logged.
    pub fn try_log(&self) -> Option<u64> {
        self.try_log_at(self.stopwatch.elapsed())
    }

    /// Starts a new silent interval if the previous one has ended, and returns the number of warnings
    /// suppressed in it. Otherwise counts this warning as suppressed and returns `None`.
    fn try_log_at(&self, now: Duration) -> Option<u64> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let now_ms = ms(now);
        let next_ms = ms(now + LOG_INTERVAL);

        let advance_if_due = |until_ms| (now_ms >= until_ms).then_some(next_ms);
        match self.silent_until_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, advance_if_due) {
            Ok(_) => Some(self.suppressed.swap(0, Ordering::Relaxed)),
            Err(_) => {
                self.suppressed.fetch_add(1, Ordering::Relaxed);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_log_is_rate_limited_and_counts_suppressed_lines() {
        let slow = SlowLog::new(Duration::from_millis(100));
        assert!(!slow.is_slow(Duration::from_millis(100)) && slow.is_slow(Duration::from_millis(101)));

        let results = [0, 1, 999, 1_000, 2_500].map(|ms| slow.try_log_at(Duration::from_millis(ms)));
        assert_eq!(results, [Some(0), None, None, Some(2), Some(0)]);
    }
}
