//! The subcommands `job trigger`, `job pause` and `job resume`.

use std::time::Duration;

use clap::Args;
use tenure_client::{Client, Error};
use tenure_proto::tenure::v1::job_run::State;
use tenure_proto::tenure::v1::{
    InspectJobRequest, InspectJobResponse, JobCondition, JobRun, PauseJobRequest, TriggerJobRequest,
};
use tenure_recipes::job::format_time;

use crate::commands::locks::lock::once::{NamedSlot, parse_slot};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::labels;
use crate::output::{escape, jobs, print_line, schedules};

const TRIGGER_EXAMPLES: &str = "\
One of the job's runners starts the run, also while the job is paused. An extra run takes no slot, so
the schedule continues as usual; its TENURE_SLOT is the time of the request. If the job is running,
the new run follows. Fails if no runner waits. It does not wait for the run's result.

Examples:
  tenure job trigger bills
  tenure job trigger bills --slot 2027-01-01";

const PAUSE_EXAMPLES: &str = "\
The pause lasts through restarts and deployments of the runners, and also applies to `tenure lock
--cron`. Its slots are neither run nor reported as missed. A run in progress continues.

Examples:
  tenure job pause bills --reason 'migration of the ledger'
  tenure job resume bills";

/// Time within which a runner is expected to start a manual run. It covers the turns of several dead ones.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(after_help = TRIGGER_EXAMPLES)]
pub struct Trigger {
    /// Name of the job
    name: String,
    /// Run this past slot, even if it has had a run: RFC 3339, Unix seconds, or a date for its first slot
    #[arg(long, value_name = "TIME", value_parser = parse_slot)]
    slot: Option<NamedSlot>,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[command(after_help = PAUSE_EXAMPLES)]
pub struct Pause {
    /// Name of the job
    name: String,
    /// Reason, which `tenure show` prints
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[command(after_help = PAUSE_EXAMPLES)]
pub struct Resume {
    /// Name of the job
    name: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Trigger {
    /// Requests the run, and waits until it has started or is known to follow another.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let name = &self.name;
        let before = inspect(&client, name).await?;
        let request = TriggerJobRequest {
            name: name.clone(),
            condition: Some(condition(&before)),
            slot: self.slot.map(|(NamedSlot::Time(unix_s) | NamedSlot::Date(unix_s))| unix_s),
            is_date: matches!(self.slot, Some(NamedSlot::Date(_))),
        };
        client.admin().trigger_job(request).await.map_err(explain_version)?;

        let started = async {
            loop {
                let job = inspect(&client, name).await?;
                let is_waiting = job.schedule.is_some_and(|status| status.manual_run.is_some());
                match job.run {
                    Some(run) if is_waiting && run.state() == State::Running => {
                        return print_line(&format!(
                            "triggered; it follows the run in progress on {}",
                            host(&run)
                        ));
                    }
                    Some(run) if !is_waiting && run.manual => {
                        return print_line(&format!(
                            "started for {} on {}",
                            jobs::format_slot(run.slot),
                            host(&run)
                        ));
                    }
                    // A scheduled run has followed already.
                    _ if !is_waiting => return print_line(&format!("started; see `tenure history {name}`")),
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout(START_TIMEOUT, started).await.unwrap_or_else(|_| {
            Err(Failure::failed(format!(
                "no runner has started {name} within {START_TIMEOUT:?}, and the run stays requested; see `tenure \
                 show {name}`"
            )))
        })
    }
}

impl Pause {
    pub async fn run(self) -> Result<(), Failure> {
        let Pause { name, reason, endpoints } = self;
        set_paused(&endpoints, PauseJobRequest { name, paused: true, reason, ..PauseJobRequest::default() })
            .await
    }
}

impl Resume {
    pub async fn run(self) -> Result<(), Failure> {
        set_paused(&self.endpoints, PauseJobRequest { name: self.name, ..PauseJobRequest::default() }).await
    }
}

async fn set_paused(endpoints: &Endpoints, request: PauseJobRequest) -> Result<(), Failure> {
    let client = endpoints.client()?;
    let before = inspect(&client, &request.name).await?;
    let request = PauseJobRequest { condition: Some(condition(&before)), by: labels::operator(), ..request };
    let is_pausing = request.paused;
    let status =
        client.admin().pause_job(request).await.map_err(explain_version)?.schedule.unwrap_or_default();

    let run = before.run.filter(|run| is_pausing && run.state() == State::Running);
    let mut note =
        run.map(|run| format!("; the run in progress on {} continues", host(&run))).unwrap_or_default();
    if let Some(slot) = status.unstarted_slot {
        let when = if is_pausing { "once the job is resumed" } else { "now" };
        note += &format!("; the unstarted slot {} is due {when}", format_time(slot));
    }
    print_line(&format!("{}{note}", escape(&schedules::outlook(&status))))
}

async fn inspect(client: &Client, name: &str) -> Result<InspectJobResponse, Failure> {
    Ok(client.admin().inspect_job(InspectJobRequest { name: name.to_owned() }).await?)
}

fn condition(job: &InspectJobResponse) -> JobCondition {
    let version = job.schedule.as_ref().map_or(0, |status| status.version);
    JobCondition { version, request_id: format!("{:016x}", rand::random::<u64>()) }
}

fn host(run: &JobRun) -> String {
    escape(&schedules::format_process(&run.host, run.pid))
}

fn explain_version(error: Error) -> Failure {
    match error {
        Error::Refused { code: tonic::Code::Unimplemented, .. } => {
            Failure::failed("the cluster's version has no schedules; upgrade it")
        }
        error => error.into(),
    }
}
