//! Waits for conditions instead of fixed periods. The timeout only ends a test that would never
//! pass. It is generous, because a slow machine is not a defect.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time at which a wait fails.
#[derive(Clone, Copy)]
pub struct Deadline(Instant);

impl Deadline {
    pub fn after(timeout: Duration) -> Deadline {
        Deadline(Instant::now() + timeout)
    }

    /// Sleeps briefly between two checks of a condition. Returns false once the deadline has
    /// passed.
    pub fn pause(self) -> bool {
        std::thread::sleep(POLL_INTERVAL);
        Instant::now() < self.0
    }
}

/// Calls `poll` repeatedly until it returns a value. Panics with `description` if that takes longer
/// than `timeout`.
pub fn eventually<T>(description: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Deadline::after(timeout);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(deadline.pause(), "timed out after {timeout:?} waiting for: {description}");
    }
}
