//! This machine's clock, which only this file reads, and sleeping until a deadline. The clock also
//! runs during suspend: a lease on the server expires while a laptop is closed, so deadlines here
//! must pass too.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};

use super::simulation;

/// Longest sleep before the clock is read again. The runtime's timers stop during suspend, but this
/// clock does not.
const MAX_SLEEP: Duration = Duration::from_millis(500);

/// Interval at which [`timeout_awake`] checks that its task still runs.
const AWAKE_INTERVAL: Duration = Duration::from_millis(25);

/// On Linux, CLOCK_MONOTONIC stops during suspend. On macOS it does not.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(all(unix, not(target_os = "linux")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// A point in time, counted from this machine's start (on Windows, from the first reading). It has
/// no meaning on other machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub Duration);

impl Moment {
    pub fn now() -> Moment {
        simulation::current().map_or_else(Moment::of_system, |process| Moment(process.started.elapsed()))
    }

    #[cfg(unix)]
    fn of_system() -> Moment {
        // Never negative, as it counts from the machine's start.
        Moment(Duration::try_from(clock_gettime(CLOCK)).unwrap_or_default())
    }

    #[cfg(windows)]
    fn of_system() -> Moment {
        use std::sync::LazyLock;
        use std::time::Instant;

        // `Instant` reads the performance counter, which includes standby and hibernation.
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        Moment(START.elapsed())
    }

    pub fn after(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(duration))
    }

    /// Returns the time from `earlier` to this moment, or zero if `earlier` is in fact later.
    pub fn since(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Returns the Unix time in milliseconds by this machine's wall clock, which may be wrong. Use
/// it only for display, for the slots of jobs, and to distinguish a process from its predecessor.
pub fn unix_ms() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
}

/// Converts a duration to the protocol's whole seconds. Rounds up, so that no TTL, delay or
/// deadline is shorter than requested.
pub fn whole_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// Converts the protocol's seconds to a duration. Negative values become zero.
pub fn seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or_default())
}

/// Sleeps until `moment`. Tokio's timers stop while the machine is suspended, so this rereads the
/// clock at least every [`MAX_SLEEP`].
pub async fn sleep_until(moment: Moment) {
    loop {
        let remaining = moment.since(Moment::now());
        if remaining.is_zero() {
            return;
        }
        tokio::time::sleep(remaining.min(MAX_SLEEP)).await;
    }
}

/// Returns the output of `future` and the time that it took, or `None` after `limit`. Neither time
/// includes periods in which the process or its runtime was blocked, so no grant may depend on them.
pub(crate) async fn timeout_awake<A: Future>(limit: Duration, future: A) -> Option<(A::Output, Duration)> {
    let mut future = std::pin::pin!(future);
    let mut awake = Duration::ZERO;

    while awake < limit {
        let started = Moment::now();
        let result = tokio::time::timeout(AWAKE_INTERVAL.min(limit - awake), &mut future).await;
        awake += Moment::now().since(started).min(AWAKE_INTERVAL * 2);
        if let Ok(output) = result {
            return Some((output, awake));
        }
    }
    None
}
