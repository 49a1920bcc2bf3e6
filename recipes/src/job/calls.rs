//! Starts and finishes runs. Reads are linearizable. A write requires the record and the schedule that
//! were read, and a start or result also the holder's grant, so a delayed copy of a call changes nothing.

use tenure_proto::job::{Record, RunState};
use tenure_proto::tenure::v1::check_job_response::Outcome;
use tenure_proto::tenure::v1::{FinishJobRequest, JobOffer, JobSchedule};

use super::agenda::Agenda;
use super::runners::lag_ms;
use super::slot::{Claim, EARLY_MAX_MS, Runner, Slot, taken_through};
use super::stored::{ATTEMPTS_MAX, Job, contention_error};
use crate::numbers::{HasToken, Token};
use crate::primitives::Primitives;
use crate::reads::Freshness;
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;
use crate::{level, lock};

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
    /// `by` is `None` if the job has never run.
    Skipped {
        by: Option<Latest>,
        warning: Option<String>,
    },
}

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    pub outcome: Outcome,
    /// Explains a skip that the caller may not expect.
    pub warning: Option<String>,
    pub is_paused: bool,
    /// The skip should be passed to [`note_skip`].
    pub is_notable: bool,
}

/// Returns the latest run and the schedule of a job, as far as it has them.
pub async fn inspect<P: Primitives>(
    primitives: &P,
    name: &str,
    unix_ms: i64,
) -> Result<(Option<Latest>, Option<Agenda>), Error> {
    let read = || Job::read(primitives, name, Freshness::Linearizable, unix_ms);
    for _ in 0..ATTEMPTS_MAX {
        let Job { run, agenda, run_revision, .. } = read().await?;
        let Some(run) = run else { return Ok((None, agenda)) };
        let is_interrupted = run.state == RunState::Started
            && !lock::check(primitives, name, run.token(), None).await?.current;

        // The job may have finished and released its lock between the two reads.
        if !is_interrupted || read().await?.run_revision == run_revision {
            return Ok((Some(Latest { run, is_interrupted }), agenda));
        }
    }
    Err(contention_error(name))
}

/// Returns whether `slot` is due after the results of [`inspect`].
pub fn check(
    name: &str,
    slot: &Slot,
    latest: Option<&Latest>,
    agenda: Option<&Agenda>,
) -> Result<Checked, Refusal> {
    let objection = agenda.and_then(|agenda| objection(name, slot, agenda));
    let is_paused = agenda.is_some_and(|agenda| agenda.stored.pause.is_some());
    let (outcome, warning) = match latest {
        _ if is_paused => (Outcome::Done, objection),
        Some(Latest { run, .. }) if slot.is_done_by(run) => (Outcome::Done, slot.check_skip(name, run)?),
        _ if objection.is_some() => (Outcome::Done, objection),
        Some(Latest { run, is_interrupted: false })
            if run.state == RunState::Started && slot.is_attempted_by(run) =>
        {
            (Outcome::Running, None)
        }
        _ => (Outcome::Due, None),
    };

    let is_notable = agenda.is_none() && latest.is_some_and(|latest| slot.after_skip(&latest.run).is_some());
    Ok(Checked { outcome, warning, is_paused, is_notable })
}

/// Returns why a job's schedule keeps an outside scheduler from starting `slot`, if it does.
fn objection(name: &str, slot: &Slot, agenda: &Agenda) -> Option<String> {
    let time = agenda.calendar.zone().format(slot.start);
    if agenda.stored.pause.is_some() {
        return Some(format!(
            "skipping slot {time} of {name}: the job is paused; run `tenure job resume {name}`"
        ));
    }

    let cause = match slot.start {
        _ if slot.calendar.is_none() || slot.is_named => return None,
        start if start <= agenda.stored.recovered => {
            "it may have run before the cluster was recovered; if it has not"
        }
        start if agenda.was_paused_at(start) => "the job was paused at that time; to run it anyway",
        _ => return None,
    };
    Some(format!("skipping slot {time} of {name}: {cause}, run `tenure lock {name} --rerun -- COMMAND`"))
}

/// Stores the result of [`Slot::after_skip`], unless another caller writes the record first.
pub async fn note_skip<P: Primitives>(
    primitives: &P,
    name: &str,
    slot: &Slot,
    unix_ms: i64,
) -> Result<(), Error> {
    let mut job = Job::read_to_change(primitives, name, unix_ms).await?;
    if let Some(run) = job.run.as_ref().and_then(|run| slot.after_skip(run)) {
        job.run = Some(run);
        job.write(primitives, Step::default()).await?;
    }
    Ok(())
}

/// Records the start of an outside scheduler's `slot` if it is due. The time in `runner` must be the
/// server's.
pub async fn start<P: Primitives>(
    primitives: &P,
    name: &str,
    slot: &Slot,
    runner: &Runner,
) -> Result<Start, Error> {
    check_host(&runner.host)?;

    for _ in 0..ATTEMPTS_MAX {
        let mut job = Job::read_to_change(primitives, name, runner.unix_ms).await?;
        let guarded = lock::require_exclusive(primitives, name, runner.token).await?;

        let mut run = match slot.claim(job.run.clone(), runner) {
            Claim::Due(run) => run,
            Claim::Recorded(run) => return Ok(Start::Started(run)),
            Claim::Done(run) => {
                let warning = slot.check_skip(name, &run)?;
                return Ok(skipped(Some(run), runner.token, warning));
            }
        };
        if let Some(warning) = job.agenda.as_ref().and_then(|agenda| objection(name, slot, agenda)) {
            return Ok(skipped(job.run, runner.token, Some(warning)));
        }
        slot.check_clock(runner.unix_ms)?;

        // A schedule has its own gaps. And the periods before a recovery may have had their runs.
        let recovered_unix_ms = primitives.recovered_unix_ms().unwrap_or(0);
        let follows_recovery = job.run.as_ref().is_some_and(|last| last.started_unix_ms < recovered_unix_ms);
        run.missed.take_if(|_| job.agenda.is_some() || follows_recovery);
        follow_scheduler(primitives, &mut job, slot, &run).await?;

        if record(primitives, &mut job, guarded, &run).await? {
            return Ok(Start::Started(run));
        }
    }
    Err(contention_error(name))
}

/// Makes the expression of an outside scheduler the job's schedule, unless runners wait, and settles
/// the slot that `run` takes in the schedule.
async fn follow_scheduler<P: Primitives>(
    primitives: &P,
    job: &mut Job<'_>,
    slot: &Slot,
    run: &Record,
) -> Result<(), Error> {
    if let Some(calendar) = slot.calendar.clone().filter(|_| primitives.feature_level() >= level::SCHEDULES) {
        let schedule = JobSchedule {
            cron: calendar.expression().to_owned(),
            time_zone: calendar.zone().name().unwrap_or_default().to_owned(),
            ..JobSchedule::default()
        };
        let is_stored =
            job.agenda.as_ref().map(Agenda::schedule).is_some_and(|stored| {
                (&stored.cron, &stored.time_zone) == (&schedule.cron, &schedule.time_zone)
            });

        // The slots that the previous expression has had since its last run were not meant to run.
        if !is_stored && job.count_runners(primitives).await? == 0 {
            let mut agenda = Agenda::new(schedule, calendar, primitives.cluster_id(), run.started_unix_ms);
            agenda.stored.settled = slot.start;
            agenda.stored.manual_run = job.agenda.as_ref().and_then(|old| old.stored.manual_run);
            job.agenda = Some(agenda);
        }
    }

    if let Some(agenda) = &mut job.agenda
        && let Some(taken) = agenda.calendar.latest(taken_through(run))
    {
        agenda.take(taken, run);
    }
    Ok(())
}

/// Records the start of the work that a job's schedule has due, if there is any. The time in `runner`
/// must be the server's, and `runner_unix_ms` that of the runner's own clock.
pub async fn start_offered<P: Primitives>(
    primitives: &P,
    name: &str,
    offer: JobOffer,
    runner: &Runner,
    runner_unix_ms: i64,
) -> Result<Start, Error> {
    check_host(&runner.host)?;

    // The clock of the member that made the offer may be slightly ahead of this one's.
    let member_unix_ms = offer.unix_ms.clamp(runner.unix_ms, runner.unix_ms + EARLY_MAX_MS);
    let unix_ms = member_unix_ms - lag_ms(member_unix_ms, runner_unix_ms)?;

    for _ in 0..ATTEMPTS_MAX {
        let mut job = Job::read_to_change(primitives, name, runner.unix_ms).await?;
        let guarded = lock::require_exclusive(primitives, name, runner.token).await?;

        // A grant makes one attempt, so a late copy of its request cannot start another run.
        let run = match job.run.take() {
            Some(run) if run.token() == runner.token && run.state == RunState::Started => {
                return Ok(Start::Started(run));
            }
            Some(run) if run.token() == runner.token => return Ok(skipped(Some(run), runner.token, None)),
            last => match job.agenda.as_mut().and_then(|agenda| agenda.start(last.as_ref(), runner, unix_ms))
            {
                Some(run) => run,
                None => return Ok(skipped(last, runner.token, None)),
            },
        };

        if record(primitives, &mut job, guarded, &run).await? {
            return Ok(Start::Started(run));
        }
    }
    Err(contention_error(name))
}

/// Writes the start of `run`. Returns false if the job has changed since it was read.
async fn record<P: Primitives>(
    primitives: &P,
    job: &mut Job<'_>,
    guarded: Step,
    run: &Record,
) -> Result<bool, Error> {
    primitives.check_space(job.name.len() + run.encode().len()).await?;
    job.run = Some(run.clone());
    Ok(job.write(primitives, guarded).await?)
}

/// Returns the skip of the holder with this `token`, under whom no other run can be in progress.
fn skipped(last: Option<Record>, token: Token, warning: Option<String>) -> Start {
    let latest =
        |run: Record| Latest { is_interrupted: run.state == RunState::Started && run.token() != token, run };
    Start::Skipped { by: last.map(latest), warning }
}

pub(super) fn check_host(host: &str) -> Result<(), Refusal> {
    crate::check::host(host)?;
    crate::check::printable(Reason::Invalid, "the host", host)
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
        let mut job = Job::read_to_change(primitives, name, unix_ms).await?;
        let own = match job.run.take().filter(|run| run.token() == token) {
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
        job.run = Some(run.clone());
        if job.write(primitives, guarded).await? {
            return Ok(run);
        }
    }
    Err(contention_error(name))
}
