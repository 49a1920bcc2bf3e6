//! The subcommand `job serve`, which runs a command for the slots of a schedule.

use std::time::Duration;

use clap::Args;
use tenure_client::{Client, Error, RunnerEvent, Schedule, Started};
use tenure_proto::tenure::v1::InspectJobRequest;
use tenure_recipes::job::Zone;

use crate::commands::locks::lock::once::{parse_zone, record_result};
use crate::commands::locks::lock::{HoldArgs, UNRELEASED, release_or_warn};
use crate::connection::patience::Patience;
use crate::duration;
use crate::failure::Failure;
use crate::output::{jobs, schedules, warn};
use crate::signals::{self, Signals};

const EXAMPLES: &str = "\
Run this on any number of hosts. The cluster stores the schedule, and gives each slot to one of them,
which runs the command as `tenure lock` does, with the slot in TENURE_SLOT as Unix seconds. Runs never
overlap. After an outage, the latest slot starts late, and older ones are recorded as missed. The
runner that starts last sets the schedule.

The runner outlasts outages and failed runs. A termination signal is passed on to a running command,
and ends the runner.

Exit codes: 0 a signal arrived between two runs; that of the command if one arrived during a run; 2 the
schedule is invalid; 77 the cluster rejected the runner; 126 the command is not executable; 127 it was
not found.

Examples:
  tenure job serve bills --cron '0 6 1 * *' --time-zone Asia/Tokyo -- ./bills.sh
  tenure job serve sync --cron @hourly --retries 2 --timeout 10m -- ./sync.sh";

/// Time limit for reading the next slot, which is only printed.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Serve {
    /// Name of the job, and of its lock
    name: String,
    /// Schedule: the five fields of a crontab, optionally after one for seconds, or a name such as @daily
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    /// Time zone of --cron, such as Europe/London [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = parse_zone)]
    time_zone: Option<Zone>,
    /// Give up a slot that has not started within this time [default: until the next slot]
    #[arg(long, value_name = "DURATION", value_parser = parse_start_within)]
    start_within: Option<Duration>,
    /// Start a failed or interrupted slot again up to this many times, until the next slot
    #[arg(long, value_name = "COUNT", default_value = "0")]
    retries: u32,
    #[command(flatten)]
    hold: HoldArgs,
}

impl Serve {
    pub async fn run(self) -> Result<u8, Failure> {
        let is_job = true;
        self.hold.check(is_job)?;
        let client = self.hold.endpoints.client().map_err(Failure::before_command)?;

        let result = self.serve(&client).await;
        // Closing releases a lock that was acquired at the moment of a signal.
        let _ = signals::unless_signalled(client.close()).await;
        result
    }

    async fn serve(&self, client: &Client) -> Result<u8, Failure> {
        // One listener serves all waits, so that no signal is lost between two of them.
        let mut signals = Signals::listen()?;
        let mut runner = self.schedule(client).runner().map_err(refusal)?;

        // The runner itself would not say that no member responds.
        let inspect =
            async || client.admin().inspect_job(InspectJobRequest { name: self.name.clone() }).await;
        let mut patience = Patience::unlimited();
        tokio::select! {
            _ = signals.next() => return Ok(0),
            contact = patience.open(async || inspect().await.map(drop).or_else(unless_outage)) => {
                contact.map_err(Failure::before_command)?;
            }
        }

        let mut last_warning = String::new();
        loop {
            let event = tokio::select! {
                biased;
                _ = signals.next() => return Ok(0),
                event = runner.next() => event.map_err(refusal)?,
            };
            match event {
                RunnerEvent::Started(started) => {
                    let result = self.run_once(*started).await;
                    if signals::has_arrived() {
                        return result;
                    }
                    last_warning.clear();
                }
                RunnerEvent::Warning(text) if text != last_warning => {
                    warn(&text);
                    last_warning = text;
                }
                RunnerEvent::Declared => {
                    let job = tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, inspect()).await;
                    let outlook =
                        job.ok().and_then(|job| job.ok()?.schedule).map(|status| schedules::outlook(&status));
                    warn(&format!(
                        "serving {}: {}",
                        self.name,
                        outlook.as_deref().unwrap_or("waiting for its slots")
                    ));
                }
                _ => {}
            }
        }
    }

    fn schedule(&self, client: &Client) -> Schedule {
        let time_zone = self.time_zone.as_ref().and_then(Zone::name).unwrap_or_default();
        let schedule = self.hold.lock(client, &self.name).schedule(&self.cron);
        schedule
            .time_zone(time_zone)
            .start_within(self.start_within.unwrap_or_default())
            .retries(self.retries)
    }

    /// Runs the command for one slot, records and prints its result, and releases the lock.
    async fn run_once(&self, started: Started) -> Result<u8, Failure> {
        let run = started.record();
        let kind = if run.manual { "manual run for" } else { "slot" };
        let attempt = if run.attempt > 1 { format!(", attempt {}", run.attempt) } else { String::new() };
        let subject = format!("{kind} {} of {}{attempt}", jobs::format_slot(run.slot), self.name);
        warn(&format!("starting {subject}"));

        let result = self.hold.run_command(&started, Some(run.slot)).await;
        record_result(&started, &result).await;
        release_or_warn(started.release(), UNRELEASED).await;
        match &result {
            Ok(0) => {}
            Ok(code) => warn(&format!("{subject} failed with exit code {code}")),
            // The caller prints the failure with which this process ends.
            Err(_) if signals::has_arrived() => {}
            Err(failure) => warn(&format!("{subject} failed: {}", failure.message())),
        }
        result
    }
}

/// Keeps only an error that means that the cluster has not responded. The runner reports any other.
fn unless_outage(error: Error) -> Result<(), Error> {
    if error.is_temporary() { Err(error) } else { Ok(()) }
}

fn refusal(error: Error) -> Failure {
    match error {
        Error::Setup(text) => Failure::usage(text),
        error => Failure::from(error).before_command(),
    }
}

fn parse_start_within(text: &str) -> Result<Duration, &'static str> {
    let limit = duration::parse(text).ok().filter(|limit| limit.as_secs() > 0);
    limit.ok_or("expected at least 1s, as a number with the unit s, m, h, d or w, such as 30m")
}
