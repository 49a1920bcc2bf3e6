//! Health checks of an instance by its own process.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tenure_proto::registry::starting_interval_ms;
use tenure_proto::tenure::v1::Health;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// Maximum length of a note about a check's result, in characters.
const NOTE_MAX: usize = 200;

/// Result of a check. It can be made from a `Result`, whose error stands for critical. Every reader of
/// the service sees the note, so that has only the error's type, and its text is logged.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckResult {
    pub health: Health,
    pub note: String,
}

impl<E: Display> From<Result<(), E>> for CheckResult {
    fn from(result: Result<(), E>) -> CheckResult {
        match result {
            Ok(()) => CheckResult { health: Health::Passing, note: String::new() },
            Err(error) => {
                tracing::info!("a health check failed: {error}");
                CheckResult::critical(format!("the check failed: {}", std::any::type_name::<E>()))
            }
        }
    }
}

impl CheckResult {
    fn critical(note: impl Into<String>) -> CheckResult {
        CheckResult { health: Health::Critical, note: note.into() }
    }
}

/// The interval, timeout and failure threshold of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckTimes {
    /// Time between two checks. Until the first one passes, further checks run in between, whose
    /// failures do not count.
    pub every: Duration,
    /// Time after which a check without a result has failed.
    pub timeout: Duration,
    /// Number of checks that must fail in a row before the instance stops receiving traffic.
    pub failures: u32,
}

impl Default for CheckTimes {
    /// Checks every 5 s, with a timeout of 2 s and a threshold of 3 consecutive failures.
    fn default() -> CheckTimes {
        CheckTimes { every: Duration::from_secs(5), timeout: Duration::from_secs(2), failures: 3 }
    }
}

/// A check that is repeated.
#[derive(Clone)]
pub(crate) struct Check {
    times: CheckTimes,
    probe: Arc<dyn Fn() -> BoxFuture<'static, CheckResult> + Send + Sync>,
}

impl Check {
    pub fn new<A, R>(times: CheckTimes, probe: impl Fn() -> A + Send + Sync + 'static) -> Check
    where
        A: Future<Output = R> + Send + 'static,
        R: Into<CheckResult> + 'static,
    {
        Check { times, probe: Arc::new(move || probe().map(Into::into).boxed()) }
    }

    /// Runs the probe periodically, and calls `report` whenever the health or the reason for a
    /// failure changes. Never returns.
    pub async fn run(self, report: impl Fn(CheckResult)) {
        let mut tracker = HealthTracker::new(self.times.failures);
        // `interval` panics if the period is zero.
        let mut ticker = interval(self.times.every.max(Duration::from_millis(1)));
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut waited_ms = 0;

        loop {
            let pause_ms = starting_interval_ms(waited_ms);
            let is_regular = tokio::select! {
                biased;
                _ = ticker.tick() => true,
                () = sleep(Duration::from_millis(pause_ms)), if !tracker.has_passed => false,
            };
            if !is_regular {
                waited_ms += pause_ms;
            }

            // A probe that panics or hangs counts as a failed check.
            let probe = AssertUnwindSafe(async { (self.probe)().await }).catch_unwind();
            let result: CheckResult = match timeout(self.times.timeout, probe).await {
                Ok(Ok(result)) => result,
                Ok(Err(_panic)) => CheckResult::critical("the check panicked"),
                Err(_elapsed) => CheckResult::critical(format!("timed out after {:?}", self.times.timeout)),
            };

            let counts = is_regular || result.health == Health::Passing;
            if counts && let Some(changed) = tracker.record(result) {
                report(changed);
            }
        }
    }
}

/// Debounces check results. A passing result takes effect at once; any other result takes effect
/// only after `failures_max` consecutive failures.
struct HealthTracker {
    failures_max: u32,
    failures: u32,
    has_passed: bool,
    reported: CheckResult,
}

impl HealthTracker {
    fn new(failures_max: u32) -> HealthTracker {
        HealthTracker {
            failures_max,
            failures: 0,
            has_passed: false,
            reported: CheckResult { health: Health::Starting, note: String::new() },
        }
    }

    /// Records a check result. If the health or its reason has changed, returns the result to
    /// report, with the note truncated to [`NOTE_MAX`] characters. A failure changes the health
    /// only after `failures_max` consecutive results that are not passing.
    fn record(&mut self, mut result: CheckResult) -> Option<CheckResult> {
        self.failures = if result.health == Health::Passing { 0 } else { self.failures.saturating_add(1) };
        let is_confirmed = self.failures == 0 || self.failures >= self.failures_max;
        self.has_passed |= result.health == Health::Passing;
        if self.has_passed && !is_confirmed {
            return None;
        }

        // An instance that has never passed shows what it is waiting for. A warning would make it
        // routable.
        if !self.has_passed && (!is_confirmed || result.health == Health::Warning) {
            result.health = Health::Starting;
        }

        result.note = result.note.chars().take(NOTE_MAX).collect();
        let keeps_passing = result.health == Health::Passing && self.reported.health == Health::Passing;
        if keeps_passing || result == self.reported {
            return None;
        }

        self.reported = result.clone();
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passing() -> CheckResult {
        Ok::<(), String>(()).into()
    }

    #[test]
    fn flapping_target_is_reported_only_after_repeated_failures() {
        let mut tracker = HealthTracker::new(3);
        let failing = || CheckResult::critical("x".repeat(500));
        let results = [
            failing(),
            passing(),
            failing(),
            failing(),
            passing(),
            failing(),
            failing(),
            failing(),
            failing(),
        ];

        let reported: Vec<_> =
            results.map(|result| tracker.record(result).map(|reported| reported.health)).into();

        let mut expected = vec![None; 9];
        expected[0] = Some(Health::Starting);
        expected[1] = Some(Health::Passing);
        expected[7] = Some(Health::Critical);
        assert_eq!(reported, expected);
        assert_eq!(tracker.record(passing()), Some(passing()));

        let note = [failing(), failing(), failing()]
            .map(|result| tracker.record(result))
            .into_iter()
            .flatten()
            .next();
        assert_eq!(note.unwrap().note.len(), NOTE_MAX);

        let other_reason = CheckResult::from(Err(std::io::Error::other("postgres://app:made-up@db")));
        assert_eq!(
            other_reason.note,
            format!("the check failed: {}", std::any::type_name::<std::io::Error>())
        );
        assert_eq!(tracker.record(other_reason.clone()), Some(other_reason));
    }

    #[test]
    fn warning_counts_only_after_the_first_pass() {
        let mut tracker = HealthTracker::new(1);
        let mut record = |health| tracker.record(CheckResult { health, note: "busy".into() }).unwrap().health;

        assert_eq!(record(Health::Warning), Health::Starting);
        assert_eq!(record(Health::Critical), Health::Critical);
        assert_eq!(record(Health::Warning), Health::Starting);
        assert_eq!(record(Health::Passing), Health::Passing);
        assert_eq!(record(Health::Warning), Health::Warning);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_check_times_out_and_is_repeated() {
        let calls = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let counter = calls.clone();
        let times = CheckTimes { failures: 2, ..CheckTimes::default() };
        let check = Check::new(times, move || {
            let number = counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            async move {
                if number < 3 {
                    std::future::pending::<()>().await;
                }
                Ok::<(), String>(())
            }
        });

        let (sender, mut results) = tokio::sync::mpsc::channel(10);
        let task = tokio::spawn(check.run(move |result| sender.try_send(result).unwrap()));

        assert_eq!(results.recv().await.unwrap().health, Health::Starting);
        assert_eq!(results.recv().await.unwrap(), CheckResult::critical("timed out after 2s"));
        assert_eq!(results.recv().await.unwrap(), passing());
        assert_eq!(calls.load(std::sync::atomic::Ordering::Relaxed), 4);
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn starting_instance_is_checked_sooner_until_it_passes() {
        let started = tokio::time::Instant::now();
        let calls = Arc::new(std::sync::Mutex::new(Vec::new()));
        let recorded = calls.clone();
        let times = CheckTimes { every: Duration::from_mins(1), ..CheckTimes::default() };
        let check = Check::new(times, move || {
            let elapsed_s = started.elapsed().as_secs();
            recorded.lock().unwrap().push(elapsed_s);
            async move { if elapsed_s < 5 { Err("refused") } else { Ok(()) } }
        });

        let (sender, mut results) = tokio::sync::mpsc::channel(10);
        let run = check.run(move |result| sender.try_send(result.health).unwrap());
        timeout(Duration::from_secs(130), run).await.unwrap_err();

        assert_eq!(*calls.lock().unwrap(), [0, 1, 2, 3, 4, 5, 60, 120]);
        let reported: Vec<_> = std::iter::from_fn(|| results.try_recv().ok()).collect();
        assert_eq!(reported, [Health::Starting, Health::Passing], "early failures do not count");
    }
}
