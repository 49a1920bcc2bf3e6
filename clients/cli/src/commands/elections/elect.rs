//! The subcommand `elect`, which runs a command while this process is the leader.

use std::cell::Cell;
use std::ffi::OsString;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, Args};
use futures::FutureExt;
use rustix::process::Signal;
use tenure_client::proto::tenure::v1::ElectionResignRequest;
use tenure_client::{Candidate, Client, Election, Error, Held, ReplaceableSession, Term};
use tenure_recipes::election::placement::{ADDRESS_LABEL, Address};

use super::leader_check::{CheckFlags, wait_for_failure};
use super::rank_command::RankCommand;
use crate::child::options::StopOptions;
use crate::child::{Job, Lost, Running, environment, outer_sessions, wait_for_loss};
use crate::commands::locks::lock::{acquire_failure, close_session, open_session};
use crate::commands::registry::health_check::LocalCheck;
use crate::commands::registry::register::address;
use crate::connection::Endpoints;
use crate::connection::patience::Patience;
use crate::failure::Failure;
use crate::forwarder::{Forwarder, parse_address};
use crate::output::warn;
use crate::signals::{self, Signals};
use crate::{duration, labels};

const EXAMPLES: &str = "\
Campaigns in the election and runs the command once elected. The command receives TENURE_EPOCH and
the environment variables listed in `tenure lock --help`. It receives SIGTERM when the leadership is
lost or an operator runs `tenure transfer`. The leadership is handed over after the command exits.

Without --wait, the candidate outlasts outages, a full quota and a missing permission. If it has never
reached the cluster, it gives up after one --ttl, and at once if its first login is refused.

With --forward, every candidate accepts connections once it stands, and passes them to the leader as
`tenure forward` does. The value is then this machine's address with --port, unless it is given. After
a transfer or a lost term, the candidate stands again. After SIGTERM, it forwards for 5s more.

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
  tenure elect app --forward 0.0.0.0:80 --port 8080 --check tcp -- ./server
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
/// Bounds of the interval at which a candidate that forwards asks whether it stands yet.
const STANDING_PAUSE_MIN: Duration = Duration::from_millis(20);
const STANDING_PAUSE_MAX: Duration = Duration::from_secs(2);
const UNHEALTHY: &str = "the health check keeps failing";

#[derive(Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("port_users").args(["check", "forward"]).multiple(true))]
pub struct Elect {
    /// Name of the election
    name: String,
    /// Candidate ID, unique within the election [default: hostname]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Value that the leader publishes, for example its address
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    value: String,
    /// Accept TCP connections at this address, such as 0.0.0.0:80, and pass them to the leader
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address, conflicts_with = "wait")]
    forward: Option<SocketAddr>,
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
    /// The token of the term, once the candidate is elected.
    token: Cell<Option<i64>>,
    /// A signal or `--timeout` stops the command.
    is_stopping: Cell<bool>,
    is_handing_over: Cell<bool>,
    is_unhealthy: Cell<bool>,
    /// The command's exit code, or the reason why there is none.
    exit_code: Cell<Option<Result<u8, Failure>>>,
}

/// The end of one candidacy.
struct Candidacy {
    result: Result<u8, Failure>,
    /// The first signal that asked this process to stop.
    stop_signal: Option<Signal>,
    /// False if a signal has interrupted the resignation, so that the session is left to expire.
    is_resigned: bool,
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
        let own_port = self.own_port().map_err(Failure::usage)?;
        let forwarder = self.forward.map(Forwarder::new).transpose().map_err(Failure::before_command)?;

        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let labels = self.labels.labels(&self.command);
        let patience = self.wait.is_none().then(|| Patience::of_candidate(self.ttl));
        let session = open_session(&client, self.ttl, labels, &self.name, &mut self.wait, patience).await?;

        let mut signals = Signals::listen().map_err(Failure::before_command)?;
        // Scripts wait for the start of this line.
        warn(&format!(
            "standing for {} as a candidate; run `tenure why {}` to see the current leader",
            self.name, self.name
        ));
        if let Some(forwarder) = &forwarder {
            let standing = wait_until_standing(client.election(&self.name), session.clone());
            forwarder.start(client.election(&self.name), standing);
        }

        let Candidacy { result, stop_signal, is_resigned } = loop {
            if let Some(port) = own_port {
                self.value = own_address(&client, port).await;
            }
            let progress = Progress::default();
            let candidacy = self.stand(&client, &session, check.as_ref(), &progress, &mut signals).await;
            if let Some((forwarder, token)) = forwarder.as_ref().zip(progress.token.get()) {
                forwarder.end_term(token);
            }

            let was_replaced =
                progress.is_handing_over.get() || candidacy.result.as_ref().is_err_and(Failure::is_lost);
            let is_stopped =
                candidacy.stop_signal.is_some() || !candidacy.is_resigned || progress.is_stopping.get();
            let is_done = is_stopped || progress.is_unhealthy.get();
            if forwarder.is_none() || !was_replaced || is_done || session.check().is_err() {
                break candidacy;
            }
            let cause =
                candidacy.result.err().map(|failure| format!(" ({})", failure.message())).unwrap_or_default();
            warn(&format!("the term has ended{cause}; standing again"));
        };

        if is_resigned {
            close_session(&session).await;
        }
        if let Some(forwarder) = forwarder.filter(|_| stop_signal == Some(Signal::TERM)) {
            forwarder.linger().await;
        }
        result
    }

    /// Returns the port to publish with this machine's address, if the candidate forwards and has no value.
    fn own_port(&self) -> Result<Option<u16>, String> {
        let Some(listener) = self.forward else { return Ok(None) };
        let published = Address::parse(&self.value).map(|address| address.port).filter(|port| *port != 0);
        match self.check.port {
            _ if published.is_some() => Ok(None),
            Some(port) if self.value.is_empty() && port == listener.port() => {
                Err(format!("--forward and --port are both {port}; the command needs a port of its own"))
            }
            Some(port) if self.value.is_empty() => Ok(Some(port)),
            _ => Err("--forward needs the command's port; set --port, or --value HOST:PORT".to_owned()),
        }
    }

    /// Stands for one term, and handles signals meanwhile.
    async fn stand(
        &self,
        client: &Client,
        session: &ReplaceableSession,
        check: Option<&LocalCheck>,
        progress: &Progress,
        signals: &mut Signals,
    ) -> Candidacy {
        let candidate = self.candidate(client, session, check.is_some());
        let mut campaign = std::pin::pin!(self.campaign(&candidate, session, check, progress));
        let mut stop_signal = None;
        let campaign_result = loop {
            let signal = tokio::select! {
                biased;
                signal = signals.next() => signal,
                result = &mut campaign => break result,
            };
            let name = signals::name(signal);
            stop_signal = stop_signal.or(Some(signal).filter(|signal| signals::is_stop(*signal)));

            // Before the election, a signal cancels the campaign.
            if progress.token.get().is_none() {
                let result = Err(Failure::not_acquired(format!("received {name} before being elected")));
                return Candidacy { result, stop_signal, is_resigned: true };
            }
            // After the command has exited, a signal interrupts the resignation. While the command runs,
            // `Running` forwards signals to it, so they are ignored here.
            if let Some(result) = progress.exit_code.take() {
                warn(&format!("received {name}: the leadership ends when the session expires"));
                return Candidacy { result, stop_signal, is_resigned: false };
            }
        };

        // The command's result takes precedence over that of the campaign.
        let result = match (progress.exit_code.take(), campaign_result) {
            (Some(exit_code), _) => exit_code,
            (None, Err(error)) if progress.token.get().is_some() => Err(Failure::lost(error)),
            (None, Err(error)) => Err(acquire_failure(error, self.wait.is_some())),
            (None, Ok(())) => {
                Err(Failure::not_acquired(format!("not elected in {} within --wait", self.name)))
            }
        };
        Candidacy { result, stop_signal, is_resigned: true }
    }

    fn candidate(&self, client: &Client, session: &ReplaceableSession, has_check: bool) -> Candidate {
        let mut labels = self.labels.labels(&self.command);
        // A drain of this address must find the candidate, whose value waits for the check.
        if let Some(address) = Address::parse(&self.value).filter(|_| has_check) {
            labels.insert(ADDRESS_LABEL.to_owned(), labels::truncate_label(address.host));
        }
        labels.extend(self.label.clone());

        let candidate = client
            .election(&self.name)
            .candidate(self.id())
            .replaceable_session(session)
            .nested_in(outer_sessions());
        let candidate = candidate.priority(self.priority).labels(labels);
        let candidate =
            if has_check { candidate.proclaims_when_ready() } else { candidate.value(&self.value) };
        self.with_rank(if self.forward.is_some() { candidate.stands_again() } else { candidate })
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
            progress.token.set(Some(term.token()));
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
                Err(error) if self.wait.is_none() && progress.token.get().is_none() => {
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

/// Returns this machine's address with `port`.
async fn own_address(client: &Client, port: u16) -> String {
    let host = address::detect(client, "--value").await.host;
    host.parse::<IpAddr>()
        .map_or_else(|_| format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string())
}

/// Waits until the election has a candidate or a leader in `session`.
async fn wait_until_standing(election: Election, session: ReplaceableSession) {
    let mut pause = STANDING_PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        pause = STANDING_PAUSE_MAX.min(pause * 2);
        let Ok(state) = election.leader().await else { continue };
        let leader = state.term.and_then(|term| term.leader);
        if state
            .candidates
            .iter()
            .chain(&leader)
            .any(|candidate| candidate.session_id == session.current().id())
        {
            return;
        }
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
