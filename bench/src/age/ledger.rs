//! Counts what the clients experience, and tells restarts and leader changes from calm periods.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::failure::Failure;
use crate::report::print_stderr;
use crate::table::{format_number, table};

/// Share of an activity's rounds that may fail in calm periods.
const ERROR_SHARE_MAX: f64 = 0.01;
/// Number of errors per activity that are printed when they occur.
const PRINTED_ERRORS_MAX: usize = 10;

pub(super) struct Ledger {
    start: Instant,
    duration: Duration,
    renewal_limit: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The end of the latest disturbance, or `None` during one.
    calm_since: Option<Instant>,
    activities: BTreeMap<&'static str, Rounds>,
    longest_renewal: Duration,
    written_bytes: u64,
}

#[derive(Default)]
struct Rounds {
    /// Durations of the successful rounds in each third of the run.
    thirds: [Vec<Duration>; 3],
    calm_errors: usize,
    disturbed_errors: usize,
    last_calm_error: Option<Failure>,
}

impl Rounds {
    fn successes(&self) -> usize {
        self.thirds.iter().map(Vec::len).sum()
    }

    fn problem(&self) -> Option<String> {
        match &self.last_calm_error {
            Some(failure) if self.calm_errors as f64 > self.successes() as f64 * ERROR_SHARE_MAX => {
                Some(format!("{} errors, the last: {failure}", self.calm_errors))
            }
            _ => self.thirds[2].is_empty().then(|| "no success in the last third".to_owned()),
        }
    }
}

impl Ledger {
    pub(super) fn new(duration: Duration, renewal_limit: Duration) -> Self {
        let start = Instant::now();
        let state = Mutex::new(State { calm_since: Some(start), ..Default::default() });
        Self { start, duration, renewal_limit, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn begin_disturbance(&self) {
        self.state().calm_since = None;
    }

    pub(super) fn end_disturbance(&self) {
        self.state().calm_since = Some(Instant::now());
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.state().written_bytes
    }

    pub(super) fn set_written_bytes(&self, bytes: u64) {
        self.state().written_bytes = bytes;
    }

    /// Returns the number of successful rounds of all activities.
    pub(super) fn operations(&self) -> usize {
        self.state().activities.values().map(Rounds::successes).sum()
    }

    pub(super) fn longest_renewal(&self) -> Duration {
        self.state().longest_renewal
    }

    /// Runs and counts one round of an activity. It fails if it exceeds `limit`.
    pub(super) async fn attempt(
        &self,
        activity: &'static str,
        limit: Duration,
        round: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        // An activity whose first round never ends must be reported too.
        self.state().activities.entry(activity).or_default();

        let start = Instant::now();
        let result = tokio::time::timeout(limit, round).await;
        let result = result.unwrap_or_else(|_| Err(Failure::timed_out(format!("took more than {limit:?}"))));

        let mut state = self.state();
        let is_calm = state.calm_since.is_some_and(|since| since <= start);
        let rounds = state.activities.entry(activity).or_default();
        match &result {
            Ok(()) => {
                let third = (self.elapsed().div_duration_f64(self.duration) * 3.0) as usize;
                rounds.thirds[third.min(2)].push(start.elapsed());
            }
            Err(failure) if is_calm => {
                rounds.calm_errors += 1;
                rounds.last_calm_error = Some(failure.clone());
                if rounds.calm_errors <= PRINTED_ERRORS_MAX {
                    print_stderr(&format!("{:>5} {activity}: {failure}", self.elapsed().as_secs()));
                }
            }
            Err(_) => rounds.disturbed_errors += 1,
        }
        result
    }

    /// Records how long a renewal took in a calm period.
    pub(super) fn record_renewal(&self, wait: Duration) {
        let mut state = self.state();
        state.longest_renewal = state.longest_renewal.max(wait);
    }

    /// Returns a table of the activities, and the checks that failed.
    pub(super) fn report(&self) -> (String, Vec<String>) {
        let mut state = self.state();
        let headers = ["activity", "rounds", "errors", "in disturbances", "p50 ms: 1st third", "2nd", "3rd"];
        let mut rows = Vec::new();
        let mut problems = Vec::new();

        for (name, rounds) in &mut state.activities {
            let counts = [rounds.successes(), rounds.calm_errors, rounds.disturbed_errors];
            let mut row = vec![(*name).to_owned()];
            row.extend(counts.map(|count| count.to_string()));
            for times in &mut rounds.thirds {
                times.sort_unstable();
                let median = times.get(times.len() / 2);
                row.push(median.map_or("-".to_owned(), |time| format_number(time.as_secs_f64() * 1000.0)));
            }

            rows.push(row);
            problems.extend(rounds.problem().map(|problem| format!("{name}: {problem}")));
        }

        let renewal = format!("longest renewal outside disturbances: {:.1?}", state.longest_renewal);
        if state.longest_renewal > self.renewal_limit {
            problems.push(format!("{renewal}, above the limit of {:?}", self.renewal_limit));
        }
        (format!("{}\n{renewal}\n", table(&headers, &rows)), problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn errors_fail_an_activity_only_outside_disturbances() {
        let ledger = Ledger::new(Duration::from_nanos(1), HOUR);
        let fail = async |name| ledger.attempt(name, HOUR, async { Err(Failure::reset("no")) }).await.ok();
        ledger.attempt("locks", HOUR, async { Ok(()) }).await.ok();

        ledger.begin_disturbance();
        fail("locks").await;
        fail("jobs").await;
        ledger.end_disturbance();
        assert_eq!(ledger.report().1, ["jobs: no success in the last third"]);

        fail("locks").await;
        assert_eq!(ledger.report().1[1], "locks: 1 errors, the last: Reset: no");
    }

    #[test]
    fn slow_renewal_fails() {
        let ledger = Ledger::new(HOUR, Duration::from_secs(30));
        ledger.record_renewal(Duration::from_secs(30));
        assert!(ledger.report().1.is_empty());

        ledger.record_renewal(Duration::from_secs(31));
        assert!(ledger.report().1[0].ends_with("above the limit of 30s"));
    }
}
