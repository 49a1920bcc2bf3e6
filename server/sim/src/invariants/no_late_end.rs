//! An abandoned lease ends after its TTL, or one election timeout after the last change of leader
//! if that is later. It must not get a full TTL from every new leader. Leases are checked only if
//! all members were up and had complete records of renewals since the last use. A member that was
//! paused or cut off learns of grants and renewals late and counts the TTL from its return.

use std::collections::BTreeMap;

use tenure_harness::history::{Operation, Outcome, Request};

use super::no_early_expiry::{confirmed_ttl, lease_end_times};
use super::{CheckContext, Invariant};
use crate::member::ELECTION;

/// Deliberate delay of the leader after a lease's deadline, plus the interval at which it retries a
/// failed expiry.
const SLACK_MS: u64 = 200 + 500;
/// If the cluster writes for `STEADY_WRITES_MS` without a pause longer than `MAX_PAUSE_MS`, its leader was
/// able to remove expired leases, however slow disks and links are.
const STEADY_WRITES_MS: u64 = 1_500;
const MAX_PAUSE_MS: u64 = 300;

#[derive(Default)]
pub struct NoLateEnd {
    leaders: Vec<SeenLeader>,
    /// Times at which not every member had complete records of renewals.
    incomplete_ms: Vec<u64>,
    /// Times at which a member was paused.
    paused_ms: Vec<u64>,
    /// For each member, the times at which its applied index has changed, with that index.
    progress: BTreeMap<usize, Vec<(u64, u64)>>,
    checked_leases: usize,
}

/// A member that has led in a term.
struct SeenLeader {
    term: u64,
    member: usize,
    first_seen_ms: u64,
}

impl NoLateEnd {
    /// Returns the time of the last election up to `until_ms`, or 0 if there was none.
    fn last_election_ms(&self, until_ms: u64) -> u64 {
        let elections_ms = self.leaders.iter().map(|leader| leader.first_seen_ms);
        elections_ms.filter(|ms| *ms <= until_ms).max().unwrap_or(0)
    }

    /// Returns the last time up to `until_ms` at which a member reached what another had applied at
    /// `used_ms`.
    fn last_catch_up_ms(&self, used_ms: u64, until_ms: u64) -> Option<u64> {
        let earlier = self.progress.values().flatten().filter(|(ms, _)| *ms <= used_ms);
        let target = earlier.map(|(_, index)| *index).max()?;

        let arrivals =
            self.progress.values().filter_map(|steps| steps.iter().find(|(_, index)| *index >= target));
        arrivals.map(|(ms, _)| *ms).filter(|ms| *ms <= until_ms).max()
    }
}

impl Invariant for NoLateEnd {
    fn name(&self) -> &'static str {
        "abandoned leases expire on time"
    }

    /// Records for `check_final` when leaders were elected, when members were paused or applied
    /// entries, and when a member's lease deadlines were not synced with the leader.
    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for probe in context.running() {
            let leadership = *probe.handles.consensus.leadership().borrow();
            let term = leadership.term;
            let member = probe.member;
            let is_known = self.leaders.iter().any(|seen| seen.term == term && seen.member == member);
            if leadership.is_leader && !is_known {
                self.leaders.push(SeenLeader { term, member, first_seen_ms: context.now_ms });
            }

            let index = probe.applied;
            let steps = self.progress.entry(member).or_default();
            if steps.last().is_none_or(|(_, last)| *last != index) {
                steps.push((context.now_ms, index));
            }
        }

        let complete_members =
            context.running().filter(|probe| probe.handles.leases.record_status().complete).count();
        if complete_members < context.probes.len() && self.incomplete_ms.last() != Some(&context.now_ms) {
            self.incomplete_ms.push(context.now_ms);
        }

        if context.running().any(|probe| probe.paused) && self.paused_ms.last() != Some(&context.now_ms) {
            self.paused_ms.push(context.now_ms);
        }
        Ok(())
    }

    /// Checks that no abandoned lease outlived its deadline during a period of steady writes. Also
    /// counts the checked leases for the run's report.
    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let write_times_ms: Vec<u64> =
            context.history.revisions().map(|(_, commit)| commit.applied_at.ms).collect();
        for (lease, end) in lease_end_times(context.history) {
            let Some((used_ms, ttl_s)) =
                context.journal.recorder.read(|operations| last_use(operations, lease))
            else {
                continue;
            };
            let since_last_use = |ms: &u64| (used_ms..=end.ms).contains(ms);
            // Without complete records of renewals, a new leader may extend the lease.
            if self.incomplete_ms.iter().any(since_last_use) {
                continue;
            }

            // A member that was paused counts the TTL from its return.
            let paused_ms = self.paused_ms.iter().rfind(|ms| since_last_use(ms)).copied();
            let mut start_ms = paused_ms.unwrap_or(used_ms);

            let elected_ms = self.last_election_ms(end.ms);
            // Only leases that outlived a change of leader count for the run's report.
            if elected_ms > used_ms {
                self.checked_leases += 1;
                // The new leader may have needed the record of a member that was behind.
                start_ms = start_ms.max(self.last_catch_up_ms(used_ms, end.ms).unwrap_or(0));
            }
            let due_ms = start_ms + ttl_s.unsigned_abs() * 1_000;

            // A late expiry is a violation only if the cluster was able to write in the meantime.
            let latest_ms = due_ms.max(elected_ms) + ELECTION.as_millis() as u64 + SLACK_MS;
            let later_writes = write_times_ms.iter().copied().filter(|ms| latest_ms < *ms && *ms < end.ms);
            if let Some(start_ms) = steady_writes_start(later_writes) {
                return Err(format!(
                    "lease {lease:x} was due at {due_ms} ms, but expired at {} ms; the last election was \
                     at {elected_ms} ms, and writes succeeded from {start_ms} ms on",
                    end.ms
                ));
            }
        }
        Ok(())
    }

    fn abandoned_leases(&self) -> usize {
        self.checked_leases
    }
}

/// Returns the start of the first period of [`STEADY_WRITES_MS`] in which no two consecutive writes
/// were more than [`MAX_PAUSE_MS`] apart.
fn steady_writes_start(write_times_ms: impl Iterator<Item = u64>) -> Option<u64> {
    let mut start_ms = 0;
    let mut last_ms = 0;

    for ms in write_times_ms {
        if ms > last_ms + MAX_PAUSE_MS {
            start_ms = ms;
        }
        last_ms = ms;
        if last_ms - start_ms >= STEADY_WRITES_MS {
            return Some(start_ms);
        }
    }
    None
}

/// Returns the time of the lease's last acknowledged grant or renewal, and the TTL in seconds.
/// Returns `None` if the lease was revoked, or if the outcome of a renewal is unknown.
fn last_use(operations: &[Operation], lease: i64) -> Option<(u64, i64)> {
    let mut last = None;
    for operation in operations {
        let is_outcome_unknown = matches!(operation.outcome, Outcome::Unknown(_));
        match &operation.request {
            Request::Revoke { lease: revoked } if *revoked == lease => return None,
            Request::Renew { lease: renewed } if *renewed == lease && is_outcome_unknown => {
                return None;
            }
            _ => {}
        }

        if let Some((confirmed, ttl_s)) = confirmed_ttl(operation)
            && confirmed == lease
            && let Some(received) = operation.completed_at
        {
            last = last.max(Some((received.ms, ttl_s)));
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_was_cut_off_delays_a_lease_only_if_it_returns_before_the_end() {
        let current = vec![(0, 1), (100, 5), (900, 9)];
        let cut_off = vec![(0, 1), (700, 4), (800, 6), (900, 9)];
        let check = NoLateEnd { progress: [(0, current), (1, cut_off)].into(), ..NoLateEnd::default() };

        assert_eq!(check.last_catch_up_ms(200, 1_000), Some(800));
        assert_eq!(check.last_catch_up_ms(200, 750), Some(100));
    }
}
