//! Delays between attempts. Each delay is a random part of a limit that doubles, so that a thousand
//! clients that lost the same member do not return at the same moment.

use std::time::Duration;

const FIRST: Duration = Duration::from_millis(50);
const MOST: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Backoff {
    bound: Duration,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { bound: FIRST }
    }
}

impl Backoff {
    /// Returns a random delay. Its limit is 50 ms at first and doubles with each call, up to 2 s.
    pub fn pause(&mut self) -> Duration {
        let delay = self.bound.mul_f64(rand::random_range(0.0..1.0));
        self.bound = (self.bound * 2).min(MOST);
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
            let limit = (FIRST * (1 << exponent)).min(MOST);
            assert!(backoff.pause() <= limit);
        }
    }
}
