//! Notices when this member did not run, as in a paused process. Renewals may have waited in its
//! sockets meanwhile, so the time of a stall counts against leases only after the member has run
//! long enough to read them.

use std::collections::VecDeque;
use std::time::Duration;

use tenure_state::Millis;

/// Interval at which a leader records that it runs.
pub(super) const TICK: Duration = Duration::from_millis(50);
/// Time between two ticks from which the member counts as stalled, in milliseconds.
const STALL_MS: u64 = 3 * TICK.as_millis() as u64;
/// Number of ticks after a stall until its time counts.
const RECOVERY_TICKS: usize = 10;

/// The times of the latest ticks, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Stalls(VecDeque<Millis>);

impl Stalls {
    pub fn starting_at(now: Millis) -> Stalls {
        Stalls([now].into())
    }

    pub fn tick(&mut self, now: Millis) {
        if self.0.len() > RECOVERY_TICKS {
            self.0.pop_front();
        }
        self.0.push_back(now);
    }

    /// Returns the start of the earliest stall from which the member has not recovered yet.
    pub fn stalled_since(&self, now: Millis) -> Option<Millis> {
        let following = self.0.iter().skip(1).chain([&now]);
        let stall = self.0.iter().zip(following).find(|(tick, next)| next.since(**tick) >= STALL_MS);
        stall.map(|(tick, _)| *tick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_detected_before_next_tick_and_cleared_on_recovery() {
        let mut stalls = Stalls::starting_at(Millis(0));
        stalls.tick(Millis(50));
        assert_eq!(stalls.stalled_since(Millis(120)), None);

        for now in (5_000..=5_500).step_by(50) {
            assert_eq!(stalls.stalled_since(Millis(now)), Some(Millis(50)));
            stalls.tick(Millis(now));
        }
        assert_eq!(stalls.stalled_since(Millis(5_500)), None);
    }

    #[test]
    fn stall_start_advances_under_continual_stalls() {
        let mut stalls = Stalls::default();
        for tick in 0..=100 {
            stalls.tick(Millis(200 * tick));
        }

        assert_eq!(stalls.stalled_since(Millis(20_000)), Some(Millis(18_000)));
    }
}
