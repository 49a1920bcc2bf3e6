//! Delays between attempts. Each delay is a random part of a limit that doubles, so that a thousand
//! clients that lost the same member do not return at the same moment.

use std::time::Duration;

const INITIAL_LIMIT: Duration = Duration::from_millis(50);
const MAX_LIMIT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Backoff {
    limit: Duration,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { limit: INITIAL_LIMIT }
    }
}

impl Backoff {
    /// Returns a random delay. Its limit is 50 ms at first and doubles with each call, up to 2 s.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.limit.mul_f64(rand::random_range(0.0..1.0));
        self.limit = (self.limit * 2).min(MAX_LIMIT);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_stay_within_the_growing_limit() {
        let mut backoff = Backoff::default();
        for exponent in 0..12 {
            let limit = (INITIAL_LIMIT * (1 << exponent)).min(MAX_LIMIT);
            assert!(backoff.next_delay() <= limit);
        }
    }
}
