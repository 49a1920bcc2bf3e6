//! The subcommand `transfer`, which hands the leadership of an election to another candidate.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tenure_client::proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_client::proto::tenure::v1::{ElectionTerm, TransferEvent, TransferRequest};
use tenure_client::{Client, whole_seconds};
use tenure_recipes::election::is_starting;
use tokio::time::Instant;

use crate::commands::inspection::queries;
use crate::commands::revocation::announce_confirmation_wait;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};
use crate::{duration, labels};

const EXAMPLES: &str = "\
First asks the target, and enough replicas for the quorum, whether they are alive. With a quorum, the
target must also catch up with the other standbys. If that takes more than half of the deadline, the
transfer fails and the leader stays. Without --to, the best undrained candidate that answers takes over.

Then requests a handover from the leader. The old term ends and the new one starts in the same revision.
A leader that misses the deadline keeps its leadership, unless --force is set: it is then deposed,
and the successor waits for the deposed leader to stop, for at most one session TTL. A successor
that has a check must also pass it within the deadline.

With a quorum, the election is vacant until the final ranks are reported. If the target's is not the
greatest, or misses the deadline, the best candidate leads and the transfer fails.

Examples:
  tenure transfer db/main
  tenure transfer db/main --to n2 --deadline 60s --force
  tenure transfer db/main --to n3 --accept-loss";

/// Interval at which a successor that is starting is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Transfer {
    /// Name of the election
    name: String,
    /// ID of the candidate that should become the leader [default: the best that answers]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Time limit for the questions, the handover and the successor's start
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse)]
    deadline: Duration,
    /// Depose the leader if it misses the deadline
    #[arg(long)]
    force: bool,
    /// Start the successor at the deadline, without asking any candidate, and without waiting for
    /// the deposed leader to stop or for the lock delay
    #[arg(long, requires = "force")]
    skip_delay: bool,
    /// End a vacancy without the election's quorum, and lose the commits that only the missing
    /// replicas have; stop those first
    #[arg(long, requires = "to", conflicts_with_all = ["force", "deadline"])]
    accept_loss: bool,
    /// Proceed even if preemption would undo the transfer, or if the quorum needs a leader that may
    /// not stand again
    #[arg(long)]
    yes: bool,
    /// Fail unless the latest term has this epoch [default: that of the latest term]
    #[arg(long, value_name = "N")]
    epoch: Option<i64>,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Transfer {
    /// Requests a leadership transfer and prints its progress until it completes or is aborted.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;

        let state = queries::inspect_election(&client, &self.name).await?;
        if state.term.is_none() && state.candidates.is_empty() {
            let text = format!(
                "the election {} is unknown or has never had a candidate; see `tenure ls elections`",
                self.name
            );
            return Err(Failure::failed(text));
        }

        let quorum = state.policy.map_or(0, |policy| policy.quorum());
        let ElectionTerm { epoch, leader, .. } = state.term.unwrap_or_default();
        let request = TransferRequest {
            name: self.name.clone(),
            transfer_id: new_id(),
            to_candidate_id: self.to.clone().unwrap_or_default(),
            deadline_s: whole_seconds(self.deadline).max(1),
            force: self.force,
            skip_delay: self.skip_delay,
            accept_loss: self.accept_loss,
            confirmed: self.yes,
            epoch: Some(self.epoch.unwrap_or(epoch)),
            requested_by: labels::operator(),
            ..TransferRequest::default()
        };

        let mut deadline = Instant::now() + self.deadline;
        let mut course = Course::new(&request);
        let mut events = client.admin().transfer(request);
        loop {
            let event = events.next().await?;
            course.record(&event);
            let (to, epoch) = (course.target(), event.epoch);
            match event.phase() {
                Phase::Requested => print_line("requested a handover from the leader")?,
                Phase::Vacant => {
                    print_line("the leader's term has ended; waiting for the successor")?;
                    if let Some(leader) = &leader
                        && !self.skip_delay
                        && (self.force || quorum == 0)
                    {
                        announce_confirmation_wait(&client, leader.session_id).await;
                    }
                }
                phase @ (Phase::Committed | Phase::Forced) => {
                    let is_forced = phase == Phase::Forced;
                    if is_forced {
                        // The former leader may have used up the deadline.
                        deadline = Instant::now() + self.deadline;
                    }

                    let cause = if is_forced { ", after the old leader was deposed or lost" } else { "" };
                    print_line(&format!("{to} leads, epoch {epoch}{cause}"))?;
                    return wait_for_start(&client, &self.name, epoch, deadline).await;
                }
                Phase::Aborted => return Err(Failure::failed(course.explain(&event))),
                Phase::Progress if !course.is_requested => {
                    warn("waiting for the candidates to answer or catch up")
                }
                Phase::Progress | Phase::Unspecified => {}
            }
        }
    }
}

/// Waits until the leader of `epoch` has announced that its work has started, if it does that.
pub(super) async fn wait_for_start(
    client: &Client,
    name: &str,
    epoch: i64,
    deadline: Instant,
) -> Result<(), Failure> {
    loop {
        let state = client.election(name).leader().await?;
        let term = state.term.unwrap_or_default();
        let obstacle = match is_starting(&term) {
            _ if term.epoch == epoch && term.failed => "has failed",
            false => return Ok(()),
            true if state.vacant => "has ended its term before it was ready",
            true if Instant::now() >= deadline => "is not ready yet",
            true => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };

        let id = term.leader.map(|leader| leader.id).unwrap_or_default();
        return Err(Failure::failed(format!("the new leader {id} {obstacle}; see `tenure why {name}`")));
    }
}

/// Returns an ID for a transfer. Containers can have the same host name and process ID.
pub(super) fn new_id() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{:.64}:{}:{}", labels::hostname(), std::process::id(), now.as_micros())
}

/// What the events of a transfer have shown so far.
pub(super) struct Course {
    to: Option<String>,
    accepts_loss: bool,
    is_requested: bool,
    pub has_term_ended: bool,
}

impl Course {
    pub fn new(request: &TransferRequest) -> Course {
        let to = Some(request.to_candidate_id.clone()).filter(|id| !id.is_empty());
        Course { to, accepts_loss: request.accept_loss, is_requested: false, has_term_ended: false }
    }

    pub fn record(&mut self, event: &TransferEvent) {
        self.has_term_ended |= event.phase() == Phase::Vacant;
        if let Some(handover) = &event.handover {
            self.is_requested = true;
            self.to = Some(handover.to_candidate_id.clone());
        }
    }

    pub fn target(&self) -> &str {
        self.to.as_deref().unwrap_or("the successor")
    }

    /// Says why the transfer was aborted, and what has become of the leader.
    pub fn explain(&self, event: &TransferEvent) -> String {
        let to = self.target();
        let cause = match event.reason() {
            Reason::TargetUnheard if self.is_requested => {
                return format!("{to} was elected, but has not answered since; see `tenure why`");
            }
            Reason::QuorumNeedsLeader if !event.detail.is_empty() => {
                format!("{}, so {QUORUM_NEEDS_LEADER}", event.detail)
            }
            _ if !event.detail.is_empty() => event.detail.clone(),
            reason => describe(reason, to),
        };

        let is_about_leader =
            matches!(event.reason(), Reason::Superseded | Reason::Busy | Reason::NoLeader | Reason::NoLoss);
        let effect = match (self.has_term_ended, self.is_requested) {
            (true, _) => "; the leader's term has ended nevertheless",
            (false, true) if event.reason() != Reason::Deadline => "; the leader had been asked to stop",
            (false, false) if !is_about_leader && !self.accepts_loss => "; the leader was not asked to stop",
            _ => "",
        };
        cause + effect
    }
}

const QUORUM_NEEDS_LEADER: &str = "the election quorum needs the leader, and nobody would lead until it stands again; start \
    the missing replicas, or add --yes if the leader restarts after its term";

fn describe(reason: Reason, to: &str) -> String {
    match reason {
        Reason::Deadline => {
            "the leader did not hand over before the deadline, and may have stopped serving; `tenure transfer --force` deposes it".to_owned()
        }
        Reason::TargetGone => format!("{to} is not an eligible candidate"),
        Reason::NoSuccessor => "no other candidate can take over".to_owned(),
        Reason::Superseded => "another term has started; see `tenure why`".to_owned(),
        Reason::TargetBehind => format!("{to} is behind: another candidate reported a greater final rank"),
        Reason::TargetSilent => format!("{to} has not reported its final rank in time; see `tenure why`"),
        Reason::TooFewReports => {
            "too few candidates can report a final rank for the election's quorum; see `tenure why`".to_owned()
        }
        Reason::TargetUnheard => format!("{to} has not renewed its session, and may be dead"),
        Reason::WouldBePreempted => format!(
            "a candidate with a greater priority would preempt {to}; turn the policy's preemption off, or add --yes"
        ),
        Reason::QuorumNeedsLeader => QUORUM_NEEDS_LEADER.to_owned(),
        Reason::NoLoss => "the election does not wait for its quorum now; see `tenure why`".to_owned(),
        Reason::Busy => "another transfer is in progress".to_owned(),
        Reason::NoLeader => "the election has no leader; see `tenure why`".to_owned(),
        Reason::None => "the transfer was aborted".to_owned(),
    }
}
