//! The part of a job that happens under its lock: recording the start, and later the result.

use std::fmt::Display;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tenure_proto::tenure::v1::{FinishJobRequest, StartJobRequest};

use super::Start;
use super::record::{Run, explain_denial};
use crate::api::stubs::jobs;
use crate::connection::backoff::Backoff;
use crate::connection::client::Retry;
use crate::connection::error::Error;
use crate::holder::held::Held;
use crate::holder::running::Running;
use crate::holder::session::host_and_pid;
use crate::recipes::lock::Locked;

/// Time for which recording a result is retried. It covers several elections of a leader.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);
/// Length of an error that the server keeps. A very long one would not fit into the request.
const ERROR_BYTES_MAX: usize = 256;

/// A held lock whose slot is recorded as started. It dereferences to [`Locked`]. Run the job, record
/// its result, and call [`Started::release`]. Without a result, the run counts as interrupted.
#[must_use = "the lock is released when this is dropped"]
pub struct Started {
    locked: Locked,
    run: Run,
    /// Makes closing wait from before the start is recorded until the result is.
    pub(super) running: Option<Running>,
}

impl Deref for Started {
    type Target = Locked;

    fn deref(&self) -> &Locked {
        &self.locked
    }
}

impl Started {
    /// Records the start for the trigger or the offer in `request`. Releases the lock instead if nothing
    /// is due, or on an error.
    pub(super) async fn begin(locked: Locked, request: StartJobRequest) -> Result<Start, Error> {
        let running = Some(locked.start_work());
        locked.check()?;

        let (host, pid) = host_and_pid();
        let name = locked.name().to_owned();
        let request = StartJobRequest { name, token: locked.token(), host, pid: pid.into(), ..request };
        let send = |channel, request| async move { jobs(channel).start(request).await };
        let start = || locked.session().core().client.call(Retry::Idempotent, request.clone(), send);

        let not_started = match retry_while_held(&locked, start).await {
            Ok(response) if response.started => match locked.check_valid() {
                Ok(()) => {
                    let run = response.run.unwrap_or_default().into();
                    return Ok(Start::Started(Box::new(Started { locked, run, running })));
                }
                Err(error) => Err(error),
            },
            Ok(response) => Ok(super::skip(response.run, &response.warning)),
            Err(error) => Err(explain_denial(error, locked.name())),
        };

        drop(running);
        // If this fails, the lock is released in the background.
        let _ = locked.release().await;
        not_started
    }

    /// Runs `work`, records its result, and releases the lock. From the outside in, the errors are a
    /// panic, the loss of the lock, and the error of `work`.
    pub(super) async fn run<T, E: Display, A: Future<Output = Result<T, E>>>(
        self: Box<Self>,
        work: impl FnOnce(Held, Run) -> A,
    ) -> std::thread::Result<Result<Result<T, E>, Error>> {
        let guarded = self.supervise(|| work(self.held(), self.run.clone()));
        let output = AssertUnwindSafe(guarded).catch_unwind().await;

        let result = match &output {
            Ok(Ok(Ok(_))) => Ok(()),
            Ok(Ok(Err(error))) => Err(error.to_string()),
            Ok(Err(loss)) => Err(loss.to_string()),
            Err(_) => Err("the job panicked".to_owned()),
        };
        if let Err(error) = self.record_result(result).await {
            tracing::warn!(name = self.name(), %error, "cannot record the job's result");
        }

        // If this fails, the lock is released in the background.
        let _ = self.release().await;
        output
    }

    /// Returns the record of this run, with its slot and attempt.
    pub fn record(&self) -> &Run {
        &self.run
    }

    /// Records that the job succeeded, or failed with an error. The text is cut to 256 bytes.
    pub async fn record_result(&self, result: Result<(), String>) -> Result<(), Error> {
        self.finish(None, result.err()).await
    }

    /// Records the exit code of a command. Only 0 counts as success.
    pub async fn record_exit_code(&self, code: i64) -> Result<(), Error> {
        self.finish(Some(code), None).await
    }

    /// Releases the lock, like [`Locked::release`].
    pub async fn release(self) -> Result<(), Error> {
        // The release may close the session, which would wait for this guard.
        drop(self.running);
        self.locked.release().await
    }

    /// Adds the result to the record of the start. Fails if the lock is lost, or if another
    /// client has changed the key, such as an operator who reset the job.
    async fn finish(&self, exit_code: Option<i64>, error: Option<String>) -> Result<(), Error> {
        let error = error.map(|text| text[..text.floor_char_boundary(ERROR_BYTES_MAX)].to_owned());
        let request =
            FinishJobRequest { name: self.name().to_owned(), token: self.token(), exit_code, error };
        let send = |channel, request| async move { jobs(channel).finish(request).await };
        let finish = || self.session().core().client.call(Retry::Idempotent, request.clone(), send);

        let recorded = tokio::time::timeout(RECORD_TIMEOUT, retry_while_held(self, finish)).await;
        let unconfirmed =
            |_| Error::Unknown(format!("the result was not confirmed within {RECORD_TIMEOUT:?}"));
        recorded.map_err(unconfirmed)?.map(drop)
    }
}

/// Repeats `attempt` after transient errors. Fails as soon as the grant ends.
async fn retry_while_held<T, F, A>(held: &Held, attempt: F) -> Result<T, Error>
where
    F: Fn() -> A,
    A: Future<Output = Result<T, Error>>,
{
    let attempts = async {
        let mut backoff = Backoff::default();
        loop {
            match attempt().await {
                Err(error) if error.is_transient() => tokio::time::sleep(backoff.next_delay()).await,
                result => return result,
            }
        }
    };

    tokio::select! {
        biased;
        error = held.ended() => Err(error),
        result = attempts => result,
    }
}
