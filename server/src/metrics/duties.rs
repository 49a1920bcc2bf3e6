//! Tracks the attempts of the leader's background tasks, so that one which keeps failing or hangs
//! becomes a problem, whatever its reason.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time without a success after which a task is reported. It outlasts an election.
const OVERDUE: Duration = Duration::from_secs(30);
/// Time after which a failure that was not repeated is forgotten, because its work is no longer due.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// What a task does, as in "the leader cannot expire leases", and the item that it works on, if any.
type Work = (&'static str, String);

/// The work that has not succeeded yet. Clones share it.
#[derive(Clone, Default)]
pub struct Duties(Arc<Mutex<BTreeMap<Work, Pending>>>);

struct Pending {
    since: Instant,
    /// Number of attempts in progress.
    attempts: usize,
    /// The latest failure, and the time until which it counts.
    failure: Option<(String, Instant)>,
}

impl Pending {
    fn is_current(&self) -> bool {
        self.attempts > 0 || self.failure.as_ref().is_some_and(|(_, until)| Instant::now() < *until)
    }
}

/// An attempt in progress. One that is cancelled has neither failed nor succeeded.
struct Attempt<'a> {
    duties: &'a Duties,
    work: Work,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let mut all = self.duties.0.lock();
        let Some(pending) = all.get_mut(&self.work) else { return };
        pending.attempts -= 1;
        if !pending.is_current() {
            all.remove(&self.work);
        }
    }
}

impl Duties {
    /// Runs one attempt of a task that retries soon after a failure.
    pub async fn attempt<T, E: Debug>(
        &self,
        task: &'static str,
        item: &str,
        attempt: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let guard = self.begin((task, item.to_owned()));
        let result = attempt.await;
        self.finish(&guard.work, &result, Duration::ZERO);
        result
    }

    /// Records the result of an attempt that may run for any time. The next one follows after `pause`.
    pub fn record<T, E: Debug>(&self, task: &'static str, result: &Result<T, E>, pause: Duration) {
        let guard = self.begin((task, String::new()));
        self.finish(&guard.work, result, pause);
    }

    fn begin(&self, work: Work) -> Attempt<'_> {
        let mut all = self.0.lock();
        let earlier = all.remove(&work).filter(Pending::is_current);
        let pending =
            earlier.unwrap_or_else(|| Pending { since: Instant::now(), attempts: 0, failure: None });
        all.insert(work.clone(), Pending { attempts: pending.attempts + 1, ..pending });
        Attempt { duties: self, work }
    }

    fn finish<T, E: Debug>(&self, work: &Work, result: &Result<T, E>, pause: Duration) {
        let mut all = self.0.lock();
        let Some(pending) = all.get_mut(work) else { return };
        let now = Instant::now();
        match result {
            Ok(_) => *pending = Pending { since: now, attempts: pending.attempts, failure: None },
            Err(error) => {
                let until = now.checked_add(pause.saturating_add(RETRY_MAX)).unwrap_or(now);
                pending.failure = Some((format!("{error:?}"), until));
            }
        }
    }

    /// Returns each task that has not succeeded for too long, with the reason. Forgets old failures.
    pub fn overdue(&self) -> BTreeMap<&'static str, String> {
        let mut all = self.0.lock();
        all.retain(|_, pending| pending.is_current());

        let overdue = all.iter().filter(|(_, pending)| pending.since.elapsed() >= OVERDUE);
        let reason = |pending: &Pending| {
            pending.failure.as_ref().map_or("an attempt hangs", |(reason, _)| reason).to_owned()
        };
        overdue.map(|((task, _), pending)| (*task, reason(pending))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::{advance, timeout};

    use super::*;

    const STEP: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn item_that_keeps_failing_is_reported_until_it_succeeds_or_is_no_longer_due() {
        for succeeds in [true, false] {
            let duties = Duties::default();
            for _ in 0..3 {
                assert_eq!(duties.overdue().len(), 0);
                duties.attempt("work", "a", ready(Err::<(), _>(7))).await.unwrap_err();
                duties.attempt("work", "b", ready(Ok::<_, ()>(()))).await.unwrap();
                advance(STEP).await;
            }
            assert_eq!(duties.overdue(), [("work", "7".to_owned())].into());

            if succeeds {
                duties.attempt("work", "a", ready(Ok::<_, ()>(()))).await.unwrap();
            } else {
                advance(STEP).await;
            }
            assert_eq!((duties.overdue().len(), duties.0.lock().len()), (0, 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_that_hangs_is_reported_until_it_is_cancelled() {
        let duties = Duties::default();
        let mut attempt = Box::pin(duties.attempt("work", "", pending::<Result<(), ()>>()));
        timeout(OVERDUE, &mut attempt).await.unwrap_err();
        assert_eq!(duties.overdue(), [("work", "an attempt hangs".to_owned())].into());

        drop(attempt);
        assert_eq!(duties.overdue().len(), 0);
    }
}
