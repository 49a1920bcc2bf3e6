//! Decides whether a cost still rises in the last third of a run.
//!
//! The run is cut into sixths. A quartile rises if, in the last sixth, it exceeds that of both
//! sixths of the middle third by the tolerance, and that of the fifth sixth by a quarter of the
//! tolerance. A cost rises if its lower and upper quartile both do. Spikes, sawteeth and growth that
//! has ended therefore pass.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::table::{format_number, table};

/// A measured quantity. Its tolerance is `share` of its value in the middle third, plus `slack`.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    name: &'static str,
    share: f64,
    slack: f64,
}

pub(super) const DISK: Cost = Cost { name: "disk MiB", share: 0.1, slack: 32.0 };
pub(super) const MEMORY: Cost = Cost { name: "memory MiB", share: 0.05, slack: 8.0 };
pub(super) const DESCRIPTORS: Cost = Cost { name: "descriptors", share: 0.05, slack: 5.0 };
pub(super) const KEYS: Cost = Cost { name: "keys", share: 0.02, slack: 20.0 };
pub(super) const LEASES: Cost = Cost { name: "leases", share: 0.02, slack: 20.0 };
pub(super) const RESTART: Cost = Cost { name: "restart ms", share: 0.25, slack: 200.0 };
pub(super) const CPU: Cost = Cost { name: "CPU µs per operation", share: 0.2, slack: 0.0 };

struct Series {
    cost: Cost,
    samples: Vec<(Duration, f64)>,
}

impl Series {
    /// Returns a quartile (1 to 3) of a sixth (1 to 6), or `None` if that has no samples.
    fn quartile(&self, run: Duration, sixth: u32, quartile: usize) -> Option<f64> {
        let window = run * (sixth - 1) / 6..run * sixth / 6;
        let samples = self.samples.iter().filter(|(time, _)| window.contains(time));
        let mut values: Vec<_> = samples.map(|(_, value)| *value).collect();

        values.sort_by(f64::total_cmp);
        values.get(values.len() * quartile / 4).copied()
    }

    /// Returns `None` if there are too few samples to decide.
    fn rises(&self, run: Duration) -> Option<bool> {
        let quartile_rises = |quartile| {
            let value = |sixth| self.quartile(run, sixth, quartile);
            let middle = value(3)?.max(value(4)?);
            let fifth = value(5)?;
            let last = value(6)?;

            let tolerance = middle * self.cost.share + self.cost.slack;
            Some(last > middle + tolerance && last > fifth + tolerance / 4.0)
        };
        Some(quartile_rises(1)? && quartile_rises(3)?)
    }
}

/// The samples of all costs, by name.
pub(super) struct Trends(BTreeMap<String, Series>);

impl Trends {
    pub(super) fn new() -> Self {
        // A run may end without any sample of these, which must not pass for level.
        Self([RESTART, CPU].map(|cost| (cost.name.to_owned(), Series { cost, samples: Vec::new() })).into())
    }

    /// Adds a sample of one member, or of the cluster.
    pub(super) fn add(&mut self, cost: Cost, member: Option<usize>, time: Duration, value: f64) {
        let name = member.map_or(cost.name.to_owned(), |number| format!("{} of m{number}", cost.name));
        self.0.entry(name).or_insert(Series { cost, samples: Vec::new() }).samples.push((time, value));
    }

    /// Returns a table of all costs, and a message for each that is not level.
    pub(super) fn report(&self, run: Duration) -> (String, Vec<String>) {
        let headers = ["median per sixth", "verdict", "1", "2", "3", "4", "5", "6"];
        let mut rows = Vec::new();
        let mut problems = Vec::new();

        for (name, series) in &self.0 {
            let problem = match series.rises(run) {
                Some(false) => None,
                Some(true) => Some("still rises"),
                None => Some("too few samples"),
            };
            problems.extend(problem.map(|problem| format!("{name}: {problem}")));

            let median = |sixth| series.quartile(run, sixth, 2).map_or("-".to_owned(), format_number);
            let mut row = vec![name.clone(), problem.unwrap_or("level").to_owned()];
            row.extend((1..=6).map(median));
            rows.push(row);
        }
        (table(&headers, &rows), problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn rises(cost: Cost, value_at: impl Fn(u64) -> u64) -> Option<bool> {
        let sample = |second| (Duration::from_secs(second), value_at(second) as f64);
        Series { cost, samples: (0..3600).step_by(10).map(sample).collect() }.rises(HOUR)
    }

    #[test]
    fn steady_growth_rises_for_every_cost() {
        for cost in [DISK, MEMORY, DESCRIPTORS, KEYS, LEASES, RESTART, CPU] {
            assert_eq!(rises(cost, |second| 500 + second), Some(true), "{}", cost.name);
            assert_eq!(rises(cost, |_| 500), Some(false), "{}", cost.name);
        }
    }

    #[test]
    fn slow_late_and_hidden_growth_rises() {
        assert_eq!(rises(KEYS, |second| 3000 + second / 10), Some(true));
        assert_eq!(rises(MEMORY, |second| 300 + second.saturating_sub(2700) / 10), Some(true));
        assert_eq!(rises(DISK, |second| 600 + second % 170 * 4 + second / 4), Some(true));
    }

    #[test]
    fn sawtooth_of_up_to_a_quarter_of_an_hour_is_level() {
        for period in (30..=900).step_by(7) {
            for phase in (0..period).step_by(29) {
                let sawtooth = |second| 600 + (second + phase) % period * 600 / period;
                assert_eq!(rises(DISK, sawtooth), Some(false), "period {period}, phase {phase}");
            }
        }
    }

    #[test]
    fn spikes_and_ended_growth_are_level() {
        assert_eq!(rises(CPU, |second| if second > 3300 { 900 } else { 300 }), Some(false));
        assert_eq!(rises(MEMORY, |second| second.min(2400)), Some(false));
    }

    #[test]
    fn report_names_rising_and_unmeasured_costs() {
        let mut trends = Trends::new();
        for second in 0..3600 {
            let time = Duration::from_secs(second);
            trends.add(CPU, None, time, 1.0);
            trends.add(DISK, Some(0), time, 1.0);
            trends.add(DISK, Some(1), time, second as f64);
        }
        assert_eq!(trends.report(HOUR).1, ["disk MiB of m1: still rises", "restart ms: too few samples"]);
    }
}
