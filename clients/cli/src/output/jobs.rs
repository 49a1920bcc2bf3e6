//! Reads and formats the latest runs of jobs, which `tenure lock --once-per` records.

use serde_json::json;
use tenure_client::{Client, INVALID_RUN, Run, RunState, end_of_prefix};
use tenure_proto::job::Record;
use tenure_recipes::job::{is_overdue, overdue_unix_ms};

use super::table::{Column, Table};
use super::{escape, warn};
use crate::failure::Failure;
use crate::{duration, pages};

pub const JOBS: Table<LastRun> = Table(&[
    Column::both("JOB", "name", |job| json!(job.name)),
    Column::text("SLOT", |job| json!(format_slot(job.run.slot))),
    Column::text("STARTED", |job| json!(format_started(&job.run))),
    Column::text("PROCESS", |job| json!(process(&job.run))),
    Column::text("RESULT", |job| {
        let mark = if job.is_overdue() { " (overdue)" } else { "" };
        json!(format_result(&job.run, job.is_interrupted) + mark)
    }),
    Column::json("state", |job| json!(state(&job.run, job.is_interrupted))),
    Column::json("slot", |job| json!(job.run.slot)),
    Column::json("periodSeconds", |job| json!(job.run.period_s)),
    Column::json("host", |job| json!(job.run.host)),
    Column::json("pid", |job| json!(job.run.pid)),
    Column::json("token", |job| json!(job.run.token)),
    Column::json("attempt", |job| json!(job.run.attempt)),
    Column::json("startedUnixMs", |job| json!(job.run.started_unix_ms)),
    Column::json("finishedUnixMs", |job| json!(job.run.finished_unix_ms)),
    Column::json("exitCode", |job| json!(job.run.exit_code)),
    Column::json("error", |job| json!(job.run.error)),
    Column::json("timeZone", |job| json!(job.run.time_zone)),
    Column::json("lastSuccessUnixMs", |job| json!(job.run.last_success_unix_ms)),
    Column::json("failing", |job| json!(job.run.is_failing(job.is_interrupted))),
    Column::json("overdue", |job| json!(job.is_overdue())),
    Column::json("overdueUnixMs", |job| json!(overdue_unix_ms(&job.run))),
]);

/// The latest run of the job under one lock.
pub struct LastRun {
    name: String,
    run: Record,
    is_interrupted: bool,
}

impl LastRun {
    /// Returns `None` if the job has never run, or if the user may not read its record. An invalid
    /// record causes only a warning, so that the lock can still be shown.
    pub async fn read(client: &Client, name: &str) -> Result<Option<LastRun>, Failure> {
        match client.lock(name).last_run().await {
            Ok(Some(run)) => Ok(Some(LastRun::new(client, name, run).await?)),
            Ok(None) | Err(tenure_client::Error::Refused { code: tonic::Code::PermissionDenied, .. }) => {
                Ok(None)
            }
            Err(error) if error.reason() == INVALID_RUN => {
                warn(&error.to_string());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the jobs whose names start with `prefix`. Keys with other values are ignored, because
    /// an application may store its own data below `once/`.
    pub async fn list(client: &Client, prefix: &str) -> Result<Vec<LastRun>, Failure> {
        let key_prefix = Run::key("");
        let start = Run::key(prefix).into_bytes();
        let end = end_of_prefix(&start);

        let mut jobs = Vec::new();
        for pair in pages::keys(client, start, &end).await? {
            if let Ok(name) = std::str::from_utf8(&pair.key[key_prefix.len()..])
                && let Ok(run) = Run::decode(name, &pair.value)
            {
                jobs.push(LastRun::new(client, name, run).await?);
            }
        }
        Ok(jobs)
    }

    /// Queries the cluster to find out whether the run was interrupted.
    async fn new(client: &Client, name: &str, run: Run) -> Result<LastRun, Failure> {
        let is_interrupted = match client.lock(name).is_interrupted(&run).await {
            // The name or token is invalid, so it cannot belong to a holder.
            Err(tenure_client::Error::Refused { code: tonic::Code::InvalidArgument, .. }) => true,
            result => result?,
        };
        Ok(LastRun { name: name.to_owned(), run: run.into(), is_interrupted })
    }

    /// Returns whether the job is overdue by this machine's clock.
    fn is_overdue(&self) -> bool {
        is_overdue(&self.run, duration::now_unix_ms())
    }

    /// Returns the lines that `tenure show` prints.
    pub fn text(&self) -> String {
        let run = &self.run;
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
        lines.push(format!("success   {}", self.last_success()));
        lines.extend(self.next_run().map(|next| format!("next run  {next}")));
        lines.iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n")
    }

    /// Returns the paragraph that `tenure why` prints.
    pub fn explain(&self) -> String {
        let next = self.next_run().map(|next| format!(" Its next run is {next}.")).unwrap_or_default();
        format!(
            "The job {} last started {} on {} ({}).{next} Last success: {}.",
            self.name,
            format_started(&self.run),
            process(&self.run),
            format_result(&self.run, self.is_interrupted),
            self.last_success()
        )
    }

    fn last_success(&self) -> String {
        let Some(unix_ms) = self.run.last_success_unix_ms else { return "none recorded".to_owned() };
        format!("{} ({} ago)", duration::format_utc(unix_ms), duration::format_age(unix_ms.max(0)))
    }

    /// Describes the deadline of the next run, if it has one.
    fn next_run(&self) -> Option<String> {
        let relation = if self.is_overdue() { "overdue since" } else { "expected before" };
        Some(format!("{relation} {}", duration::format_utc(overdue_unix_ms(&self.run)?)))
    }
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
    // A caller of the Jobs service may omit both.
    let host = if run.host.is_empty() { "an unknown host" } else { &run.host };
    if run.pid == 0 { host.to_owned() } else { format!("{host}:{}", run.pid) }
}
