//! Reads and formats jobs: their latest runs and their schedules.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tenure_client::{Client, Error, INVALID_RUN, Run, RunState, end_of_prefix};
use tenure_proto::job::Record;
use tenure_proto::tenure::v1::job_run::State;
use tenure_proto::tenure::v1::{InspectJobRequest, JobScheduleStatus, ListJobSchedulesRequest};
use tenure_recipes::job::{is_overdue, overdue_unix_ms};
use tonic::Code;

use super::table::{Column, Table};
use super::{escape, schedules, warn};
use crate::failure::Failure;
use crate::{duration, pages};

pub const JOBS: Table<Job> = Table(&[
    Column::both("JOB", "name", |job| json!(job.name)),
    Column::text("SLOT", |job| job.of_run(|run| format_slot(run.slot))),
    Column::text("STARTED", |job| job.of_run(format_started)),
    Column::text("PROCESS", |job| job.of_run(process)),
    Column::text("RESULT", |job| {
        let result =
            job.run.as_ref().map_or("never run".to_owned(), |run| format_result(run, job.is_interrupted));
        json!(result + if job.is_overdue() { " (overdue)" } else { "" })
    }),
    Column::text("NEXT", |job| json!(job.schedule.as_ref().map(schedules::next))),
    Column::json("state", |job| job.of_run(|run| state(run, job.is_interrupted))),
    Column::json("slot", |job| job.of_run(|run| run.slot)),
    Column::json("periodSeconds", |job| job.of_run(|run| run.period_s)),
    Column::json("host", |job| job.of_run(|run| run.host.clone())),
    Column::json("pid", |job| job.of_run(|run| run.pid)),
    Column::json("token", |job| job.of_run(|run| run.token)),
    Column::json("attempt", |job| job.of_run(|run| run.attempt)),
    Column::json("manual", |job| job.of_run(|run| run.greatest_slot.is_some())),
    Column::json("startedUnixMs", |job| job.of_run(|run| run.started_unix_ms)),
    Column::json("finishedUnixMs", |job| job.of_run(|run| run.finished_unix_ms)),
    Column::json("exitCode", |job| job.of_run(|run| run.exit_code)),
    Column::json("error", |job| job.of_run(|run| run.error.clone())),
    Column::json("timeZone", |job| job.of_run(|run| run.time_zone.clone())),
    Column::json("lastSuccessUnixMs", |job| job.of_run(|run| run.last_success_unix_ms)),
    Column::json("failing", |job| {
        json!(job.run.as_ref().is_some_and(|run| run.is_failing(job.is_interrupted)))
    }),
    Column::json("overdue", |job| json!(job.is_overdue())),
    Column::json("overdueUnixMs", |job| json!(job.overdue_unix_ms())),
    Column::json("schedule", |job| json!(job.schedule.as_ref().map(schedules::json))),
]);

/// The job under one lock. It has a latest run, a schedule, or both.
#[derive(Default)]
pub struct Job {
    name: String,
    run: Option<Record>,
    is_interrupted: bool,
    schedule: Option<JobScheduleStatus>,
}

impl Job {
    /// Returns `None` if there is no such job, or if the user may not read its record. An invalid
    /// record causes only a warning, so that the lock can still be shown.
    pub async fn read(client: &Client, name: &str) -> Result<Option<Job>, Failure> {
        match client.admin().inspect_job(InspectJobRequest { name: name.to_owned() }).await {
            Ok(job) if job.run.is_some() || job.schedule.is_some() => Ok(Some(Job {
                name: name.to_owned(),
                is_interrupted: job.run.as_ref().is_some_and(|run| run.state() == State::Interrupted),
                run: job.run.map(|run| Run::from(run).into()),
                schedule: job.schedule,
            })),
            Ok(_) | Err(Error::Refused { code: Code::PermissionDenied, .. }) => Ok(None),
            Err(error) if error.reason() == INVALID_RUN => {
                warn(&error.to_string());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the jobs whose names start with `prefix`. Keys with other values are ignored, because
    /// an application may store its own data below `once/`.
    pub async fn list(client: &Client, prefix: &str) -> Result<Vec<Job>, Failure> {
        let key_prefix = Run::key("");
        let start = Run::key(prefix).into_bytes();
        let end = end_of_prefix(&start);

        let mut jobs = BTreeMap::new();
        for pair in pages::keys(client, start, &end).await? {
            if let Ok(name) = std::str::from_utf8(&pair.key[key_prefix.len()..])
                && let Ok(run) = Run::decode(name, &pair.value)
            {
                jobs.insert(name.to_owned(), Job::with_run(client, name, run).await?);
            }
        }

        let mut request = ListJobSchedulesRequest { prefix: prefix.to_owned(), after: String::new() };
        loop {
            let page = match client.admin().list_job_schedules(request.clone()).await {
                // No schedule exists while a member of the previous release runs.
                Err(Error::Refused { code: Code::Unimplemented, .. }) => Default::default(),
                page => page?,
            };
            for status in page.schedules {
                let job = jobs.entry(status.name.clone()).or_default();
                (job.name, job.schedule) = (status.name.clone(), Some(status));
            }
            if page.next.is_empty() {
                return Ok(jobs.into_values().collect());
            }
            request.after = page.next;
        }
    }

    /// Queries the cluster to find out whether the run was interrupted.
    async fn with_run(client: &Client, name: &str, run: Run) -> Result<Job, Failure> {
        let is_interrupted = match client.lock(name).is_interrupted(&run).await {
            // The name or token is invalid, so it cannot belong to a holder.
            Err(Error::Refused { code: Code::InvalidArgument, .. }) => true,
            result => result?,
        };
        Ok(Job { name: name.to_owned(), run: Some(run.into()), is_interrupted, schedule: None })
    }

    fn of_run<T: Into<Value>>(&self, field: impl Fn(&Record) -> T) -> Value {
        self.run.as_ref().map(field).into()
    }

    /// Returns the schedule, unless an outside scheduler has set a limit of its own.
    fn watched_schedule(&self) -> Option<&JobScheduleStatus> {
        let has_limit = self.run.as_ref().is_some_and(|run| run.overdue_after_s.is_some());
        self.schedule.as_ref().filter(|status| status.served || !has_limit)
    }

    /// Returns whether the job is overdue: by its schedule, or else by this machine's clock.
    fn is_overdue(&self) -> bool {
        let by_run = || self.run.as_ref().is_some_and(|run| is_overdue(run, duration::now_unix_ms()));
        self.watched_schedule().map_or_else(by_run, |status| status.overdue)
    }

    fn overdue_unix_ms(&self) -> Option<i64> {
        self.watched_schedule()
            .map_or_else(|| overdue_unix_ms(self.run.as_ref()?), |status| status.overdue_unix_ms)
    }

    /// Adds the fields `lastRun` and `schedule` to the JSON of the job's lock, as far as it has them.
    pub fn extend_json(&self, lock: &mut Value) {
        let mut run = JOBS.object(self);
        if let Some(schedule) =
            run.as_object_mut().and_then(|run| run.remove("schedule")).filter(Value::is_object)
        {
            lock["schedule"] = schedule;
        }
        if self.run.is_some() {
            lock["lastRun"] = run;
        }
    }

    /// Returns the lines that `tenure show` prints.
    pub fn text(&self) -> String {
        let mut lines =
            self.run.as_ref().map_or_else(|| vec!["last run  none".to_owned()], |run| self.run_lines(run));
        lines.extend(self.next_run().map(|next| format!("next run  {next}")));
        lines.extend(self.schedule.iter().flat_map(schedules::lines));
        lines.iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n")
    }

    fn run_lines(&self, run: &Record) -> Vec<String> {
        let mut slot = format_slot(run.slot);
        if run.period_s > 0 {
            slot.push_str(&format!(", period {}", duration::format_seconds(run.period_s)));
        }
        if let Some(zone) = &run.time_zone {
            slot.push_str(&format!(", time zone {zone}"));
        }
        if run.attempt > 1 {
            slot.push_str(&format!(", attempt {}", run.attempt));
        }
        if run.greatest_slot.is_some() {
            slot.push_str(", manual run");
        }

        let started = format!("{} ({})", duration::format_utc(run.started_unix_ms), format_started(run));
        let mut lines = vec![
            format!("last run  {}", format_result(run, self.is_interrupted)),
            format!("slot      {slot}"),
            format!("started   {started} on {}, token {}", process(run), run.token),
        ];
        if let Some(finished) = run.finished_unix_ms {
            let length =
                duration::format_seconds(finished.saturating_sub(run.started_unix_ms).max(0) / 1_000);
            lines.push(format!("finished  {} after {length}", duration::format_utc(finished)));
        }
        lines.push(format!("success   {}", last_success(run)));
        lines
    }

    /// Returns the paragraph that `tenure why` prints.
    pub fn explain(&self) -> String {
        let next = match &self.schedule {
            Some(status) => format!(" {}", schedules::explain(status)),
            None => self.next_run().map(|next| format!(" Its next run is {next}.")).unwrap_or_default(),
        };
        let Some(run) = &self.run else { return format!("The job {} has never run.{next}", self.name) };
        format!(
            "The job {} last started {} on {} ({}).{next} Last success: {}.",
            self.name,
            format_started(run),
            process(run),
            format_result(run, self.is_interrupted),
            last_success(run)
        )
    }

    /// Describes the deadline of the next run, if the job has one and no schedule that gives it.
    fn next_run(&self) -> Option<String> {
        let relation = if self.is_overdue() { "overdue since" } else { "expected before" };
        let unix_ms = self.overdue_unix_ms().filter(|_| self.watched_schedule().is_none())?;
        Some(format!("{relation} {}", duration::format_utc(unix_ms)))
    }
}

fn last_success(run: &Record) -> String {
    let Some(unix_ms) = run.last_success_unix_ms else { return "none recorded".to_owned() };
    format!("{} ({} ago)", duration::format_utc(unix_ms), duration::format_age(unix_ms.max(0)))
}

fn state(run: &Record, is_interrupted: bool) -> &'static str {
    match run.state {
        RunState::Started if is_interrupted => "interrupted",
        RunState::Started => "running",
        RunState::Succeeded => "succeeded",
        RunState::Failed => "failed",
    }
}

/// Formats the state with the cause of a failure, such as `failed with exit code 3`.
pub fn format_result(run: &Record, is_interrupted: bool) -> String {
    let state = state(run, is_interrupted);
    match (run.state, &run.error, run.exit_code) {
        (RunState::Failed, Some(error), _) => format!("{state}: {error}"),
        (RunState::Failed, None, Some(code)) => format!("{state} with exit code {code}"),
        _ if is_interrupted => format!("{state}, result unknown"),
        (RunState::Started, ..) if run.follows_failure => format!("{state} after a failure"),
        _ => state.to_owned(),
    }
}

pub fn format_slot(slot: i64) -> String {
    duration::format_utc(slot.saturating_mul(1_000))
}

fn format_started(run: &Record) -> String {
    format!("{} ago", duration::format_age(run.started_unix_ms.max(0)))
}

/// Returns `host:pid` of the process that ran the job.
pub fn process(run: &Record) -> String {
    schedules::format_process(&run.host, run.pid)
}
