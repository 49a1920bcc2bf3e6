//! The subcommand `elect`, which runs a command while this process is the leader.

use std::cell::Cell;
use std::ffi::OsString;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use tenure_client::proto::tenure::v1::ElectionResignRequest;
use tenure_client::{Candidate, Error, Held, ReplaceableSession, Term};
use tenure_recipes::election::placement::{ADDRESS_LABEL, Address};

use super::leader_check::{CheckFlags, wait_for_failure};
use super::rank_command::RankCommand;
use crate::child::options::StopOptions;
use crate::child::{Job, Lost, Running, environment, outer_sessions, wait_for_loss};
use crate::commands::locks::lock::{acquire_failure, close_session, open_session};
use crate::commands::registry::health_check::LocalCheck;
use crate::connection::Endpoints;
use crate::connection::patience::Patience;
use crate::failure::Failure;
use crate::output::warn;
use crate::signals::{self, Signals};
use crate::{duration, labels};

const EXAMPLES: &str = "\
Campaigns in the election and runs the command once elected. The command receives TENURE_EPOCH and
the environment variables listed in `tenure lock --help`. It receives SIGTERM when the leadership is
lost or an operator runs `tenure transfer`. The leadership is handed over after the command exits.

Without --wait, the candidate outlasts outages, a full quota and a missing permission. If it has never
reached the cluster, it gives up after one --ttl, and at once if its first login is refused.

With --check, the value is published when the check first passes. After three consecutive failures
from then on, the command is stopped and the term ends as failed. A script fails with any exit code
but 0. HTTP status 429 is only a warning, and so is exit code 1 with nagios:SCRIPT.

Among equal priorities, the candidate with the greatest rank wins. --rank-command runs while the
candidate waits: every third of --ttl, and twice per second during a vacancy. If it fails, prints no
integer, or takes more than a quarter of --ttl, the candidate is ineligible until it succeeds again.
If it prints `decline: REASON`, `tenure why` and `tenure doctor` show that reason.

Replicas need --id and `tenure policy election NAME --replicas ID,...`. After each term, --rank-command
then receives TENURE_ENDED_EPOCH, and has 55s to stop following that term and print its final rank.

Exit codes: that of the command; 75 --wait expired or a signal arrived before the election; 76 the
leadership was lost or the check kept failing; 77 the cluster is unreachable, has no leader or rejected
the request; 124 --timeout expired; 126 the command is not executable; 127 it was not found. With
75, 77, 126 and 127 the command was not run.

Examples:
  tenure elect db/main --value 10.0.0.1:5432 --check tcp \\
      --kill-mode mixed -- ./serve.sh
  tenure elect db/main --id n1 --rank-command ./replayed-position.sh \\
      --label zone=eu-1 -- ./serve.sh
  tenure elect worker --kill-mode mixed --stop-timeout 20s --ttl 60s \\
      -- celery -A tasks worker
  while sleep 1; do tenure elect db/main --id $(hostname) --priority 5 \\
      -- ./serve.sh; done";

/// Longest delay that noting a stopped command adds during an outage.
const NOTE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a command has to stop after its check has failed.
const UNHEALTHY_GRACE: Duration = Duration::from_secs(5);
/// Further time for a command that was already asked to stop. A server fails its check during an orderly
/// shutdown too.
const STOPPING_PATIENCE: Duration = Duration::from_mins(1);
const UNHEALTHY: &str = "the health check keeps failing";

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
    check: CheckFlags,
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
    /// A signal or `--timeout` stops the command.
    is_stopping: Cell<bool>,
    is_handing_over: Cell<bool>,
    is_unhealthy: Cell<bool>,
    /// The command's exit code, or the reason why there is none.
    exit_code: Cell<Option<Result<u8, Failure>>>,
}

/// How a term has ended, with a note for the history.
enum Ending {
    Finished,
    Stopped(String),
    Failed(String),
}

impl Progress {
    /// Returns the end of a term whose command has this result, or `None` if there is nothing to record.
    fn ending(&self, result: &Result<u8, Failure>) -> Option<Ending> {
        match result {
            _ if self.is_unhealthy.get() => Some(Ending::Failed(UNHEALTHY.to_owned())),
            Ok(0) if self.is_stopping.get() => Some(Ending::Stopped("the command was stopped".to_owned())),
            Ok(0) => {
                (!self.is_handing_over.get() && crate::child::has_ended_unaided()).then_some(Ending::Finished)
            }
            Ok(code) => {
                // A command that SIGHUP, SIGINT or SIGTERM has ended was stopped on purpose too.
                let is_intended =
                    self.is_stopping.get() || self.is_handing_over.get() || matches!(code, 129 | 130 | 143);
                let note = format!("the command exited with code {code}");
                Some(if is_intended { Ending::Stopped(note) } else { Ending::Failed(note) })
            }
            Err(failure) => failure.ending_note().map(|note| Ending::Failed(note.to_owned())),
        }
    }
}

impl Elect {
    /// Campaigns in the election, runs the command once elected, and returns the command's exit
    /// code. Fails if a signal arrives or `--wait` ends before the election.
    pub async fn run(mut self) -> Result<u8, Failure> {
        self.stop.check_ttl(self.ttl)?;
        let check = self.check.check(&self.value).map_err(Failure::usage)?;

        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let mut labels = self.labels.labels(&self.command);
        let patience = self.wait.is_none().then(|| Patience::of_candidate(self.ttl));
        let session =
            open_session(&client, self.ttl, labels.clone(), &self.name, &mut self.wait, patience).await?;
        // A drain of this address must find the candidate, whose value waits for the check.
        if let Some(address) = Address::parse(&self.value).filter(|_| check.is_some()) {
            labels.insert(ADDRESS_LABEL.to_owned(), labels::truncate_label(address.host));
        }
        labels.extend(self.label.clone());

        let candidate = client
            .election(&self.name)
            .candidate(self.id())
            .replaceable_session(&session)
            .nested_in(outer_sessions());
        let candidate = candidate.priority(self.priority).labels(labels);
        let candidate =
            if check.is_some() { candidate.proclaims_when_ready() } else { candidate.value(&self.value) };
        let candidate = self.with_rank(candidate);

        let mut signals = Signals::listen().map_err(Failure::before_command)?;
        // Scripts wait for the start of this line.
        warn(&format!(
            "standing for {} as a candidate; run `tenure why {}` to see the current leader",
            self.name, self.name
        ));

        let progress = Progress::default();
        let campaign_result = {
            let mut campaign = std::pin::pin!(self.campaign(&candidate, &session, check.as_ref(), &progress));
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
            (None, Ok(())) => {
                Err(Failure::not_acquired(format!("not elected in {} within --wait", self.name)))
            }
        }
    }

    fn id(&self) -> String {
        self.id.clone().unwrap_or_else(labels::hostname)
    }

    /// Stands until the candidate has led one term, or `--wait` has passed.
    async fn campaign(
        &self,
        candidate: &Candidate,
        session: &ReplaceableSession,
        check: Option<&LocalCheck>,
        progress: &Progress,
    ) -> Result<(), Error> {
        let lead = |term: Term| async move {
            progress.is_elected.set(true);
            let result = self.lead(&term, check, progress).await;
            let mut ending = progress.ending(&result);
            // Only a check or a value shows that the command is a server, and not a script with a leftover.
            let is_server = check.is_some() || !self.value.is_empty();
            if let Some(note) = crate::child::daemon_failure().filter(|_| is_server && ending.is_none()) {
                ending = Some(Ending::Failed(note.to_owned()));
            }
            progress.exit_code.set(Some(result));
            if progress.is_handing_over.get() && !progress.is_stopping.get() && has_no_successor(&term).await
            {
                ending =
                    Some(Ending::Failed("the command was stopped for a transfer that has failed".to_owned()));
            }
            if let Some(ending) = ending {
                resign(&term, ending).await;
            }
        };

        let mut patience = Patience::of_candidate(self.ttl);
        loop {
            match candidate.run_within(self.wait.unwrap_or(Duration::MAX), lead).await {
                Err(error) if self.wait.is_none() && !progress.is_elected.get() => {
                    patience.keep_waiting(session, error).await?
                }
                result => return result.map(drop),
            }
        }
    }

    /// Lets the candidate's rank follow `--rank-command`, if there is one.
    fn with_rank(&self, candidate: Candidate) -> Candidate {
        let Some(script) = self.rank_command.clone() else { return candidate };

        let command = Arc::new(RankCommand::new(script, self.ttl));
        let read = move |ended_epoch| {
            let command = command.clone();
            async move { command.read(ended_epoch).await }
        };
        let read_final = read.clone();
        let candidate = candidate.rank_with(move || read(None));
        candidate.final_rank_with(move |epoch| read_final(Some(epoch))).also_without_quorum()
    }

    /// Runs the command during `term` and returns its exit code.
    async fn lead(
        &self,
        term: &Term,
        check: Option<&LocalCheck>,
        progress: &Progress,
    ) -> Result<u8, Failure> {
        // Register for a handover now, so that one during the command's start does not count as a loss.
        let _ = term.handover().now_or_never();

        let mut environment = environment(term, &self.endpoints);
        environment.push(("TENURE_EPOCH", term.epoch().to_string()));
        warn(&format!("leading {}, epoch {}, token {}", term.name(), term.epoch(), term.token()));

        let mut running = Running::start(Job {
            command: self.command.clone(),
            environment,
            held: Some(Held::clone(term)),
            options: self.stop,
        })
        .await?;

        let loss = async {
            tokio::select! {
                lost = wait_for_loss(term) => lost,
                lost = self.watch_health(term, check, progress) => lost,
            }
        };
        let stop_request = async {
            let handover = term.handover().await;
            progress.is_handing_over.set(true);
            format!("handover to {} requested", handover.to_candidate_id)
        };
        let on_stop = async {
            progress.is_stopping.set(true);
            term.announce_stop();
        };
        running.wait_delaying_stop(loss, stop_request, on_stop).await
    }

    /// Returns when the check keeps failing, or later if the command was already asked to stop.
    async fn watch_health(&self, term: &Term, check: Option<&LocalCheck>, progress: &Progress) -> Lost {
        let Some(check) = check else { return pending().await };
        wait_for_failure(check.clone(), term, &self.value).await;
        term.announce_stop();
        if progress.is_stopping.get() || progress.is_handing_over.get() {
            // `--stop-timeout` kills the command by itself.
            tokio::time::sleep(self.stop.stop_timeout.map_or(STOPPING_PATIENCE, |_| Duration::MAX)).await;
        }

        progress.is_unhealthy.set(true);
        Lost { reason: UNHEALTHY.to_owned(), grace: UNHEALTHY_GRACE }
    }
}

/// Returns whether the handover has ended and no candidate is left.
async fn has_no_successor(term: &Term) -> bool {
    if term.handover().now_or_never().is_some() {
        return false;
    }

    let election = term.session().client().election(term.name());
    let state = tokio::time::timeout(NOTE_TIMEOUT, election.leader()).await;
    matches!(state, Ok(Ok(state)) if state.candidates.is_empty())
}

/// Records how the term has ended. During an outage, only a failure is kept.
async fn resign(term: &Term, ending: Ending) {
    let (note, finished) = match ending {
        Ending::Finished => (String::new(), true),
        Ending::Stopped(note) => (note, false),
        Ending::Failed(note) => return term.fail(note),
    };
    let request = ElectionResignRequest {
        name: term.name().to_owned(),
        token: term.token(),
        note,
        finished,
        ..Default::default()
    };
    let _ = tokio::time::timeout(NOTE_TIMEOUT, term.session().client().admin().resign(request)).await;
}
