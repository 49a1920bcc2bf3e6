//! The durations of recent calls, for the console. The registry's histograms cannot be read.

use std::sync::atomic::{AtomicU64, Ordering};

use super::registry::DEFAULT_BOUNDS as BOUNDS;

/// One counter per bound, and one for longer calls.
#[derive(Default)]
pub struct RecentCalls([AtomicU64; BOUNDS.len() + 1]);

/// The calls of one interval.
pub struct Calls([u64; BOUNDS.len() + 1]);

impl RecentCalls {
    pub fn record(&self, seconds: f64) {
        self.0[BOUNDS.partition_point(|bound| *bound < seconds)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the calls since the previous call of this method.
    pub fn take(&self) -> Calls {
        Calls(self.0.each_ref().map(|count| count.swap(0, Ordering::Relaxed)))
    }
}

impl Calls {
    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Estimates a quantile in seconds by interpolation within its bucket, at most the highest bound.
    /// Returns `None` if there are no calls.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.count() as f64;
        let mut lower = 0.0;
        for (&upper, count) in BOUNDS.iter().zip(self.0.map(|count| count as f64)) {
            if count >= rank && count > 0.0 {
                return Some(lower + (upper - lower) * rank / count);
            }
            rank -= count;
            lower = upper;
        }
        (self.count() > 0).then_some(lower)
    }
}
