//! Storage of a histogram: one counter per bucket, so that a measurement takes two additions and no
//! memory.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::HistogramFn;

/// Default bucket bounds in seconds: fine-grained where most responses are, with a bound at each
/// limit that etcd's alerts use.
const DEFAULT_BOUNDS: &[f64] =
    &[0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Bounds of histograms that do not count seconds, or need other ones.
const CUSTOM_BOUNDS: &[(&str, &[f64])] = &[
    (super::consensus::BATCH_ENTRIES, &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0]),
    (super::disk::LOG_BATCH_ENTRIES, &[1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0]),
    (
        super::leases::TTL,
        &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16384.0],
    ),
    (super::leases::LATENESS, &[0.2, 0.225, 0.25, 0.3, 0.4, 0.5, 0.75, 1.0, 2.0, 5.0, 10.0, 30.0]),
];

pub struct Buckets {
    bounds: &'static [f64],
    /// One counter per bound, and one for greater values.
    counts: Box<[AtomicU64]>,
    /// Bits of a floating-point number.
    sum: AtomicU64,
}

/// Content of a histogram at one moment.
#[derive(Clone, Default)]
pub struct Snapshot {
    /// Each bound with the number of values up to it.
    pub cumulative: Vec<(f64, u64)>,
    pub count: u64,
    pub sum: f64,
}

impl Snapshot {
    /// Adds the values of a histogram with the same bounds.
    pub fn plus(mut self, other: Snapshot) -> Snapshot {
        for ((_, count), (_, other_count)) in self.cumulative.iter_mut().zip(other.cumulative) {
            *count += other_count;
        }
        Snapshot { count: self.count + other.count, sum: self.sum + other.sum, ..self }
    }

    /// Returns the values that were recorded after an `earlier` snapshot of the same histogram.
    pub fn since(mut self, earlier: &Snapshot) -> Snapshot {
        for ((_, count), (_, earlier_count)) in self.cumulative.iter_mut().zip(&earlier.cumulative) {
            *count = count.saturating_sub(*earlier_count);
        }
        Snapshot { count: self.count.saturating_sub(earlier.count), sum: self.sum - earlier.sum, ..self }
    }

    /// Estimates a quantile by interpolation within its bucket, at most the highest bound. Returns
    /// `None` if there are no values.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        if self.count == 0 {
            return None;
        }

        let rank = quantile * self.count as f64;
        let mut lower_bound = 0.0;
        let mut lower_count = 0.0;
        for &(bound, count) in &self.cumulative {
            let count = count as f64;
            if count >= rank && count > lower_count {
                // Interpolate linearly within the bucket.
                let offset = (bound - lower_bound) * (rank - lower_count) / (count - lower_count);
                return Some(lower_bound + offset);
            }
            lower_bound = bound;
            lower_count = count;
        }
        Some(lower_bound)
    }
}

impl Buckets {
    /// Creates an empty histogram with the bucket bounds of the metric `name`.
    pub fn for_metric(name: &str) -> Buckets {
        let custom = CUSTOM_BOUNDS.iter().find(|(metric, _)| *metric == name);
        let bounds = custom.map_or(DEFAULT_BOUNDS, |(_, bounds)| bounds);
        Buckets {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    pub fn read(&self) -> Snapshot {
        let mut count = 0;
        let mut cumulative = Vec::with_capacity(self.bounds.len());
        for (bound, bucket) in self.bounds.iter().zip(&self.counts) {
            count += bucket.load(Ordering::Relaxed);
            cumulative.push((*bound, count));
        }

        // The last bucket holds the values above the highest bound.
        count += self.counts[self.bounds.len()].load(Ordering::Relaxed);
        Snapshot { cumulative, count, sum: f64::from_bits(self.sum.load(Ordering::Relaxed)) }
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);

        let add = |sum| Some((f64::from_bits(sum) + value).to_bits());
        // The closure always returns a value, so this cannot fail.
        let _ = self.sum.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_inclusive() {
        let buckets = Buckets::for_metric("of_seconds");
        for value in [0.5, 0.500_1, 0.0, 11.0] {
            buckets.record(value);
        }

        let snapshot = buckets.read();
        let up_to =
            |bound| snapshot.cumulative.iter().find(|(other, _)| *other == bound).map(|(_, count)| *count);
        assert_eq!((up_to(0.25), up_to(0.5), up_to(1.0), up_to(10.0)), (Some(1), Some(2), Some(3), Some(3)));
        assert_eq!((snapshot.count, snapshot.sum), (4, 12.000_1));
    }

    #[test]
    fn bucket_bounds_are_sorted() {
        for (name, bounds) in CUSTOM_BOUNDS.iter().chain([&("seconds", DEFAULT_BOUNDS)]) {
            assert!(bounds.is_sorted(), "{name}");
        }
    }
}
