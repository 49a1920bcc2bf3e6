//! This member's recent past, kept in memory so that the console has charts and times as soon as it
//! is opened. Every list is bounded and drops its oldest entry.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::metrics::Calls;

/// Number of samples; 15 minutes at the sampler's interval.
const SAMPLES_MAX: usize = 180;
const LEADERS_MAX: usize = 50;
/// Number of seconds with writes whose revisions have a time; at least nine hours.
const MARKS_MAX: usize = 1 << 15;

#[derive(Default)]
pub struct Activity {
    samples: VecDeque<Sample>,
    leaders: VecDeque<LeaderChange>,
    /// In order of revision.
    marks: VecDeque<Mark>,
}

/// Measurements of one interval, which ends at `unix_ms`.
struct Sample {
    unix_ms: u64,
    requests_per_s: f64,
    /// Latencies in seconds; `None` without requests.
    median_s: Option<f64>,
    p99_s: Option<f64>,
    data_bytes: u64,
}

struct LeaderChange {
    unix_ms: u64,
    /// `None` if this member lost its leader.
    leader: Option<u64>,
}

/// The time of all revisions after the previous mark, up to and including `revision`.
struct Mark {
    revision: i64,
    /// 0 if unknown.
    unix_ms: u64,
}

impl Activity {
    /// Records the `calls` that were completed in the last `interval_ms`, and the size of the data.
    pub fn record_sample(&mut self, unix_ms: u64, interval_ms: u64, calls: &Calls, data_bytes: u64) {
        let sample = Sample {
            unix_ms,
            requests_per_s: calls.count() as f64 * 1_000.0 / interval_ms.max(1) as f64,
            median_s: calls.quantile(0.5),
            p99_s: calls.quantile(0.99),
            data_bytes,
        };
        push(&mut self.samples, sample, SAMPLES_MAX);
    }

    /// Records the current leader if it has changed.
    pub fn record_leader(&mut self, unix_ms: u64, leader: Option<u64>) {
        if self.leaders.back().is_none_or(|last| last.leader != leader) {
            push(&mut self.leaders, LeaderChange { unix_ms, leader }, LEADERS_MAX);
        }
    }

    /// Records the time of the revisions since the last call, up to `revision`. 0 means unknown.
    pub fn record_revision(&mut self, unix_ms: u64, revision: i64) {
        if self.marks.back().is_none_or(|last| last.revision < revision) {
            push(&mut self.marks, Mark { revision, unix_ms }, MARKS_MAX);
        }
    }

    /// Returns the time of a revision in Unix milliseconds, or 0 if it is unknown.
    pub fn time_of(&self, revision: i64) -> u64 {
        // The first mark has no lower bound, so it dates nothing.
        let index = self.marks.partition_point(|mark| mark.revision < revision);
        self.marks.get(index).filter(|_| index > 0).map_or(0, |mark| mark.unix_ms)
    }

    /// Builds the body of `/ui/activity`. Ids are strings, as in the JSON API.
    pub fn to_json(&self) -> Value {
        let samples = self.samples.iter().map(|sample| {
            json!({
                "unix_ms": sample.unix_ms,
                "requests_per_s": sample.requests_per_s,
                "median_s": sample.median_s,
                "p99_s": sample.p99_s,
                "data_bytes": sample.data_bytes,
            })
        });
        let leaders = self.leaders.iter().map(
            |change| json!({ "unix_ms": change.unix_ms, "leader": change.leader.map(|id| id.to_string()) }),
        );
        json!({ "samples": samples.collect::<Value>(), "leaders": leaders.collect::<Value>() })
    }
}

fn push<T>(list: &mut VecDeque<T>, entry: T, length_max: usize) {
    if list.len() == length_max {
        list.pop_front();
    }
    list.push_back(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_observed_revisions_have_times() {
        let mut activity = Activity::default();
        for (unix_ms, revision) in [(1_000, 5), (2_000, 8), (3_000, 8), (0, 20), (9_000, 21)] {
            activity.record_revision(unix_ms, revision);
        }

        let times = [5, 6, 8, 9, 20, 21, 22].map(|revision| activity.time_of(revision));
        assert_eq!(times, [0, 2_000, 2_000, 0, 0, 9_000, 0]);

        for revision in (22..).take(MARKS_MAX) {
            activity.record_revision(10_000, revision);
        }
        assert_eq!(
            (activity.marks.len(), activity.time_of(21), activity.time_of(23)),
            (MARKS_MAX, 0, 10_000)
        );
    }

    #[test]
    fn activity_sample_covers_only_its_interval() {
        let recent = crate::metrics::RecentCalls::default();
        (0..100).for_each(|number| recent.record(if number < 90 { 0.75 } else { 11.0 }));
        let mut activity = Activity::default();
        activity.record_sample(7, 5_000, &recent.take(), 42);
        activity.record_sample(8, 5_000, &recent.take(), 42);

        let samples = &activity.to_json()["samples"];
        assert_eq!(samples[0]["requests_per_s"], 20.0);
        assert_eq!(samples[0]["median_s"], 0.5 + 25.0 / 90.0);
        assert_eq!(samples[0]["p99_s"], 10.0, "limited to the highest bound");
        assert_eq!(samples[1]["median_s"], Value::Null);
    }
}
