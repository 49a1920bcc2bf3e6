//! The problems of jobs. A job with a schedule is judged by that, and any other by its latest run.

use std::collections::{BTreeMap, HashMap};

use tenure_proto::job::{Record, RunState};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::{JobGap, JobRunner, JobSchedule, JobScheduleRecord};
use tenure_recipes::job::{self, Agenda, Calendar, Cluster, describe_gap, format_time};

use crate::{Code, PATIENCE_MS, Problem};

/// Time for which a gap is reported, unless another run starts earlier.
const GAP_REPORTED_MS: i64 = 86_400_000;

const TRIGGER_FAILED: &str =
    "read its output on the host in `tenure show {}`, then run `tenure job trigger {} --slot SLOT`";
const CHECK_RUNNERS: &str = "check its runners and its lock with `tenure show {}`; if it is gone for good, run \
                             `tenure retire job {}`";
const CHECK_SCHEDULERS: &str = "check its schedulers, and start it with `tenure lock {} --rerun -- COMMAND`";
const TRIGGER_SLOT: &str =
    "if such a slot still needs a run, start it with `tenure job trigger {} --slot SLOT`";
const RESET: &str = "correct the clocks, stop its runners, run `tenure retire job {}`, and start them again";
const CONFIRM_PAUSE: &str = "run `tenure job resume {}`, or `tenure job pause {}` to confirm the pause";

#[derive(Default)]
pub struct Jobs {
    pub cluster: Cluster,
    /// The schedules whose latest run has not been examined.
    schedules: BTreeMap<String, Scheduled>,
    /// The distinct schedules of the runners of one job, whose keys precede that of its own schedule.
    runners: (String, Vec<JobSchedule>),
    /// By expression and zone, which most jobs share with others.
    calendars: HashMap<(String, String), Option<Calendar>>,
    pub problems: Vec<Problem>,
}

struct Scheduled {
    stored: JobScheduleRecord,
    has_runners: bool,
    /// A runner has another schedule.
    is_disputed: bool,
}

impl Jobs {
    pub fn add_runner(&mut self, name: &str, runner: JobRunner) {
        if self.runners.0 != name {
            self.runners = (name.to_owned(), Vec::new());
        }
        // Two distinct schedules suffice to show a disagreement.
        let schedules = &mut self.runners.1;
        schedules
            .extend(runner.schedule.filter(|schedule| schedules.len() < 2 && !schedules.contains(schedule)));
    }

    pub fn add_schedule(&mut self, name: &str, stored: JobScheduleRecord) {
        let of_runners = if self.runners.0 == name { &self.runners.1[..] } else { &[] };
        let is_disputed = of_runners.iter().any(|schedule| stored.schedule.as_ref() != Some(schedule));
        let scheduled = Scheduled { stored, has_runners: !of_runners.is_empty(), is_disputed };
        self.schedules.insert(name.to_owned(), scheduled);
    }

    /// Returns the names of the schedules for which [`Jobs::examine`] has not been called.
    pub fn unexamined(&self) -> Vec<String> {
        self.schedules.keys().cloned().collect()
    }

    /// Examines a job, whose `run` is `None` if it has never run. Returns whether it is overdue.
    pub fn examine(
        &mut self,
        name: &str,
        run: Option<&Record>,
        is_interrupted: bool,
        now_unix_ms: i64,
    ) -> bool {
        let scheduled = self.schedules.remove(name);
        let is_served = scheduled.as_ref().is_some_and(|scheduled| scheduled.stored.served);
        if let Some(run) = run.filter(|run| run.is_failing(is_interrupted)) {
            let failure = failure(name, run, is_interrupted);
            self.problems.push(if is_served { failure.with_remedy(TRIGGER_FAILED) } else { failure });
        }

        // An outside scheduler can replace the times of its expression by a limit of its own.
        let has_own_limit = !is_served && run.is_some_and(|run| run.overdue_after_s.is_some());
        let problems = match (scheduled.filter(|_| !has_own_limit), run) {
            (Some(scheduled), _) => self.of_schedule(name, scheduled, run, now_unix_ms),
            (None, Some(run)) => of_run(name, run, now_unix_ms),
            (None, None) => Vec::new(),
        };
        let is_overdue = problems.iter().any(|problem| problem.code == Code::JobOverdue);
        self.problems.extend(problems);
        is_overdue
    }

    fn of_schedule(
        &mut self,
        name: &str,
        scheduled: Scheduled,
        run: Option<&Record>,
        now_unix_ms: i64,
    ) -> Vec<Problem> {
        let Scheduled { stored, has_runners, is_disputed } = scheduled;
        let JobSchedule { cron, time_zone, .. } = stored.schedule.clone().unwrap_or_default();
        let calendar = self.calendars.entry((cron, time_zone));
        let calendar = calendar.or_insert_with_key(|(cron, zone)| Calendar::parse(cron, zone).ok());
        let Some(calendar) = calendar.clone() else { return Vec::new() };
        let agenda = Agenda::load(stored, calendar, run, self.cluster);
        let is_served = agenda.stored.served;

        let cause = if is_served && !has_runners { ", and has no runner" } else { "" };
        let slot = agenda.next_slot().map(format_time).unwrap_or_default();
        let passed = |unix_ms: Option<i64>| unix_ms.filter(|unix_ms| *unix_ms <= now_unix_ms);
        let delay = if let Some(since) = passed(agenda.overdue_unix_ms()) {
            Some((Code::JobOverdue, format!("is overdue: it has missed the slot {slot}{cause}"), since))
        } else if let Some(since) = passed(agenda.late_unix_ms()) {
            Some((Code::JobLate, format!("has not started the slot {slot}{cause}"), since))
        } else {
            let since = passed(agenda.manual_run_late_unix_ms());
            since.map(|since| (Code::JobLate, format!("has not started its manual run{cause}"), since))
        };

        let mut problems = Vec::from_iter(delay.map(|(code, predicate, since)| {
            let problem = Problem::new(code, name, predicate).since(since);
            match code {
                _ if is_served => problem.with_remedy(CHECK_RUNNERS),
                Code::JobLate => problem.with_remedy(CHECK_SCHEDULERS),
                _ => problem,
            }
        }));

        if agenda.is_ahead(now_unix_ms) {
            let until = format_time(agenda.stored.settled);
            let predicate =
                format!("will not run until after {until}, because a wrong clock has used up its slots");
            problems.push(Problem::new(Code::JobOverdue, name, predicate).with_remedy(RESET));
        } else if agenda.has_recovered_pause() {
            let predicate = "is paused as in the recovered data, but may have been resumed since";
            let problem = Problem::new(Code::JobUnknown, name, predicate).with_remedy(CONFIRM_PAUSE);
            problems.push(problem.since(agenda.stored.recovered * 1_000));
        } else if let Some(gap) = agenda.stored.gap.and_then(|gap| of_gap(name, &gap, run, now_unix_ms)) {
            problems.push(if is_served { gap.with_remedy(TRIGGER_SLOT) } else { gap });
        }

        let disputed_unix_ms = agenda.stored.declared_unix_ms.saturating_add(PATIENCE_MS);
        if is_disputed && disputed_unix_ms <= now_unix_ms {
            let predicate = "has runners whose schedule differs from the one in force";
            problems.push(Problem::new(Code::JobSchedulesDiffer, name, predicate).since(disputed_unix_ms));
        }
        problems
    }
}

fn failure(name: &str, run: &Record, is_interrupted: bool) -> Problem {
    let predicate = match run.exit_code {
        _ if is_interrupted => "was interrupted".to_owned(),
        _ if run.state == RunState::Started => "is running after a failure".to_owned(),
        Some(code) if code != 0 => format!("has failed with exit code {code}"),
        _ => "has failed".to_owned(),
    };
    Problem::new(Code::JobFailed, name, predicate).since(run.finished_unix_ms.unwrap_or(0))
}

/// Returns the problems of a job without a schedule, except for a failure.
fn of_run(name: &str, run: &Record, now_unix_ms: i64) -> Vec<Problem> {
    let mut problems = Vec::from_iter(run.gap().and_then(|gap| of_gap(name, &gap, Some(run), now_unix_ms)));
    let has_passed = |unix_ms: &i64| *unix_ms <= now_unix_ms;
    if let Some(since) = job::overdue_unix_ms(run).filter(has_passed) {
        problems.push(Problem::new(Code::JobOverdue, name, "is overdue").since(since));
    } else if let Some(since) = job::late_unix_ms(run).filter(has_passed) {
        problems.push(Problem::new(Code::JobLate, name, "has not started at its usual time").since(since));
    }

    if job::has_displaced_usual_run(run) {
        let taken = format_time(run.triggered_unix_ms() / 1_000);
        let predicate = format!("was skipped at its usual time, because a run at {taken} had taken the slot");
        problems.push(Problem::new(Code::JobSkipped, name, predicate).since(run.usual_unix_ms()));
    }
    if job::is_unwatched(run) {
        let predicate = "names its slots without a schedule, so nothing would report that it has stopped";
        problems.push(Problem::new(Code::JobUnwatched, name, predicate));
    }
    problems
}

/// Returns the problem of a gap that no further run has followed, other than the one that ended it.
fn of_gap(name: &str, gap: &JobGap, run: Option<&Record>, now_unix_ms: i64) -> Option<Problem> {
    let is_latest = run.is_none_or(|run| run.started_unix_ms <= gap.unix_ms);
    if !is_latest || now_unix_ms.saturating_sub(gap.unix_ms) >= GAP_REPORTED_MS {
        return None;
    }

    let slots = describe_gap(gap);
    let problem = match gap.cause() {
        Cause::Missed => Problem::new(Code::JobMissed, name, format!("has missed {slots}")),
        Cause::Unknown => Problem::new(
            Code::JobUnknown,
            name,
            format!("may or may not have run {slots}, before the recovery"),
        ),
        Cause::Paused | Cause::Unspecified => return None,
    };
    Some(problem.since(gap.unix_ms))
}
