//! Computes how long a holder may act, from moments of one machine's clock. The server keeps a
//! lease for its full TTL after it *received* the last renewal that it confirmed, and it received
//! that renewal after the client *sent* it. A holder that counts from the sending, and subtracts
//! the possible clock drift, therefore always stops first.
//!
//! ```text
//!   sent ────── ttl/3 ────── ttl/2 ──────────────────── stop ──── end
//!    │          renewal      no response: Doubtful       │         the server may grant to others from here on
//!    └ the last confirmed renewal                        └ end − 5 % drift − margin for stopping
//! ```

use std::time::Duration;

use crate::connection::clock::Moment;

/// Permitted clock drift: the server's clock may run up to 1/20 faster than this one. Real clocks
/// differ by less than 1/1000.
const DRIFT: u32 = 20;
/// Minimum time reserved for stopping the work.
const MARGIN_MIN: Duration = Duration::from_millis(200);
/// At least 1/30 of the TTL is reserved for stopping the work.
const MARGIN_SHARE: u32 = 30;

/// The deadlines that follow from the last confirmed renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    ttl: Duration,
    /// Time at which the last confirmed renewal was sent.
    sent: Moment,
    /// Longest recent response time. Decays by one eighth per renewal.
    round_trip: Duration,
}

/// The phase of a lease, which tells what its holder may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The holder may continue.
    Held,
    /// The holder may continue, but a renewal is overdue. It should not start long operations.
    Doubtful,
    /// The holder must stop.
    Expired,
}

impl Deadline {
    /// Creates the deadlines of a new lease, given the times at which the grant request was sent
    /// and the response was received.
    pub fn confirmed(ttl: Duration, sent: Moment, received: Moment) -> Deadline {
        Deadline { ttl, sent, round_trip: received.since(sent) }
    }

    /// Extends the deadlines after a successful renewal. A late response is ignored if a newer
    /// renewal has already been recorded.
    pub fn renew(&mut self, ttl: Duration, sent: Moment, received: Moment) {
        if sent < self.sent {
            return;
        }

        // Keep a decaying maximum of the round-trip time, which determines the margin in `stop_at`.
        let decayed = self.round_trip - self.round_trip / 8;
        *self = Deadline { ttl, sent, round_trip: received.since(sent).max(decayed) };
    }

    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the time for the next renewal: a third of the TTL after the last one, up to a tenth
    /// earlier or later depending on `jitter` (0 to 1). The variation keeps many sessions from
    /// renewing in step.
    pub fn renew_at(&self, jitter: f64) -> Moment {
        self.sent.after((self.ttl / 3).mul_f64(0.9 + 0.2 * jitter.clamp(0.0, 1.0)))
    }

    /// Returns the time limit for one renewal attempt, after which another member is asked. It
    /// shrinks towards the deadline, because a proxy may pick a frozen member several times.
    pub fn attempt_timeout(&self, now: Moment) -> Duration {
        let shortest = (self.ttl / 24).max(self.round_trip * 2);
        (self.stop_at().since(now) / 3).max(shortest).min(self.ttl / 6)
    }

    /// Returns the time from which the renewal counts as overdue.
    pub fn doubtful_at(&self) -> Moment {
        self.sent.after(self.ttl / 2)
    }

    /// Returns the time at which the work under the lease is signalled to stop.
    pub fn stop_at(&self) -> Moment {
        // The margin grows with the TTL and the round-trip time. It is capped at a quarter of the
        // TTL to leave time for retrying renewals.
        let margin = MARGIN_MIN.max(self.ttl / MARGIN_SHARE).max(self.round_trip * 2).min(self.ttl / 4);
        Moment(self.limit().0 - margin)
    }

    /// Returns the time by which the work under the lease must have stopped, allowing for drift.
    pub fn limit(&self) -> Moment {
        self.sent.after(self.ttl - self.ttl / DRIFT)
    }

    /// Returns the time, by this machine's clock, from which the server may expire the lease.
    pub fn end_at(&self) -> Moment {
        self.sent.after(self.ttl)
    }

    pub fn phase(&self, now: Moment) -> Phase {
        if now >= self.stop_at() {
            Phase::Expired
        } else if now >= self.doubtful_at() {
            Phase::Doubtful
        } else {
            Phase::Held
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ORIGIN: Moment = Moment(Duration::from_secs(1_000));

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn ttl_of_15_s_stops_the_holder_before_14_s() {
        let deadline = Deadline::confirmed(ms(15_000), ORIGIN, ORIGIN.after(ms(3)));
        assert_eq!(deadline.stop_at().since(ORIGIN), ms(13_750));
        assert_eq!(deadline.renew_at(0.5).since(ORIGIN), ms(5_000));
        assert_eq!(deadline.phase(ORIGIN.after(ms(7_499))), Phase::Held);
        assert_eq!(deadline.phase(ORIGIN.after(ms(7_500))), Phase::Doubtful);
        assert_eq!(deadline.phase(ORIGIN.after(ms(13_750))), Phase::Expired);
    }

    #[test]
    fn seven_renewal_attempts_fit_before_the_deadline_unless_the_link_is_slow() {
        let count_attempts = |round_trip| {
            let deadline = Deadline::confirmed(ms(15_000), ORIGIN, ORIGIN.after(round_trip));
            let next = |start: &Moment| Some(start.after(deadline.attempt_timeout(*start)));
            let starts = std::iter::successors(Some(deadline.renew_at(0.5)), next);
            starts.take_while(|start| *start < deadline.stop_at()).count()
        };

        assert_eq!(count_attempts(ms(3)), 7);
        assert_eq!(count_attempts(ms(1_500)), 3);
    }

    /// S9: after a suspend, the first read of the clock shows that the lease has expired, before
    /// anything else runs.
    #[test]
    fn clock_jump_expires_the_lease_immediately() {
        let deadline = Deadline::confirmed(ms(15_000), ORIGIN, ORIGIN.after(ms(3)));
        assert_eq!(deadline.phase(ORIGIN.after(ms(6_000))), Phase::Held);
        assert_eq!(deadline.phase(ORIGIN.after(ms(3_600_000))), Phase::Expired);
    }

    #[test]
    fn late_response_to_an_older_renewal_is_ignored() {
        let mut deadline = Deadline::confirmed(ms(15_000), ORIGIN, ORIGIN.after(ms(3)));
        deadline.renew(ms(15_000), ORIGIN.after(ms(5_000)), ORIGIN.after(ms(5_004)));
        let stop_at = deadline.stop_at();

        deadline.renew(ms(15_000), ORIGIN.after(ms(100)), ORIGIN.after(ms(5_100)));
        assert_eq!(deadline.stop_at(), stop_at);
    }

    proptest! {
        /// S8: the holder stops before the server can release the lease. This holds for all clock
        /// rates within the drift, and whenever the server received the renewal. A rate is the
        /// number of seconds that a clock counts per true second.
        #[test]
        fn holder_stops_before_the_server_expires_the_lease(
            ttl_ms in 1_000_u64..3_600_000,
            request_ms in 0_u64..5_000,
            response_ms in 0_u64..5_000,
            client_rate in 0.8_f64..1.25,
            ratio in 0.8_f64..1.05,
        ) {
            let server_rate = client_rate * ratio;
            let ttl = ms(ttl_ms);
            let received = ORIGIN.after(ms(request_ms + response_ms).mul_f64(client_rate));
            let deadline = Deadline::confirmed(ttl, ORIGIN, received);

            let true_stop_ms = deadline.limit().since(ORIGIN).as_secs_f64() * 1_000.0 / client_rate;
            let true_end_ms = request_ms as f64 + ttl_ms as f64 / server_rate;
            prop_assert!(true_stop_ms < true_end_ms, "stops after {true_stop_ms} ms, server ends after {true_end_ms} ms");
        }

        /// Negative control: beyond the permitted drift, the holder may still run after the expiry.
        #[test]
        fn holder_outlives_the_lease_if_drift_is_excessive(ttl_ms in 60_000_u64..3_600_000) {
            let deadline = Deadline::confirmed(ms(ttl_ms), ORIGIN, ORIGIN);
            let true_end_ms = ttl_ms as f64 / 1.25;
            prop_assert!(deadline.stop_at().since(ORIGIN).as_secs_f64() * 1_000.0 > true_end_ms);
        }

        /// For every TTL and response time, the order is renewal, doubt, stop, end.
        #[test]
        fn renewal_doubt_stop_and_expiry_are_ordered(ttl_ms in 1_000_u64..100_000, round_trip_ms in 0_u64..100_000, jitter in 0.0_f64..1.0) {
            let deadline = Deadline::confirmed(ms(ttl_ms), ORIGIN, ORIGIN.after(ms(round_trip_ms)));
            prop_assert!(deadline.renew_at(jitter) < deadline.doubtful_at());
            prop_assert!(deadline.doubtful_at() < deadline.stop_at());
            prop_assert!(deadline.stop_at() < deadline.end_at());
        }
    }
}
