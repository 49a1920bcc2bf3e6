//! The subcommand `elect`, which runs a command while this process is the leader.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tenure_client::proto::tenure::v1::ElectionResignRequest;
use tenure_client::{Candidate, Client, Held, Term};

use super::rank_command::RankCommand;
use crate::child::options::StopOptions;
use crate::child::{Job, Running, environment, outer_sessions, wait_for_loss};
use crate::commands::inspection::{show, why};
use crate::commands::locks::lock::{acquire_failure, close_session, open_session};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::warn;
use crate::signals::{self, Signals};
use crate::{duration, labels};

const EXAMPLES: &str = "\
Campaigns in the election and runs the command once elected. The command receives TENURE_EPOCH and
the environment variables listed in `tenure lock --help`. It receives SIGTERM when the leadership is
lost or an operator runs `tenure transfer`. The leadership is handed over after the command exits.

Among equal priorities, the candidate with the greatest rank wins. --rank-command runs while the
candidate waits: every third of --ttl, and twice per second during a vacancy. If it fails, prints no
integer, or takes more than a quarter of --ttl, the candidate is ineligible until it succeeds again.
Set `tenure policy election NAME --settle 2s`, so that the ranks after the leader's end decide. That
period must be twice as long as the command takes.

Exit codes: that of the command; 75 --wait expired or a signal arrived before the election; 76 the
leadership was lost while the command ran; 77 the cluster is unreachable, has no leader or rejected
the request; 124 --timeout expired; 126 the command is not executable; 127 it was not found. With
75, 77, 126 and 127 the command was not run.

Examples:
  tenure elect db/main --value 10.0.0.1:5432 --kill-mode mixed -- ./serve.sh
  tenure elect db/main --rank-command ./replayed-position.sh --label zone=eu-1 -- ./serve.sh
  tenure elect worker --kill-mode mixed --stop-timeout 20s --ttl 60s -- celery -A tasks worker
  while sleep 1; do tenure elect db/main --id $(hostname) --priority 5 -- ./serve.sh; done";

/// Longest delay that noting a failed command adds during an outage.
const NOTE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Elect {
    /// Name of the election
    name: String,
    /// Candidate ID, unique within the election [default: hostname]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Value that the leader publishes, for example its address
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    value: String,
    /// Candidate priority; higher values are preferred
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// Shell command that prints the candidate's rank, for example its replication position
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    rank_command: Option<String>,
    /// Label of the candidate, which the election's policy may require; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = labels::parse_label)]
    label: Vec<(String, String)>,
    /// Maximum time to wait to be elected [default: unlimited]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
    /// Session TTL: the failover delay if this machine dies
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration::parse_ttl)]
    ttl: Duration,
    #[command(flatten)]
    stop: StopOptions,
    #[command(flatten)]
    labels: labels::LabelOptions,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run while leading
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
}

/// The progress of a candidacy.
#[derive(Default)]
struct Progress {
    is_elected: Cell<bool>,
    /// The command's exit code, or the reason why there is none.
    exit_code: Cell<Option<Result<u8, Failure>>>,
}

impl Elect {
    /// Campaigns in the election, runs the command once elected, and returns the command's exit
    /// code. Fails if a signal arrives or `--wait` ends before the election.
    pub async fn run(mut self) -> Result<u8, Failure> {
        self.stop.check_ttl(self.ttl)?;

        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let mut labels = self.labels.labels(&self.command);
        let session = open_session(&client, self.ttl, labels.clone(), &self.name, &mut self.wait).await?;
        labels.extend(self.label.clone());

        let id = self.id.clone().unwrap_or_else(labels::hostname);
        let candidate = client
            .election(&self.name)
            .candidate(id)
            .replaceable_session(&session)
            .nested_in(outer_sessions());
        let candidate = candidate.priority(self.priority).value(&self.value).labels(labels);
        let candidate = self.with_rank(candidate, &client);

        let mut signals = Signals::listen().map_err(Failure::before_command)?;
        // Scripts wait for the start of this line.
        warn(&format!(
            "standing for {} as a candidate; run `tenure why {}` to see the current leader",
            self.name, self.name
        ));

        let progress = Progress::default();
        let campaign_result = {
            let campaign = candidate.run_within(self.wait.unwrap_or(Duration::MAX), |term| async {
                progress.is_elected.set(true);
                let token = term.token();
                let result = self.lead(term).await;
                let note = match &result {
                    Ok(0) => None,
                    Ok(code) => Some(format!("the command exited with code {code}")),
                    Err(failure) => failure.ending_note().map(str::to_owned),
                };
                // A command that SIGHUP, SIGINT or SIGTERM has ended was stopped on purpose.
                let failed = !matches!(result, Ok(129 | 130 | 143));
                progress.exit_code.set(Some(result));
                if let Some(note) = note {
                    self.resign(&client, token, note, failed).await;
                }
            });
            let mut campaign = std::pin::pin!(campaign);
            loop {
                tokio::select! {
                    result = &mut campaign => break result,
                    signal = signals.next() => {
                        let name = signals::name(signal);
                        // Before the election, a signal cancels the campaign.
                        if !progress.is_elected.get() {
                            close_session(&session).await;
                            return Err(Failure::not_acquired(format!("received {name} before being elected")));
                        }
                        // After the command has exited, a signal interrupts the resignation. While
                        // the command runs, `Running` forwards signals to it, so they are ignored
                        // here.
                        if let Some(exit_code) = progress.exit_code.take() {
                            warn(&format!("received {name}: the leadership ends when the session expires"));
                            return exit_code;
                        }
                    }
                }
            }
        };

        close_session(&session).await;
        // The command's result takes precedence over that of the campaign.
        match (progress.exit_code.take(), campaign_result) {
            (Some(exit_code), _) => exit_code,
            (None, Err(error)) if progress.is_elected.get() => Err(Failure::lost(error)),
            (None, Err(error)) => Err(acquire_failure(error, self.wait.is_some())),
            (None, Ok(_)) => {
                Err(Failure::not_acquired(format!("not elected in {} within --wait", self.name)))
            }
        }
    }

    /// Lets the candidate's rank follow `--rank-command`, if there is one.
    fn with_rank(&self, candidate: Candidate, client: &Client) -> Candidate {
        let Some(script) = self.rank_command.clone() else { return candidate };
        tokio::spawn(warn_of_missing_settling(client.clone(), self.name.clone()));

        let command = Arc::new(RankCommand::new(script, self.ttl));
        candidate.rank_with(move || {
            let command = command.clone();
            async move { Ok::<_, Infallible>(command.read().await) }
        })
    }

    /// Resigns with a note for the history. If that fails, the library resigns without one.
    async fn resign(&self, client: &Client, token: i64, note: String, failed: bool) {
        let request =
            ElectionResignRequest { name: self.name.clone(), token, note, failed, ..Default::default() };
        let _ = tokio::time::timeout(NOTE_TIMEOUT, client.admin().resign(request)).await;
    }

    /// Runs the command during `term` and returns its exit code.
    async fn lead(&self, term: Term) -> Result<u8, Failure> {
        let mut environment = environment(&term, &self.endpoints);
        environment.push(("TENURE_EPOCH", term.epoch().to_string()));
        warn(&format!("leading {}, epoch {}, token {}", term.name(), term.epoch(), term.token()));

        let running = Running::start(Job {
            command: self.command.clone(),
            environment,
            held: Some(Held::clone(&term)),
            options: self.stop,
        })
        .await?;
        let stop_request =
            async { format!("handover to {} requested", term.handover().await.to_candidate_id) };
        running.wait(wait_for_loss(&term), stop_request).await
    }
}

async fn warn_of_missing_settling(client: Client, name: String) {
    if show::inspect_election(&client, &name).await.is_ok_and(|state| why::lacks_settling(&state)) {
        warn(&format!("the election {name} {}", why::describe_missing_settling(&name)));
    }
}
