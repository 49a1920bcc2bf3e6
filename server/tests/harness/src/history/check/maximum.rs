//! The running maximum of values that clients observed, such as revisions or terms.

use crate::history::Moment;

/// The observations that raised the maximum, ordered by moment and so also by value.
pub struct Maximum<T>(Vec<(Moment, T)>);

impl<T: Copy + Default + Ord> Maximum<T> {
    /// Computes the maximum of observations in any order.
    pub fn new(observations: impl Iterator<Item = (Moment, T)>) -> Maximum<T> {
        let mut observations: Vec<(Moment, T)> = observations.collect();
        observations.sort_unstable();

        let mut records: Vec<(Moment, T)> = Vec::new();
        for (moment, value) in observations {
            if records.last().is_none_or(|(_, highest)| *highest < value) {
                records.push((moment, value));
            }
        }
        Maximum(records)
    }

    /// Returns the highest value observed before `moment`, or 0 if there was none.
    pub fn before(&self, moment: Moment) -> T {
        let count = self.0.partition_point(|(observed_at, _)| *observed_at < moment);
        self.0[..count].last().map(|(_, value)| *value).unwrap_or_default()
    }

    /// Returns the first moment at which `value` or a higher one was observed.
    pub fn reached_at(&self, value: T) -> Option<Moment> {
        let index = self.0.partition_point(|(_, observed)| *observed < value);
        self.0.get(index).map(|(moment, _)| *moment)
    }
}
