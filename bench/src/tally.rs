//! Counts latencies by kind of response, and failures by code, while a run is in progress.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::failure::Failure;

/// Upper bound of latencies in microseconds. Histograms cover 1 µs to 10 minutes with three
/// significant digits; longer latencies count as 10 minutes.
const LATENCY_US_MAX: u64 = 600_000_000;

/// Latency histograms by kind of response (such as `grant` and `revoke`), and failures by code.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    pub(crate) kinds: Vec<(&'static str, Histogram<u64>)>,
    pub(crate) errors: Errors,
}

/// Failures by code: their number, and the message of the first one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Errors(pub(crate) BTreeMap<&'static str, (u64, String)>);

impl Counts {
    /// Records one latency, clamped to the range of the histogram.
    pub(crate) fn record(&mut self, kind: &'static str, latency: Duration) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.histogram(kind).saturating_record(latency_us.max(1));
    }

    /// Returns one histogram of all kinds.
    pub(crate) fn all(&self) -> Histogram<u64> {
        let mut sum = empty_histogram();
        for (_, histogram) in &self.kinds {
            sum.add(histogram).expect("all histograms have the same bounds");
        }
        sum
    }

    /// Returns the histogram of `kind`, and creates it on first use.
    fn histogram(&mut self, kind: &'static str) -> &mut Histogram<u64> {
        let index = self.kinds.iter().position(|(name, _)| *name == kind).unwrap_or_else(|| {
            self.kinds.push((kind, empty_histogram()));
            self.kinds.len() - 1
        });
        &mut self.kinds[index].1
    }
}

impl Errors {
    /// Counts `count` failures. Only the first message of each code is kept.
    pub(crate) fn add(&mut self, failure: &Failure, count: u64) {
        let (total, _) = self.0.entry(failure.code).or_insert_with(|| (0, failure.message.clone()));
        *total += count;
    }

    pub(crate) fn merge(&mut self, other: Self) {
        for (code, (count, example)) in other.0 {
            self.add(&Failure { code, message: example }, count);
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Returns the most frequent failure, with the message of its first occurrence.
    pub(crate) fn most_frequent(&self) -> Option<Failure> {
        let (code, (_, message)) = self.0.iter().max_by_key(|(_, (count, _))| *count)?;
        Some(Failure { code, message: message.clone() })
    }
}

pub(crate) fn empty_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("constant bounds are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(counts: &Counts, kind: &str) -> u64 {
        counts.kinds.iter().find(|(name, _)| *name == kind).map_or(0, |(_, histogram)| histogram.len())
    }

    #[test]
    fn responses_are_counted_by_kind_and_failures_by_code() {
        let mut counts = Counts::default();
        for number in 0..100 {
            counts.record(if number % 2 == 0 { "grant" } else { "revoke" }, Duration::from_micros(number));
            counts.errors.add(&Failure::status("14", "gone"), 1);
        }

        assert_eq!((count(&counts, "grant"), count(&counts, "revoke"), count(&counts, "put")), (50, 50, 0));
        assert_eq!((counts.all().len(), counts.all().max(), counts.all().min()), (100, 99, 1));
        assert_eq!(counts.errors.total(), 100);
        assert_eq!(counts.errors.most_frequent(), Some(Failure::status("14", "gone")));
    }

    #[test]
    fn latencies_above_the_maximum_are_clamped() {
        let mut counts = Counts::default();
        counts.record("put", Duration::from_hours(24));
        assert_eq!(count(&counts, "put"), 1);
        assert!(counts.all().max() >= LATENCY_US_MAX);
    }
}
