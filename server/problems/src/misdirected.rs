//! Notices clients that keep calling this member for another cluster. They get no lock and lead nothing,
//! and only their own logs would show that.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::{Code, Problem};

/// Time for which the calls must go on. With the default TTL, a client has followed much earlier.
const PERSISTENT_MS: u64 = 60_000;
/// Time without a call after which the clients count as gone.
const QUIET_MS: u64 = 30_000;
const CLUSTERS_MAX: usize = 16;

/// The first and the last time of the calls for each other cluster.
#[derive(Default)]
pub struct MisdirectedCalls(BTreeMap<u64, RangeInclusive<u64>>);

impl MisdirectedCalls {
    pub fn record(&mut self, cluster: u64, now_ms: u64) {
        self.0.retain(|_, times| now_ms <= times.end() + QUIET_MS);
        if self.0.len() < CLUSTERS_MAX || self.0.contains_key(&cluster) {
            let first_ms = self.0.get(&cluster).map_or(now_ms, |times| *times.start());
            self.0.insert(cluster, first_ms..=now_ms);
        }
    }

    pub fn problem(&self, member: &str, now_ms: u64) -> Option<Problem> {
        let (cluster, _) = self.0.iter().find(|(_, times)| {
            times.end() - times.start() >= PERSISTENT_MS && now_ms <= times.end() + QUIET_MS
        })?;
        let predicate = format!("keeps refusing clients of another cluster, {cluster:x}, which cannot work");
        Some(Problem::new(Code::MisdirectedClients, member, predicate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(times_s: &[u64]) -> MisdirectedCalls {
        let mut calls = MisdirectedCalls::default();
        times_s.iter().for_each(|time_s| calls.record(0xab, time_s * 1_000));
        calls
    }

    #[test]
    fn only_calls_that_go_on_for_a_minute_are_a_problem() {
        assert_eq!(calls(&[0, 20, 40, 59]).problem("m", 60_000), None);
        assert_eq!(calls(&[0, 20, 51, 70]).problem("m", 70_000), None);

        let lasting = calls(&[0, 20, 40, 60]);
        assert!(lasting.problem("m", 90_000).unwrap().predicate.contains("another cluster, ab"));
        assert_eq!(lasting.problem("m", 90_001), None);
    }

    #[test]
    fn further_clusters_displace_none() {
        let mut calls = calls(&[0, 20, 40]);
        (0..100).for_each(|cluster| calls.record(cluster, 50_000));
        calls.record(0xab, 60_000);
        assert_eq!((calls.0.len(), calls.problem("m", 60_000).is_some()), (CLUSTERS_MAX, true));
    }
}
