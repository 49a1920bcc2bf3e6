//! Jobs whose schedule the cluster stores. The server offers work that is due to one runner at a time,
//! which then starts it under the job's lock. The client knows no rule about time.

use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use tenure_proto::tenure::v1::{JobOffer, JobSchedule, ServeJobRequest, ServeJobResponse, StartJobRequest};
use tonic::Code;

use super::record::{Run, explain_denial};
use super::{Start, Started};
use crate::api::stubs::jobs;
use crate::connection::clock::{unix_ms, whole_seconds};
use crate::connection::error::Error;
use crate::connection::feed::Feed;
use crate::holder::held::Held;
use crate::holder::session::host_and_pid;
use crate::recipes::lock::Lock;

/// Interval of the heartbeats on a runner's stream.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// Pause after a refusal that an operator or an upgrade can end.
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);

/// A job with a schedule, which any number of processes may serve.
///
/// ```no_run
/// # async fn bill(slot: i64) -> std::io::Result<()> { Ok(()) }
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let job = client.lock("bills").schedule("0 6 1 * *").time_zone("Asia/Tokyo").retries(2);
/// job.serve(|_held, run| bill(run.slot)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "the job does not run until `serve` is called"]
pub struct Schedule {
    lock: Lock,
    schedule: JobSchedule,
}

/// A process's wait for the work of a job. Dropping it ends the wait.
pub struct Runner {
    lock: Lock,
    feed: Feed<ServeJobRequest, ServeJobResponse>,
}

/// The result of [`Runner::next`].
#[non_exhaustive]
pub enum RunnerEvent {
    /// The schedule is declared, and the runner waits. This comes again after a recovery.
    Declared,
    /// This caller must run the job now.
    Started(Box<Started>),
    /// The runner continues, but something delays its work.
    Warning(String),
}

impl Lock {
    /// Prepares a job that runs at the times of a crontab expression, such as `30 6 * * mon-fri`. The
    /// lock must be exclusive.
    pub fn schedule(self, expression: impl Into<String>) -> Schedule {
        Schedule { lock: self, schedule: JobSchedule { cron: expression.into(), ..JobSchedule::default() } }
    }
}

impl Schedule {
    /// Reads the expression in an IANA time zone, such as `Europe/London`, instead of UTC.
    pub fn time_zone(mut self, name: impl Into<String>) -> Schedule {
        self.schedule.time_zone = name.into();
        self
    }

    /// Gives up a slot that has not started within this time. By default it stays due until the next.
    pub fn start_within(mut self, limit: Duration) -> Schedule {
        self.schedule.start_within_s = whole_seconds(limit);
        self
    }

    /// Starts a failed or interrupted slot again up to this many times, on any runner, until the next
    /// slot. The job must tolerate repetition.
    pub fn retries(mut self, retries: u32) -> Schedule {
        self.schedule.retries = retries;
        self
    }

    /// Declares the schedule, and runs `work` like [`Once::run`](crate::Once::run) for each slot that
    /// this process gets. Outages, errors of `work` and its panics are logged, and do not end the call.
    /// It fails if the schedule is invalid or a permission is missing, and with [`Error::Closed`] when
    /// the client shuts down, which lets a run in progress finish.
    pub async fn serve<T, E, F, A>(&self, mut work: F) -> Result<Infallible, Error>
    where
        E: Display,
        F: FnMut(Held, Run) -> A,
        A: Future<Output = Result<T, E>>,
    {
        let name = self.lock.name();
        let mut runner = self.runner()?;
        loop {
            match runner.next_running().await? {
                RunnerEvent::Declared => {}
                RunnerEvent::Warning(text) => tracing::warn!(name, "{text}"),
                RunnerEvent::Started(started) => match started.run(&mut work).await {
                    Ok(Ok(Ok(_))) => {}
                    Ok(Ok(Err(error))) => tracing::warn!(name, %error, "the job has failed"),
                    Ok(Err(error)) => tracing::warn!(name, %error, "the job has lost its lock"),
                    Err(_) => tracing::warn!(name, "the job has panicked"),
                },
            }
        }
    }

    /// Returns a runner, which waits from its first [`Runner::next`]. Prefer [`Schedule::serve`], unless
    /// the job needs its own supervision, as a child process does.
    pub fn runner(&self) -> Result<Runner, Error> {
        self.lock.check_for_job()?;
        let (host, pid) = host_and_pid();
        let request = ServeJobRequest {
            name: self.lock.name().to_owned(),
            schedule: Some(self.schedule.clone()),
            host,
            pid: pid.into(),
            ..ServeJobRequest::default()
        };

        let feed = Feed::new(self.lock.client().clone(), request, |channel, request| {
            Box::pin(
                async move { jobs(channel).serve(ServeJobRequest { unix_ms: unix_ms(), ..request }).await },
            )
        });
        // The server sees from `declared_in` that it is another cluster.
        let feed = feed.with_heartbeat(HEARTBEAT).in_turn().across_clusters(|_| {});
        Ok(Runner { lock: self.lock.clone(), feed })
    }
}

impl Runner {
    /// Waits for the next event, through any outage. Fails as [`Schedule::serve`] does.
    pub async fn next(&mut self) -> Result<RunnerEvent, Error> {
        let mut event = self.next_running().await?;
        if let RunnerEvent::Started(started) = &mut event {
            // As with `Locked`, the caller may close the client instead of releasing the lock.
            started.running = None;
        }
        Ok(event)
    }

    /// Returns the next event like [`Runner::next`], with a run as work that closing waits for.
    async fn next_running(&mut self) -> Result<RunnerEvent, Error> {
        loop {
            let error = match self.step().await {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => continue,
                Err(error) => error,
            };

            let warning = match error {
                Error::Refused { code: Code::InvalidArgument, text, .. } => return Err(Error::Setup(text)),
                Error::Refused { code: Code::Unimplemented, .. } => {
                    "waiting for the upgrade of the cluster, whose version has no schedules".to_owned()
                }
                Error::Closed | Error::Setup(_) | Error::Untrusted(_) => return Err(error),
                _ if error.is_unauthorized() => return Err(explain_denial(error, self.lock.name())),
                _ => format!("cannot wait for the job's slots; retrying: {error}"),
            };
            self.unless_shut_down(tokio::time::sleep(REFUSAL_PAUSE)).await?;
            return Ok(RunnerEvent::Warning(warning));
        }
    }

    /// Handles one response. Returns `None` if the caller has nothing to do for it.
    async fn step(&mut self) -> Result<Option<RunnerEvent>, Error> {
        let response = tokio::select! {
            biased;
            () = self.lock.client().lifecycle().shutdown_begun() => return Err(Error::Closed),
            response = self.feed.next() => response?,
        };

        if response.last {
            self.feed.restart();
        }
        let is_declared = response.declared_in != 0 && response.declared_in != self.feed.request.declared_in;
        if is_declared {
            self.feed.request.declared_in = response.declared_in;
        }
        let Some(offer) = response.offer else {
            let warning = (!response.warning.is_empty()).then_some(RunnerEvent::Warning(response.warning));
            return Ok(warning.or(is_declared.then_some(RunnerEvent::Declared)));
        };

        match self.lock.client().in_turn(Box::pin(self.start(offer))).await {
            Err(error) if !matches!(error, Error::Closed) && !error.is_unauthorized() => {
                Ok(Some(RunnerEvent::Warning(format!("cannot start the job; it stays due: {error}"))))
            }
            started => Ok(started?.map(RunnerEvent::Started)),
        }
    }

    /// Starts the offered work, unless another runner has been faster.
    async fn start(&self, offer: JobOffer) -> Result<Option<Box<Started>>, Error> {
        let Some(locked) = self.lock.try_acquire().await? else { return Ok(None) };
        let request =
            StartJobRequest { offer: Some(offer), unix_ms: unix_ms(), ..StartJobRequest::default() };
        Ok(if let Start::Started(started) = Started::begin(locked, request).await? {
            Some(started)
        } else {
            None
        })
    }

    async fn unless_shut_down(&self, wait: impl Future<Output = ()>) -> Result<(), Error> {
        tokio::select! {
            () = self.lock.client().lifecycle().shutdown_begun() => Err(Error::Closed),
            () = wait => Ok(()),
        }
    }
}
