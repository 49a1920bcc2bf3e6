//! Describes and lists schedules, and triggers, pauses and resumes jobs.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::{
    JobCondition, JobManualRun, JobPause, JobScheduleStatus, ListJobSchedulesRequest, PauseJobRequest,
    TriggerJobRequest,
};

use super::agenda::Agenda;
use super::stored::{ATTEMPTS_MAX, Job, KIND, contention_error, runner_keys};
use crate::key::ROOT;
use crate::layout::InternalKey;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, decode, range_request};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;
use crate::{check, level};

const NEXT_SLOTS: usize = 3;
const LISTED_RUNNERS_MAX: i64 = 100;
/// Number of keys, of schedules and of runners, that one read of a listing examines.
const KEYS_PER_READ: i64 = 1_000;
/// Number of schedules from which a page is complete.
const PAGE_MIN: usize = 250;
const DAY_S: i64 = 86_400;

/// Describes a schedule at `unix_ms`, with the runners that this member knows.
pub async fn status<P: Primitives>(
    primitives: &P,
    name: &str,
    agenda: &Agenda,
    unix_ms: i64,
) -> Result<JobScheduleStatus, Failure> {
    let reads = Reads::default().range(runner_keys(name), LISTED_RUNNERS_MAX);
    let mut found = reads.run(primitives, Freshness::Serializable).await?;
    let next_slots: Vec<i64> =
        agenda.calendar.after(agenda.stored.settled.max(unix_ms / 1_000)).take(NEXT_SLOTS).collect();

    let stored = agenda.stored.clone();
    Ok(JobScheduleStatus {
        name: name.to_owned(),
        schedule: stored.schedule,
        next_times: next_slots.iter().map(|slot| agenda.calendar.zone().format(*slot)).collect(),
        next_slots,
        runner_count: found.counts[0] as i64,
        runners: found.take().iter().map(decode).collect::<Result<_, _>>()?,
        served: stored.served,
        pause: stored.pause,
        unstarted_slot: agenda.unstarted_slot(unix_ms),
        overdue: agenda.is_ahead(unix_ms)
            || agenda.overdue_unix_ms().is_some_and(|overdue| overdue <= unix_ms),
        manual_run: stored.manual_run,
        gap: stored.gap,
        version: stored.version,
        overdue_unix_ms: agenda.overdue_unix_ms(),
    })
}

/// Returns a page of the schedules for which `may_read` holds, and the name after which the next page
/// starts. That is empty on the last page, and otherwise a name that the caller may read.
pub async fn list<P: Primitives>(
    primitives: &P,
    request: &ListJobSchedulesRequest,
    may_read: impl Fn(&str) -> bool,
    unix_ms: i64,
) -> Result<(Vec<JobScheduleStatus>, String), Error> {
    for name in [&request.prefix, &request.after].into_iter().filter(|name| !name.is_empty()) {
        check::name("job", name)?;
    }
    let (mut from, end) = ROOT.starting(&[KIND], &request.prefix);
    if !request.after.is_empty() {
        from = from.max(ROOT.below(&[KIND, &request.after]).1);
    }

    let mut schedules = Vec::new();
    loop {
        let range =
            RangeRequest { limit: KEYS_PER_READ, keys_only: true, ..range_request((from, end.clone())) };
        let found = primitives.range(range).await?;
        for kv in &found.kvs {
            let Some(InternalKey::JobSchedule(name)) = InternalKey::parse(&kv.key) else { continue };
            if !may_read(&name) {
                continue;
            }

            // A damaged record must not hide the other jobs.
            let agenda = match Job::read(primitives, &name, Freshness::Serializable, unix_ms).await {
                Ok(Job { agenda: Some(agenda), .. }) => agenda,
                Ok(_) | Err(Error::Refused(_)) => continue,
                Err(error) => return Err(error),
            };
            let status = status(primitives, &name, &agenda, unix_ms).await?;
            schedules.push(JobScheduleStatus { runners: Vec::new(), ..status });
            if schedules.len() >= PAGE_MIN {
                return Ok((schedules, name));
            }
        }

        match found.kvs.last().filter(|_| found.more) {
            Some(last) => from = tenure_proto::range::key_after(&last.key),
            None => return Ok((schedules, String::new())),
        }
    }
}

/// Requests a manual run.
pub async fn trigger<P: Primitives>(
    primitives: &P,
    request: &TriggerJobRequest,
    unix_ms: i64,
) -> Result<JobScheduleStatus, Error> {
    let name = &request.name;
    control(primitives, name, request.condition.as_ref(), unix_ms, |agenda, latest_slot, runners| {
        if runners == 0 {
            let text = format!("no runner waits for job {name:?}; start one with `tenure job serve`");
            return Err(Refusal::new(Reason::NoRunner, text));
        }
        if agenda.stored.manual_run.is_some() {
            let text =
                format!("job {name:?} has a manual run that has not started yet; see `tenure show {name}`");
            return Err(Refusal::new(Reason::JobChanged, text));
        }

        let slot = request.slot.map(|time| named_slot(agenda, latest_slot, time, request.is_date, unix_ms));
        agenda.stored.manual_run = Some(JobManualRun { requested_unix_ms: unix_ms, slot: slot.transpose()? });
        Ok(())
    })
    .await
}

/// Returns the past slot that `time` names. That of the latest run and the ends of the latest gap count
/// too, because they may belong to an earlier schedule.
fn named_slot(
    agenda: &Agenda,
    latest_slot: Option<i64>,
    time: i64,
    is_date: bool,
    unix_ms: i64,
) -> Result<i64, Refusal> {
    let invalid = |text| Refusal::new(Reason::Invalid, text);
    tenure_proto::job::check_slot(time).map_err(invalid)?;
    let zone = agenda.calendar.zone();
    let times = if is_date { zone.to_unix_s(time)..zone.to_unix_s(time + DAY_S) } else { time..time + 1 };

    let gap = agenda.stored.gap.iter().flat_map(|gap| [gap.first_slot, gap.last_slot]);
    let slots = agenda.calendar.next(times.start - 1).into_iter().chain(latest_slot).chain(gap);
    match slots.filter(|slot| times.contains(slot)).min() {
        Some(slot) if slot <= unix_ms / 1_000 => Ok(slot),
        Some(slot) => Err(Refusal::new(
            Reason::SlotInFuture,
            format!("the slot {} lies in the future; omit the slot for an extra run", zone.format(slot)),
        )),
        None => {
            let previous =
                agenda.calendar.latest(times.start).map(|slot| zone.format(slot)).unwrap_or_default();
            Err(invalid(format!(
                "the job has no slot at {}; the previous one is {previous}",
                zone.format(times.start)
            )))
        }
    }
}

/// Pauses or resumes a job. A job that is already in that state stays as it is.
pub async fn pause<P: Primitives>(
    primitives: &P,
    request: &PauseJobRequest,
    unix_ms: i64,
) -> Result<JobScheduleStatus, Error> {
    let PauseJobRequest { name, condition, paused, by, reason } = request;
    check::optional_id("requester", by)?;
    check::note(reason)?;

    let pause = paused.then(|| JobPause { since_unix_ms: unix_ms, by: by.clone(), reason: reason.clone() });
    control(primitives, name, condition.as_ref(), unix_ms, |agenda, _, _| {
        agenda.set_pause(pause.clone(), unix_ms);
        Ok(())
    })
    .await
}

/// Applies `change` to a job's schedule if `condition` holds. It also receives the slot of the latest
/// run, and the number of runners.
async fn control<P: Primitives>(
    primitives: &P,
    name: &str,
    condition: Option<&JobCondition>,
    unix_ms: i64,
    change: impl Fn(&mut Agenda, Option<i64>, usize) -> Result<(), Refusal>,
) -> Result<JobScheduleStatus, Error> {
    let JobCondition { version, request_id } = condition.cloned().unwrap_or_default();
    check::optional_id("request id", &request_id)?;

    for _ in 0..ATTEMPTS_MAX {
        let mut job = Job::read_to_change(primitives, name, unix_ms).await?;
        let Some(mut agenda) = job.agenda.take() else {
            let remedy = if primitives.feature_level() < level::SCHEDULES {
                format!("finish the upgrade to feature level {}", level::SCHEDULES)
            } else {
                "declare one with `tenure job serve` or `--cron`".to_owned()
            };
            let text = format!("job {name:?} has no schedule; {remedy}");
            return Err(Refusal::new(Reason::NotFound, text).into());
        };

        if agenda.stored.version == version {
            let latest_slot = job.run.as_ref().filter(|run| run.greatest_slot.is_none()).map(|run| run.slot);
            change(&mut agenda, latest_slot, job.count_runners(primitives).await?)?;
            (agenda.stored.version, agenda.stored.request_id) = (version + 1, request_id.clone());
            job.agenda = Some(agenda.clone());
            if !job.write(primitives, Step::default()).await? {
                continue;
            }
        } else if request_id.is_empty() || agenda.stored.request_id != request_id {
            let text = format!(
                "job {name:?} has the version {}, not {version}: it was triggered, paused or resumed meanwhile; \
                 inspect it again",
                agenda.stored.version
            );
            return Err(Refusal::new(Reason::JobChanged, text).into());
        }
        return Ok(status(primitives, name, &agenda, unix_ms).await?);
    }
    Err(contention_error(name))
}
