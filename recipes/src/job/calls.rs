//! Reads and writes a job's record. Reads are linearizable. A write requires the record that was
//! read, and a start or result also the holder's grant, so a delayed copy of a call changes nothing.

use tenure_proto::job::{Record, RunState};
use tenure_proto::tenure::v1::FinishJobRequest;
use tenure_proto::tenure::v1::check_job_response::Outcome;

use super::slot::{Claim, Runner, Slot};
use crate::lock;
use crate::numbers::HasToken;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// Maximum number of attempts of one call. Only a client without the lock can keep it failing.
const ATTEMPTS_MAX: usize = 16;

/// The latest run of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latest {
    pub run: Record,
    /// The run lost the lock before it recorded a result.
    pub is_interrupted: bool,
}

/// The result of [`start`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    Started(Record),
    Skipped { by: Latest, warning: Option<String> },
}

/// Returns the latest run, or `None` if the job has never run.
pub async fn inspect<P: Primitives>(primitives: &P, name: &str) -> Result<Option<Latest>, Error> {
    for _ in 0..ATTEMPTS_MAX {
        let (Some(run), mod_revision) = read(primitives, name).await? else { return Ok(None) };
        let is_interrupted = run.state == RunState::Started
            && !lock::check(primitives, name, run.token(), None).await?.current;

        // The job may have finished and released its lock between the two reads.
        if !is_interrupted || read(primitives, name).await?.1 == mod_revision {
            return Ok(Some(Latest { run, is_interrupted }));
        }
    }
    Err(contention_error(name))
}

/// Returns whether `slot` is due after the run from [`inspect`], and the warning about a skip.
pub fn check(name: &str, slot: &Slot, latest: Option<&Latest>) -> Result<(Outcome, Option<String>), Refusal> {
    Ok(match latest {
        Some(Latest { run, .. }) if slot.is_done_by(run) => (Outcome::Done, slot.check_skip(name, run)?),
        Some(Latest { run, is_interrupted: false })
            if run.state == RunState::Started && slot.is_attempted_by(run) =>
        {
            (Outcome::Running, None)
        }
        _ => (Outcome::Due, None),
    })
}

/// Stores the result of [`Slot::rescheduled`], unless another caller writes the record first.
pub async fn note_skip<P: Primitives>(primitives: &P, name: &str, slot: &Slot) -> Result<(), Error> {
    let (last, mod_revision) = read(primitives, name).await?;
    if let Some(run) = last.and_then(|run| slot.rescheduled(&run)) {
        write(primitives, Step::default(), name, &run, mod_revision).await?;
    }
    Ok(())
}

/// Records the start of `slot` if it is due. The time in `runner` must be the server's.
pub async fn start<P: Primitives>(
    primitives: &P,
    name: &str,
    slot: &Slot,
    runner: &Runner,
) -> Result<Start, Error> {
    crate::check::host(&runner.host)?;
    crate::check::printable(crate::Reason::Invalid, "the host", &runner.host)?;

    for _ in 0..ATTEMPTS_MAX {
        let (last, mod_revision) = read(primitives, name).await?;
        let guarded = lock::require_exclusive(primitives, name, runner.token).await?;

        let run = match slot.claim(last, runner) {
            Claim::Due(run) => run,
            Claim::Recorded(run) => return Ok(Start::Started(run)),
            Claim::Done(run) => {
                let warning = slot.check_skip(name, &run)?;
                let is_interrupted = run.state == RunState::Started && run.token() != runner.token;
                return Ok(Start::Skipped { by: Latest { run, is_interrupted }, warning });
            }
        };

        slot.check_clock(runner.unix_ms)?;
        primitives.check_space(name.len() + run.encode().len()).await?;
        if write(primitives, guarded, name, &run, mod_revision).await? {
            return Ok(Start::Started(run));
        }
    }
    Err(contention_error(name))
}

/// Records the result of a run, and returns its record. If that has a result already, it is
/// returned unchanged, also after the grant has ended.
pub async fn finish<P: Primitives>(
    primitives: &P,
    request: &FinishJobRequest,
    unix_ms: i64,
) -> Result<Record, Error> {
    let FinishJobRequest { name, exit_code, error, .. } = request;
    let token = request.token();

    for _ in 0..ATTEMPTS_MAX {
        let (last, mod_revision) = read(primitives, name).await?;
        let own = match last.filter(|run| run.token() == token) {
            Some(run) if run.state != RunState::Started => return Ok(run),
            own => own,
        };

        let guarded = lock::require_exclusive(primitives, name, token).await?;
        let Some(run) = own else {
            let text =
                format!("job {name:?} has no run with token {token}: it was not started, or was reset");
            return Err(Refusal::new(Reason::NotFound, text).into());
        };

        let run = run.finished(unix_ms, *exit_code, error.as_deref());
        if write(primitives, guarded, name, &run, mod_revision).await? {
            return Ok(run);
        }
    }
    Err(contention_error(name))
}

/// Returns the record and the revision of its last write, which is 0 if there is none.
async fn read<P: Primitives>(primitives: &P, name: &str) -> Result<(Option<Record>, i64), Error> {
    crate::check::name("job", name)?;

    let reads = Reads::default().key(Record::key(name).into_bytes());
    match reads.run(primitives, Freshness::Linearizable).await?.take_one() {
        Some(kv) => Ok((Some(Record::decode(name, &kv.value)?), kv.mod_revision)),
        None => Ok((None, 0)),
    }
}

/// Writes `run` under the conditions of `step`. Returns false if a condition failed.
async fn write<P: Primitives>(
    primitives: &P,
    mut step: Step,
    name: &str,
    run: &Record,
    mod_revision: i64,
) -> Result<bool, Failure> {
    let key = Record::key(name).into_bytes();
    step.require_unchanged(key.clone(), mod_revision);
    step.put_bytes(key, run.encode(), NO_LEASE);

    // An unknown outcome goes to the caller: an error of a further attempt would deny the write.
    Ok(primitives.txn(step.into_txn()).await?.succeeded)
}

fn contention_error(name: &str) -> Error {
    Failure::contended(format!("too many concurrent changes to the record of job {name:?}; retry")).into()
}
