//! Candidates that a member keeps refusing for lack of permission. They write no key, so an election
//! that has only such candidates would otherwise look unused.
//!
//! A candidate that cannot log in is never listed, because anyone could then raise alerts.

use std::collections::BTreeMap;

use tenure_proto::internal::RefusedCandidate;

use super::USER_CHARS_MAX;
use super::elections::LEADERLESS_MS;
use tenure_recipes::check;

/// Time without a refusal that ends a series. A client pauses for at most 5 s, but a load balancer
/// may spread its attempts over five members.
const GAP_MS: u64 = 30_000;
const SERIES_MAX: usize = 1_000;
/// Keeps one user from hiding the refusals of the others.
const SERIES_PER_USER_MAX: usize = 100;

/// The recent refusals at one member, by user and election. Times are those of a monotonic clock.
#[derive(Default)]
pub struct Refusals(BTreeMap<(String, String), Series>);

struct Series {
    first_ms: u64,
    last_ms: u64,
}

impl Refusals {
    /// Records that the authenticated `user` may not stand in `election`. Ignores an invalid name, and a
    /// new series beyond the limits.
    pub fn record(&mut self, user: &str, election: &str, now_ms: u64) {
        if check::name("election", election).is_err() {
            return;
        }
        self.remove_ended(now_ms);

        let key: (String, String) = (user.chars().take(USER_CHARS_MAX).collect(), election.to_owned());
        if let Some(series) = self.0.get_mut(&key) {
            series.last_ms = now_ms;
        } else if self.has_room_for(&key.0) {
            self.0.insert(key, Series { first_ms: now_ms, last_ms: now_ms });
        }
    }

    /// Returns the series that continue, and have lasted too long for a try by hand.
    pub fn persistent(&mut self, now_ms: u64, now_unix_ms: i64) -> Vec<RefusedCandidate> {
        self.remove_ended(now_ms);

        let is_long = |series: &Series| series.last_ms >= series.first_ms + LEADERLESS_MS.unsigned_abs();
        let long = self.0.iter().filter(|(_, series)| is_long(series));
        long.map(|((user, election), series)| RefusedCandidate {
            election: election.clone(),
            user: user.clone(),
            since_unix_ms: now_unix_ms.saturating_sub_unsigned(now_ms.saturating_sub(series.first_ms)),
        })
        .collect()
    }

    fn remove_ended(&mut self, now_ms: u64) {
        self.0.retain(|_, series| now_ms < series.last_ms + GAP_MS);
    }

    fn has_room_for(&self, user: &str) -> bool {
        self.0.len() < SERIES_MAX
            && self.0.keys().filter(|(other, _)| other == user).count() < SERIES_PER_USER_MAX
    }
}
