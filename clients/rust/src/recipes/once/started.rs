//! The part of a job that happens under its lock: recording the start, and later the result.

use std::ops::Deref;
use std::time::Duration;

use tenure_recipes::job::{Claim, Record, Runner, Slot};

use super::Start;
use super::record::{self, Run};
use crate::connection::backoff::Backoff;
use crate::connection::clock::unix_ms;
use crate::connection::error::Error;
use crate::holder::held::Held;
use crate::holder::running::Running;
use crate::holder::session::host_and_pid;
use crate::recipes::lock::Locked;

/// Time for which recording a result is retried. It covers several elections of a leader.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// A held lock whose slot is recorded as started. It dereferences to [`Locked`]. Run the job, record
/// its result, and call [`Started::release`]. Without a result, the run counts as interrupted.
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
    /// Records the start of `slot`. Releases the lock instead if the slot is done or on an error.
    pub(super) async fn begin(locked: Locked, slot: Slot) -> Result<Start, Error> {
        let running = Some(locked.start_work());
        locked.check()?;

        let not_started = match retry_while_held(&locked, || claim(&locked, slot)).await {
            Ok(Claim::Due(run) | Claim::Recorded(run)) => match locked.check_valid() {
                Ok(()) => return Ok(Start::Started(Box::new(Started { locked, run: run.into(), running }))),
                Err(error) => Err(error),
            },
            Ok(Claim::Done(run)) => super::skip(locked.name(), &slot, run),
            Err(error) => Err(error),
        };

        drop(running);
        // If this fails, the lock is released in the background.
        let _ = locked.release().await;
        not_started
    }

    /// Returns the record of this run, with its slot and attempt.
    pub fn record(&self) -> &Run {
        &self.run
    }

    /// Records that the job succeeded, or failed with an error. The text is cut to 256 bytes.
    pub async fn record_result(&self, result: Result<(), String>) -> Result<(), Error> {
        self.finish(None, result.err().as_deref()).await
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
    async fn finish(&self, exit_code: Option<i64>, error: Option<&str>) -> Result<(), Error> {
        let started = Record::from(self.run.clone());
        let finished = started.clone().finished(unix_ms(), exit_code, error);
        let key = Run::key(self.name());

        // `Ok(None)` means that the key changed between the read and the write, and causes a retry.
        let attempt = || async {
            let stored = record::read(&self.session().core().client, self.name()).await?;
            match stored.run {
                // An earlier attempt succeeded, and its response was lost.
                Some(run) if run == finished => Ok(Some(())),
                Some(run) if run == started => {
                    Ok(record::write(self, &finished, stored.mod_revision).await?.then_some(()))
                }
                _ => {
                    // A successor changes the key too. The guard then shows a loss that is not known yet.
                    self.kv().txn().commit().await?;
                    Err(Error::refused(format!("{key} was changed or deleted while the job ran")))
                }
            }
        };
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, retry_while_held(self, attempt)).await;
        recorded.unwrap_or_else(|_| {
            Err(Error::Unknown(format!("the write of {key} was not confirmed within {RECORD_TIMEOUT:?}")))
        })
    }
}

/// Reads the key and, if `slot` is due, records its start. Returns `None` if the key changed between
/// the read and the write. Safe to repeat after an unknown outcome.
async fn claim(held: &Held, slot: Slot) -> Result<Option<Claim>, Error> {
    let stored = record::read(&held.session().core().client, held.name()).await?;
    let (host, pid) = host_and_pid();
    let runner = Runner { host, pid: pid.into(), token: held.token(), unix_ms: unix_ms() };
    let claim = slot.claim(stored.run, &runner);
    let Claim::Due(run) = &claim else { return Ok(Some(claim)) };

    if let Some(server_unix_ms) = held.session().server_unix_ms() {
        slot.check_clock(server_unix_ms).map_err(record::refused)?;
    }
    Ok(record::write(held, run, stored.mod_revision).await?.then_some(claim))
}

/// Repeats `attempt` after `None` and after transient errors. Fails as soon as the grant ends.
async fn retry_while_held<T, F, A>(held: &Held, attempt: F) -> Result<T, Error>
where
    F: Fn() -> A,
    A: Future<Output = Result<Option<T>, Error>>,
{
    let attempts = async {
        let mut backoff = Backoff::default();
        loop {
            match attempt().await {
                Ok(Some(value)) => return Ok(value),
                Err(error) if !error.is_transient() => return Err(error),
                Ok(None) | Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    };

    tokio::select! {
        biased;
        error = held.ended() => Err(error),
        result = attempts => result,
    }
}
