//! The network's round trip between a leader and a follower. The leader measures it with its
//! heartbeats and sends it along, so that the follower can tell clients what forwarding costs.

use std::time::Duration;

use super::Consensus;

/// Number of heartbeats before there is an estimate. The first ones include handshakes.
const SAMPLES_MIN: u8 = 3;
/// A slower heartbeat raises the estimate by this fraction of the estimate at most.
const RISE_DIVISOR: u32 = 32;

/// An estimate that follows the fastest recent heartbeats, so that load does not pass for distance.
#[derive(Default)]
pub struct Distance {
    round_trip: Duration,
    samples: u8,
}

impl Distance {
    pub fn record(&mut self, round_trip: Duration) {
        let limit = self.round_trip + self.round_trip / RISE_DIVISOR + Duration::from_micros(100);
        self.round_trip = if self.samples == 0 { round_trip } else { round_trip.min(limit) };
        self.samples = self.samples.saturating_add(1);
    }

    pub fn round_trip_us(&self) -> Option<u32> {
        (self.samples >= SAMPLES_MIN).then(|| u32::try_from(self.round_trip.as_micros()).unwrap_or(u32::MAX))
    }
}

impl Consensus {
    /// Returns the round trip to the leader, or `None` if the current leader has not reported it.
    pub fn leader_round_trip_us(&self) -> Option<u32> {
        let leadership = *self.leadership.borrow();
        if leadership.lost {
            return None;
        }
        if leadership.is_leader {
            return Some(0);
        }

        let (term, round_trip_us) = self.contacts.lock().leader_round_trip_us?;
        (term == leadership.term).then_some(round_trip_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate_ms(samples_ms: impl IntoIterator<Item = u64>) -> Option<u32> {
        let mut distance = Distance::default();
        samples_ms.into_iter().for_each(|sample| distance.record(Duration::from_millis(sample)));
        distance.round_trip_us().map(|micros| micros / 1_000)
    }

    #[test]
    fn estimate_ignores_handshakes_and_stalls_but_follows_a_longer_route() {
        assert_eq!(estimate_ms([120, 40]), None);
        assert_eq!(estimate_ms([120, 40, 40]), Some(40));
        assert_eq!(estimate_ms([1, 1, 900, 900]), Some(1));
        assert_eq!(estimate_ms([1].into_iter().chain([40; 100])), Some(40));
    }
}
