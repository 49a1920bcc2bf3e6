//! Moves the leadership to the voter with the highest `--leader-priority`.
//!
//! Priorities do not affect elections. A voter that must never lead could hold the only surviving
//! copy of an entry, and a live majority would then have no leader. So any voter may win, and then
//! hands over to a preferred one that has kept up for a while.

use std::collections::BTreeMap;

use tenure_data::ids::MemberId;

use super::{Members, is_connected};
use crate::raft::Follower;

/// Number of election timeouts for which a preferred voter must keep up before it is asked to lead.
const PROBATION_TIMEOUTS: u64 = 10;
/// Maximum number of times that the probation of a voter is doubled.
const DOUBLINGS_MAX: u32 = 6;
/// Number of election timeouts after which a transfer counts as successful. If the voter is on
/// probation again earlier, it failed to lead, and its probation is doubled.
const SUCCESS_TIMEOUTS: u64 = 600;

impl Members {
    /// While this member leads, hands over to a voter with a higher priority once that is ready.
    pub async fn follow_priorities(self) {
        let election_timeout = self.settings.election_timeout;
        let mut probation = Probation::new(election_timeout.as_millis() as u64);
        let mut leadership = self.consensus.leadership();

        while let Ok(term) = leadership.wait_for(|state| state.is_leader).await.map(|state| state.term) {
            tokio::time::sleep(election_timeout).await;

            // Samples are taken under the lock, so that none is stale after a membership change.
            let _guard = self.change_lock.lock().await;
            let sample = Sample {
                term,
                now_ms: self.clock.now_ms(),
                last_index: self.consensus.progress().last,
                preferred: self.preferred_voters(),
            };
            let Some(to) = probation.choose_successor(&sample) else { continue };

            tracing::info!(to = %MemberId(to), "transferring leadership to a voter with a higher priority");
            if let Err(error) = self.transfer_leadership(to).await {
                tracing::warn!(to = %MemberId(to), ?error, "cannot transfer leadership to the preferred voter; retrying later");
            }
        }
    }

    /// Returns the voter with the highest priority, if that is higher than the priority of `member`.
    /// Only the leader, or a member that has just led, knows the priorities.
    pub fn preferred_over(&self, member: u64) -> Option<u64> {
        let priority = |id: &u64| self.consensus.priority_of(*id);
        let preferred = self.consensus.voters().into_iter().max_by_key(priority)?;
        (priority(&preferred) > priority(&member)).then_some(preferred)
    }

    /// Returns the voters that have a higher priority than this member, and are connected to it in
    /// both directions. Returns none if this member does not lead.
    fn preferred_voters(&self) -> BTreeMap<u64, Follower> {
        let own_priority = self.consensus.priority();
        let voters = self.consensus.voters();

        let mut followers = self.consensus.followers().unwrap_or_default();
        followers.retain(|id, follower| {
            let is_reachable = follower.is_linked && is_connected(follower, self.settings.election_timeout);
            voters.contains(id) && follower.priority > own_priority && is_reachable
        });
        followers
    }
}

/// The leader's view of the cluster at one moment.
struct Sample {
    term: u64,
    now_ms: u64,
    last_index: u64,
    /// The reachable voters with a higher priority than the leader's.
    preferred: BTreeMap<u64, Follower>,
}

/// A period in which a voter has kept up without interruption.
#[derive(Clone, Copy)]
struct Streak {
    start_ms: u64,
    /// The leader's last index at the start.
    start_index: u64,
}

/// The last time that a voter was asked to lead.
#[derive(Clone, Copy)]
struct Attempt {
    at_ms: u64,
    /// Number of doublings of the probation that preceded the attempt.
    doublings: u32,
}

/// Decides from successive samples when a preferred voter may lead. Pure.
#[derive(Default)]
struct Probation {
    election_ms: u64,
    /// The term and the leader's last index at the previous sample.
    previous: (u64, u64),
    streaks: BTreeMap<u64, Streak>,
    /// Kept across terms, because a voter that fails as the leader is noticed in a later term.
    attempts: BTreeMap<u64, Attempt>,
}

impl Probation {
    fn new(election_ms: u64) -> Probation {
        Probation { election_ms, ..Probation::default() }
    }

    /// Records a sample, and returns the voter that should be asked to lead now. Choosing a voter
    /// records the attempt and restarts the probation of all voters.
    fn choose_successor(&mut self, sample: &Sample) -> Option<u64> {
        self.update_streaks(sample);

        let priority = |id: &u64| sample.preferred[id].priority;
        let highest = self.streaks.keys().map(priority).max()?;
        let passed =
            self.streaks.iter().filter(|(id, streak)| self.has_passed(**id, streak, sample, highest));
        let (&id, streak) = passed.max_by_key(|(id, _)| priority(id))?;

        let attempt = Attempt { at_ms: sample.now_ms, doublings: self.doublings(id, streak) };
        self.attempts.insert(id, attempt);
        self.streaks.clear();
        Some(id)
    }

    /// Returns whether voter `id` has kept up for its whole probation and is ready to lead.
    /// `highest_priority` is the highest among the voters that are keeping up.
    fn has_passed(&self, id: u64, streak: &Streak, sample: &Sample, highest_priority: u32) -> bool {
        let voter = &sample.preferred[&id];

        let mut periods: u64 = 1 << self.doublings(id, streak);
        if voter.priority < highest_priority {
            // A better voter may be about to pass. Waiting a little for it saves a second transfer.
            periods += 1;
        }
        let probation_ms = periods * PROBATION_TIMEOUTS * self.election_ms;
        let has_waited = sample.now_ms - streak.start_ms >= probation_ms;

        // A voter that is still applying a backlog could not serve as the leader.
        has_waited && voter.stored >= streak.start_index
    }

    /// Starts or continues the streak of each voter that has the entries of the previous sample, and
    /// ends all other streaks.
    fn update_streaks(&mut self, sample: &Sample) {
        let (previous_term, previous_index) = self.previous;
        self.previous = (sample.term, sample.last_index);
        if previous_term != sample.term {
            self.streaks.clear();
        }

        let new_streak = Streak { start_ms: sample.now_ms, start_index: sample.last_index };
        let keeping_up = sample.preferred.iter().filter(|(_, voter)| voter.matched >= previous_index);
        self.streaks =
            keeping_up.map(|(id, _)| (*id, *self.streaks.get(id).unwrap_or(&new_streak))).collect();
    }

    /// Returns how often the probation that began with `streak` is doubled. A streak that starts
    /// soon after a transfer to this voter means that the transfer failed, which adds one doubling.
    fn doublings(&self, id: u64, streak: &Streak) -> u32 {
        let has_failed =
            |attempt: &&Attempt| streak.start_ms < attempt.at_ms + SUCCESS_TIMEOUTS * self.election_ms;
        self.attempts
            .get(&id)
            .filter(has_failed)
            .map_or(0, |attempt| DOUBLINGS_MAX.min(attempt.doublings + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader that appends 100 entries and takes one sample per second.
    struct Leader {
        probation: Probation,
        term: u64,
        second: u64,
    }

    impl Leader {
        fn new() -> Leader {
            Leader { probation: Probation::new(1_000), term: 1, second: 0 }
        }

        /// Samples for up to `seconds`. The voters' ids are also their priorities, and their logs
        /// and stores lag by the given numbers of entries. Returns the successor and the wait.
        fn run(&mut self, seconds: u64, voters: &[(u32, u64, u64)]) -> Option<(u64, u64)> {
            (0..seconds).find_map(|waited| {
                self.second += 1;
                let last_index = 100 * self.second;
                let voter = |&(priority, log_lag, store_lag): &(u32, u64, u64)| {
                    let matched = last_index.saturating_sub(log_lag);
                    let stored = last_index.saturating_sub(store_lag);
                    (u64::from(priority), Follower { matched, stored, priority, ..Follower::default() })
                };

                let preferred = voters.iter().map(voter).collect();
                let sample = Sample { term: self.term, now_ms: 1_000 * self.second, last_index, preferred };
                Some((self.probation.choose_successor(&sample)?, waited))
            })
        }
    }

    #[test]
    fn transfer_targets_the_caught_up_voter_with_the_highest_priority() {
        assert_eq!(Leader::new().run(99, &[(1, 0, 0), (2, 50, 300)]), Some((2, 10)));
        assert_eq!(Leader::new().run(99, &[(1, 0, 0), (2, 150, 150)]), Some((1, 10)));
        assert_eq!(Leader::new().run(99, &[(1, 0, 0), (2, 0, 5_000)]), Some((1, 20)));
    }

    #[test]
    fn transfer_waits_for_a_higher_priority_voter_that_connects_later() {
        let mut leader = Leader::new();
        assert_eq!(leader.run(3, &[(1, 0, 0)]), None);
        assert_eq!(leader.run(99, &[(1, 0, 0), (2, 0, 0)]), Some((2, 10)));
    }

    #[test]
    fn voter_absence_or_new_term_restarts_the_transfer_delay() {
        let mut leader = Leader::new();
        assert_eq!(leader.run(9, &[(1, 0, 0)]), None);
        assert_eq!(leader.run(1, &[]), None);
        assert_eq!(leader.run(9, &[(1, 0, 0)]), None);

        leader.term += 1;
        assert_eq!(leader.run(99, &[(1, 0, 0)]), Some((1, 10)));
    }

    #[test]
    fn failed_leadership_transfer_doubles_the_retry_delay() {
        let mut leader = Leader::new();
        for wait in [10, 20, 40, 80, 160, 320, 640, 640] {
            assert_eq!(leader.run(999, &[(2, 0, 0)]), Some((2, wait)));
        }

        // Another voter takes over meanwhile, and the failures are forgotten after ten minutes.
        assert_eq!(leader.run(999, &[(1, 0, 0), (2, 0, 0)]), Some((1, 20)));
        assert_eq!(leader.run(600, &[]), None);
        assert_eq!(leader.run(999, &[(2, 0, 0)]), Some((2, 10)));
    }
}
