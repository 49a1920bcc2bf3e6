//! Replaces the system clocks on simulation threads, where they show the simulated time. Some
//! libraries read the system time instead of the runtime's: the HTTP/2 library forgets a reset
//! stream after a second, and the HTTP library writes the date into responses. With the real time,
//! the bytes sent would depend on the machine's load, and a seed would not repeat.
//!
//! The system's random numbers are replaced too, because the client library draws its jitter and its
//! ids from them.
//!
//! This program's `clock_gettime` and `getrandom` take precedence over those of a dynamically linked C library.
//! Functions that wait are not replaced, so nothing may wait for a time on a simulation thread.

use std::cell::Cell;
use std::sync::Once;
use std::time::Duration;

use tenured::metrics::Registry;
use tenured::runtime::ids::Rng;

/// System time at the start of a simulation.
pub const START_UNIX_TIME: Duration = Duration::from_secs(1_800_000_000);
/// Uptime of the machine at the start of a simulation. Greater than 0, because libraries subtract
/// durations from the current time.
const UPTIME: Duration = Duration::from_secs(1_000_000);

thread_local! {
    /// Simulated time since the start, on a simulation thread.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes the system's random numbers on the current thread follow from `seed`.
pub fn set_seed(seed: u64) {
    SEED.set(Some(seed));
}

/// Sets the simulated time of the current thread. After the first call, the thread's system clocks
/// return simulated time.
pub fn set_now(elapsed_ms: u64) {
    // The first registry of metrics calibrates a clock, which would never end if the time stood still.
    static CALIBRATION: Once = Once::new();
    CALIBRATION.call_once(|| drop(Registry::default()));
    ELAPSED.set(Some(Duration::from_millis(elapsed_ms)));
}

/// Returns the simulated time on a simulation thread, and otherwise the same as the C library's
/// function.
///
/// # Safety
/// `time` must be valid for writes, as for the C library's function.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "overrides a C function, and makes the same system call")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let simulated = ELAPSED.get().and_then(|elapsed| match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => Some(START_UNIX_TIME + elapsed),
        libc::CLOCK_MONOTONIC
        | libc::CLOCK_MONOTONIC_COARSE
        | libc::CLOCK_MONOTONIC_RAW
        | libc::CLOCK_BOOTTIME => Some(UPTIME + elapsed),
        _ => None,
    });

    match simulated {
        Some(simulated) => {
            let simulated = libc::timespec {
                tv_sec: simulated.as_secs() as libc::time_t,
                tv_nsec: simulated.subsec_nanos() as libc::c_long,
            };
            // SAFETY: the caller guarantees that `time` is valid for writes.
            unsafe { time.write(simulated) };
            0
        }
        // SAFETY: the caller guarantees that `time` is valid for writes.
        None => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int },
    }
}

/// Fills `buffer` like the C library's function. On a simulation thread, the bytes depend only on
/// the seed and the time, and so not on what earlier simulations in this process have initialised.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes, as for the C library's function.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "overrides a C function, and makes the same system call")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    let Some((seed, elapsed)) = SEED.get().zip(ELAPSED.get()) else {
        // SAFETY: the caller guarantees that `buffer` is valid for writes.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize };
    };

    let mut rng = Rng::seeded(seed.rotate_left(32) ^ elapsed.as_millis() as u64);
    for offset in 0..length {
        // SAFETY: the caller guarantees that `buffer` is valid for writes.
        unsafe { buffer.add(offset).write(rng.next_u64() as u8) };
    }
    length as isize
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::thread;
    use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

    use super::{START_UNIX_TIME, set_now};

    #[test]
    fn clock_is_simulated_only_on_simulation_threads() {
        let before = Instant::now();
        thread::spawn(|| {
            set_now(7);
            let started = Instant::now();
            assert!((0..10_000).all(|_| Instant::now() == started));
            assert_eq!(
                SystemTime::now().duration_since(UNIX_EPOCH).unwrap(),
                START_UNIX_TIME + Duration::from_millis(7)
            );

            set_now(1_007);
            assert_eq!(started.elapsed(), Duration::from_secs(1));
        })
        .join()
        .unwrap();

        // This loop would never end if the clock of this thread were simulated too.
        while before.elapsed().is_zero() {
            thread::yield_now();
        }
    }
}
