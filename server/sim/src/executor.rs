//! The runtime of one simulated process. Its clock runs at a rate of its own, and only while the
//! simulation advances it.

use std::cell::Cell;
use std::time::Duration;

use tenured::runtime::ids::Rng;
use tokio::runtime::Runtime;
use tokio::time::Instant;

/// Number of times that tasks may run in one step. A busy step takes a few thousand.
#[cfg(tokio_unstable)]
const POLLS_MAX: u32 = 500_000;

thread_local! {
    static POLLS: Cell<u32> = const { Cell::new(0) };
}

pub struct Executor {
    runtime: Runtime,
    /// Start of the process, by its own clock.
    pub base: Instant,
    started_ms: u64,
    /// Rate of the clock, in millionths of the simulated time.
    rate_ppm: u64,
    /// Time on the process's own clock, in milliseconds since the start.
    uptime_ms: u64,
    /// Simulated time until which the process is suspended. The next step after that resets it to 0.
    pub frozen_until_ms: u64,
}

impl Executor {
    /// Creates a single-threaded runtime with a paused clock. With `--cfg tokio_unstable` (set by
    /// `cargo sim`), also seeds Tokio's random number generator, to make scheduling deterministic, and
    /// detects busy loops.
    pub fn new(now_ms: u64, rate_ppm: u64, rng: &mut Rng) -> Executor {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true);

        // Drawn in every build, so that later random numbers do not depend on `tokio_unstable`.
        let seed = rng.next_u64();
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes())).on_before_task_poll(
            |_| {
                POLLS.set(POLLS.get() + 1);
                assert!(
                    POLLS.get() < POLLS_MAX,
                    "a process loops without waiting, so its time never advances"
                );
            },
        );
        let _ = seed;

        let runtime = builder.build().expect("a runtime without I/O drivers always builds");
        let base = runtime.block_on(async { Instant::now() });
        Executor { runtime, base, started_ms: now_ms, rate_ppm, uptime_ms: 0, frozen_until_ms: 0 }
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
        self.runtime.spawn(task)
    }

    /// Runs the process up to this simulated time. Does nothing while it is suspended.
    pub fn step(&mut self, now_ms: u64) {
        let until_ms = (now_ms - self.started_ms) * self.rate_ppm / 1_000_000;
        if now_ms < self.frozen_until_ms || until_ms <= self.uptime_ms {
            return;
        }

        let target = self.base + Duration::from_millis(until_ms);
        let missed_ms = until_ms - self.uptime_ms;
        let was_frozen = self.frozen_until_ms > 0;
        POLLS.set(0);
        self.runtime.block_on(async {
            if was_frozen {
                // After a suspension, the clock has jumped.
                tokio::time::advance(Duration::from_millis(missed_ms)).await;
            }
            tokio::time::sleep_until(target).await;
        });

        self.frozen_until_ms = 0;
        self.uptime_ms = until_ms;
    }

    /// Ends a suspension.
    pub fn resume(&mut self, now_ms: u64) {
        self.frozen_until_ms = self.frozen_until_ms.min(now_ms);
    }
}
