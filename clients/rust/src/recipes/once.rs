//! Jobs that start at most once per period, although several processes try to. A run is identified
//! by its slot, the start of its period. The holder of the job's lock records the slot in a key
//! before it starts the job, and later callers skip a slot that is recorded.

mod record;
mod schedule;
mod slot;
mod started;

use std::fmt::Display;
use std::panic::resume_unwind;
use std::time::Duration;

pub use tenure_proto::job::RunState;
use tenure_proto::tenure::v1::check_job_response::Outcome;
use tenure_proto::tenure::v1::{
    CheckJobRequest, CheckJobResponse, InspectJobRequest, JobRun, JobTrigger, StartJobRequest, job_run,
};
use tonic::Code;

pub use self::record::{INVALID_RUN, Run};
pub use self::schedule::{Runner, RunnerEvent, Schedule};
pub use self::slot::{SLOT_IN_FUTURE, SLOT_IN_PAST, slot_at};
pub use self::started::Started;
use super::lock::Lock;
use crate::api::stubs::jobs;
use crate::connection::client::Retry;
use crate::connection::clock::{seconds, unix_ms, whole_seconds};
use crate::connection::error::Error;
use crate::holder::held::Held;

/// Shortest wait for the lock. Callers usually arrive in the same second, and the one that got the
/// lock needs a moment to record its start. The others must then skip, not report a busy lock.
const WAIT_MIN: Duration = Duration::from_secs(3);
/// Time between a waiter's checks of its slot. Even on a slow disk, a free lock is granted sooner.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A job that starts at most once per slot. This is not "exactly once": if the process dies after
/// the start was recorded, that run is lost, unless another caller uses [`Once::retry`].
///
/// ```no_run
/// # use std::time::Duration;
/// use tenure_client::OnceOutcome;
/// # async fn report(slot: i64) -> std::io::Result<()> { Ok(()) }
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let job = client.lock("jobs/report").once_per(Duration::from_hours(1));
/// match job.run(|_held, run| report(run.slot)).await? {
///     OnceOutcome::Ran(result) => println!("ran here: {result:?}"),
///     OnceOutcome::Skipped(run) => println!("already started on {}", run.host),
///     OnceOutcome::Busy => println!("the lock was held for the rest of the hour"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "the job is not started until `run` or `start` is called"]
pub struct Once {
    lock: Lock,
    period: Option<Duration>,
    triggered_unix_ms: Option<i64>,
    /// All settings but the two above.
    trigger: JobTrigger,
    wait: Option<Duration>,
}

/// The result of [`Once::run`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the job may have failed"]
#[allow(clippy::large_enum_variant, reason = "a box would change the released type")]
pub enum OnceOutcome<T> {
    /// This caller ran the job, with this result.
    Ran(T),
    /// This run has already started the slot, or a later one.
    Skipped(Run),
    /// The slot is still due, but the lock was not granted in time.
    Busy,
}

/// The result of [`Once::start`].
#[must_use = "the slot is already marked as started, so run the job or the slot is skipped"]
#[allow(clippy::large_enum_variant, reason = "a box would change the released type")]
pub enum Start {
    /// This caller must run the job now.
    Started(Box<Started>),
    /// This run has already started the slot, or a later one.
    Skipped(Run),
    /// The slot is still due, but the lock was not granted in time.
    Busy,
}

impl Lock {
    /// Prepares a job that starts at most once per `period`, a whole number of seconds. Each call of
    /// [`Once::run`] takes its slot from the wall clock; see [`Once::triggered_at`]. The lock must be
    /// exclusive.
    pub fn once_per(self, period: Duration) -> Once {
        Once::new(self, Some(period))
    }

    /// Prepares a job that starts at most once for `slot`, its scheduled time in Unix seconds. Use it
    /// for schedules without a fixed period, such as monthly ones.
    pub fn once_for(self, slot: i64) -> Once {
        Once::new(self, None).slot(slot)
    }

    /// Prepares a job that an outside scheduler starts at the times of this crontab expression. Each
    /// call of [`Once::run`] belongs to the latest of those times, so a late one never takes the next.
    pub fn once_per_cron(self, expression: impl Into<String>) -> Once {
        let mut once = Once::new(self, None);
        once.trigger.cron = expression.into();
        once
    }

    /// Returns the latest run of the job under this lock, or `None` if it has never run.
    pub async fn last_run(&self) -> Result<Option<Run>, Error> {
        Ok(self.inspect_job().await?.map(Run::from))
    }

    /// Returns whether `run` lost the lock without recording a result. Its result is then unknown.
    pub async fn is_interrupted(&self, run: &Run) -> Result<bool, Error> {
        let is_it =
            |latest: JobRun| latest.token == run.token && latest.state() == job_run::State::Interrupted;
        Ok(run.state == RunState::Started && self.inspect_job().await?.is_some_and(is_it))
    }

    fn check_for_job(&self) -> Result<(), Error> {
        let refusal =
            || format!("the job {} needs an exclusive lock, not a shared one or permits", self.name());
        self.is_exclusive().then_some(()).ok_or_else(|| Error::Setup(refusal()))
    }

    async fn inspect_job(&self) -> Result<Option<JobRun>, Error> {
        let request = InspectJobRequest { name: self.name().to_owned() };
        let send = |channel, request| async move { jobs(channel).inspect(request).await };
        Ok(self.client().call(Retry::Stateless, request, send).await?.run)
    }
}

impl Once {
    fn new(lock: Lock, period: Option<Duration>) -> Once {
        Once { lock, period, triggered_unix_ms: None, trigger: JobTrigger::default(), wait: None }
    }

    /// Takes the slot from this time instead of the current one. The slot is the start of the period
    /// that contains the time, or of the next if that is only a moment away (at most 2.5 s).
    pub fn triggered_at(mut self, unix_ms: i64) -> Once {
        self.triggered_unix_ms = Some(unix_ms);
        self
    }

    /// Aligns periods or the expression to an IANA time zone, such as `Europe/London`, instead of UTC.
    pub fn time_zone(mut self, name: impl Into<String>) -> Once {
        self.trigger.time_zone = name.into();
        self
    }

    /// Sets the time after a start from which the job is reported as overdue, for a schedule with
    /// gaps. Zero means never. By default, a whole period must pass without a run.
    pub fn overdue_after(mut self, after: Duration) -> Once {
        self.trigger.overdue_after_s = Some(whole_seconds(after));
        self
    }

    /// Uses this slot, in Unix seconds, instead of the current one. It is not rounded.
    pub fn slot(mut self, slot: i64) -> Once {
        self.trigger.slot = Some(slot);
        self
    }

    /// Starts a slot again unless it has succeeded. Each call makes at most one attempt, and waits
    /// for an attempt that is still running. The job must tolerate repetition.
    pub fn retry(mut self) -> Once {
        self.trigger.retry = true;
        self
    }

    /// Limits the wait for the lock. By default it ends with the slot, or never if that has no
    /// end. It lasts at least 3 s, so that a simultaneous caller can record its start.
    pub fn wait(mut self, wait: Duration) -> Once {
        self.wait = Some(wait);
        self
    }

    /// Runs `work` like [`Lock::run`] if the slot is due, and records its result, also after a
    /// panic. A failure to record the result is only logged. If the lock is lost or the future is
    /// dropped, the run counts as interrupted.
    pub async fn run<T, E, F, A>(&self, work: F) -> Result<OnceOutcome<Result<T, E>>, Error>
    where
        E: Display,
        F: FnOnce(Held, Run) -> A,
        A: Future<Output = Result<T, E>>,
    {
        let started = match self.start_running().await? {
            Start::Started(started) => started,
            Start::Skipped(run) => return Ok(OnceOutcome::Skipped(run)),
            Start::Busy => return Ok(OnceOutcome::Busy),
        };

        let output = started.run(work).await;
        output.unwrap_or_else(|panic| resume_unwind(panic)).map(OnceOutcome::Ran)
    }

    /// Acquires the lock and records the start of the slot, if it is due. Prefer [`Once::run`],
    /// unless the job needs its own supervision, as a child process does. Returns `Skipped` if the
    /// slot is done or another caller is running it, and `Busy` if the wait for the lock ends for
    /// another reason.
    pub async fn start(&self) -> Result<Start, Error> {
        let mut start = self.start_running().await?;
        if let Start::Started(started) = &mut start {
            // As with `Locked`, the caller may close the session instead of releasing the lock.
            started.running = None;
        }
        Ok(start)
    }

    /// Starts the slot like [`Once::start`], as work that closing waits for.
    async fn start_running(&self) -> Result<Start, Error> {
        let trigger = self.current_trigger()?;

        // One attempt, because this call precedes the wait limit.
        let timeout = self.lock.client().options().attempt_timeout;
        let slot_left = match tokio::time::timeout(timeout, self.check(&trigger)).await {
            Ok(Ok(first)) if first.outcome() == Outcome::Done => return Ok(skip(first.run, &first.warning)),
            Ok(Ok(first)) => (first.slot_end > 0).then(|| seconds(first.slot_end - unix_ms() / 1_000)),
            Ok(Err(Error::Refused { code: Code::InvalidArgument, text, .. })) => {
                return Err(Error::Setup(text));
            }
            Ok(Err(error)) if !error.is_transient() => return Err(error),
            // Waiting for the lock may outlast an outage, and the start decides in any case.
            Ok(Err(_)) | Err(_) => self.period,
        };

        let acquisition = async {
            match self.wait.or(slot_left) {
                Some(wait) => self.lock.acquire_within(wait.max(WAIT_MIN)).await,
                None => self.lock.acquire_patiently().await,
            }
        };
        let locked = tokio::select! {
            biased;
            locked = acquisition => locked?,
            done = self.wait_until_done(&trigger) => return Ok(skip(done.run, &done.warning)),
        };
        if let Some(locked) = locked {
            return Started::begin(locked, StartJobRequest { trigger: Some(trigger), ..Default::default() })
                .await;
        }

        let last = self.check(&trigger).await?;
        Ok(if last.outcome() == Outcome::Due { Start::Busy } else { skip(last.run, &last.warning) })
    }

    /// Validates the options and returns the trigger of a run that starts now.
    fn current_trigger(&self) -> Result<JobTrigger, Error> {
        self.lock.check_for_job()?;
        if let Some(period) = self.period.filter(|period| period.is_zero() || period.subsec_nanos() != 0) {
            let text =
                format!("the period must be a whole number of seconds and at least 1s, got {period:?}");
            return Err(Error::Setup(text));
        }

        Ok(JobTrigger {
            unix_ms: self.triggered_unix_ms.unwrap_or_else(unix_ms),
            period_s: self.period.map_or(0, whole_seconds),
            ..self.trigger.clone()
        })
    }

    async fn check(&self, trigger: &JobTrigger) -> Result<CheckJobResponse, Error> {
        let request = CheckJobRequest { name: self.lock.name().to_owned(), trigger: Some(trigger.clone()) };
        let send = |channel, request| async move { jobs(channel).check(request).await };
        let response = self.lock.client().call(Retry::Stateless, request, send).await;
        response.map_err(|error| record::explain_denial(error, self.lock.name()))
    }

    /// Polls until another run rules out the slot, so that this caller need not wait for the end of that
    /// run. Errors are left to the start.
    async fn wait_until_done(&self, trigger: &JobTrigger) -> CheckJobResponse {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(response) = self.check(trigger).await
                && response.outcome() == Outcome::Done
            {
                return response;
            }
        }
    }
}

/// Skips a slot because of `run`, and logs the server's warning about that, if there is one.
fn skip(run: Option<JobRun>, warning: &str) -> Start {
    if !warning.is_empty() {
        tracing::warn!("{warning}");
    }
    Start::Skipped(run.unwrap_or_default().into())
}
