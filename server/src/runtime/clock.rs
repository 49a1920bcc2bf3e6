//! The only module that reads the time. Everything else receives a [`Clock`], which a simulation
//! can replace.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// A monotonic clock for deadlines, and the wall-clock time, which may jump and is only used for
/// display and ids.
pub trait Clock: Send + Sync + 'static {
    /// Returns the milliseconds since this clock was created. Never decreases.
    fn now_ms(&self) -> u64;

    /// Returns a cheap, coarse timestamp for measuring short intervals. Its origin differs from
    /// that of [`Clock::now_ms`]. It may lag by 10 ms, and does not advance while the host is
    /// suspended.
    fn coarse_ms(&self) -> u64 {
        self.now_ms()
    }

    /// Returns the wall-clock time as Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// Returns the wall-clock time as Unix seconds.
    fn unix_seconds(&self) -> i64 {
        i64::try_from(self.unix_ms() / 1000).unwrap_or(i64::MAX)
    }
}

/// The machine's clock. On Linux it includes the time that the machine was suspended, so that a
/// lease does not outlive its TTL because its leader slept.
#[derive(Debug)]
pub struct SystemClock {
    origin_ms: u64,
}

impl SystemClock {
    /// Creates a clock that counts from now.
    pub fn start() -> SystemClock {
        SystemClock { origin_ms: monotonic_ms() }
    }
}

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        monotonic_ms().saturating_sub(self.origin_ms)
    }

    #[cfg(target_os = "linux")]
    fn coarse_ms(&self) -> u64 {
        read_ms(rustix::time::ClockId::MonotonicCoarse)
    }

    fn unix_ms(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns the CPU time that the calling thread has used. Work takes no time in a simulation.
pub fn thread_cpu_time() -> std::time::Duration {
    if super::simulation::is_active() {
        return std::time::Duration::ZERO;
    }
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// A manual clock for tests and simulations. Its wall-clock time starts at `unix_ms`.
#[derive(Debug)]
pub struct ManualClock {
    now_ms: AtomicU64,
    started_unix_ms: u64,
}

impl ManualClock {
    pub fn starting_at(unix_ms: u64) -> ManualClock {
        ManualClock { now_ms: AtomicU64::new(0), started_unix_ms: unix_ms }
    }

    pub fn advance(&self, ms: u64) {
        self.now_ms.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::SeqCst)
    }

    fn unix_ms(&self) -> u64 {
        self.started_unix_ms + self.now_ms()
    }
}

/// Reads a monotonic clock. On Linux, it includes the time for which the machine was suspended.
fn monotonic_ms() -> u64 {
    #[cfg(target_os = "linux")]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

    read_ms(CLOCK)
}

fn read_ms(clock: rustix::time::ClockId) -> u64 {
    let time = rustix::time::clock_gettime(clock);
    // Both parts are at least zero, because these clocks start with the machine.
    time.tv_sec.unsigned_abs() * 1000 + u64::from(time.tv_nsec.unsigned_abs() as u32) / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_clock_starts_at_zero_and_advances() {
        let clock = SystemClock::start();
        let first = clock.now_ms();
        assert!(first < 60_000, "started at {first} ms");

        while clock.now_ms() == first {
            std::thread::yield_now();
        }
        assert!(clock.now_ms() > first);

        let coarse = clock.coarse_ms();
        while clock.coarse_ms() == coarse {
            std::thread::yield_now();
        }
        assert!(clock.coarse_ms() > coarse);
    }

    #[test]
    fn wall_clock_is_after_2020() {
        let clock = SystemClock::start();
        assert!(clock.unix_seconds() > 1_577_836_800);
        assert!(clock.unix_ms() / 1000 >= 1_577_836_800);
    }

    #[test]
    fn manual_clock_moves_only_when_advanced() {
        let clock = ManualClock::starting_at(1_000_500);
        assert_eq!((clock.now_ms(), clock.unix_ms(), clock.unix_seconds()), (0, 1_000_500, 1000));
        clock.advance(700);
        assert_eq!((clock.now_ms(), clock.unix_ms(), clock.unix_seconds()), (700, 1_001_200, 1001));
    }
}
