//! The subcommand `transfer`, which hands the leadership of an election to another candidate.

use std::time::Duration;

use clap::Args;
use tenure_client::proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_client::proto::tenure::v1::{Candidate, ElectionTerm, TransferRequest};
use tenure_client::whole_seconds;

use crate::commands::inspection::queries;
use crate::commands::revocation::announce_confirmation_wait;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{print_line, warn};
use crate::{duration, labels};

const EXAMPLES: &str = "\
Waits until the target renews its session, which takes up to a third of its TTL, and then requests a
handover from the leader. The old term ends and the new one starts in the same revision.
A leader that misses the deadline keeps its leadership, unless --force is set: it is then deposed,
and the successor waits for the deposed leader to stop, for at most one session TTL.

With a quorum, the election is vacant until the final ranks are reported. If the target's is not the
greatest, or misses the deadline, the best candidate leads and the transfer fails.

Examples:
  tenure transfer db/main --to n2
  tenure transfer db/main --to n2 --deadline 60s --force
  tenure transfer db/main --to n3 --accept-loss";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Transfer {
    /// Name of the election
    name: String,
    /// ID of the candidate that should become the leader
    #[arg(long, value_name = "ID")]
    to: String,
    /// Time limit for the handover
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse)]
    deadline: Duration,
    /// Depose the leader if it misses the deadline
    #[arg(long)]
    force: bool,
    /// Start the successor at the deadline, without waiting for its renewal, for the deposed leader
    /// to stop, or for the lock delay
    #[arg(long, requires = "force")]
    skip_delay: bool,
    /// End a vacancy without the election's quorum, and lose the commits that only the missing
    /// replicas have; stop those first
    #[arg(long, conflicts_with_all = ["force", "deadline"])]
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

        // The transfer ID must be unique, so it combines the host name, the process ID and the
        // current leader's fencing token.
        let state = queries::inspect_election(&client, &self.name).await?;
        if state.term.is_none() && state.candidates.is_empty() {
            let text = format!(
                "the election {} is unknown or has never had a candidate; see `tenure ls elections`",
                self.name
            );
            return Err(Failure::failed(text));
        }

        let quorum = state.policy.map_or(0, |policy| policy.quorum());
        let ElectionTerm { epoch, token, leader, .. } = state.term.unwrap_or_default();
        let request = TransferRequest {
            name: self.name.clone(),
            transfer_id: format!("{}:{}:{token}", labels::hostname(), std::process::id()),
            to_candidate_id: self.to.clone(),
            deadline_s: whole_seconds(self.deadline).max(1),
            force: self.force,
            skip_delay: self.skip_delay,
            accept_loss: self.accept_loss,
            confirmed: self.yes,
            epoch: Some(self.epoch.unwrap_or(epoch)),
            requested_by: labels::operator(),
            ..TransferRequest::default()
        };

        let mut is_requested = false;
        let mut has_ended = false;
        let mut events = client.admin().transfer(request);
        loop {
            let event = events.next().await?;
            match event.phase() {
                Phase::Requested => {
                    is_requested = true;
                    print_line("requested a handover from the leader")?;
                }
                Phase::Vacant => {
                    has_ended = true;
                    print_line("the leader's term has ended; waiting for the successor")?;
                    if let Some(leader) = &leader
                        && !self.skip_delay
                        && (self.force || quorum == 0)
                    {
                        announce_confirmation_wait(&client, leader.session_id).await;
                    }
                }
                Phase::Committed => return print_line(&format!("{} leads, epoch {}", self.to, event.epoch)),
                Phase::Forced => {
                    return print_line(&format!(
                        "{} leads, epoch {}, after the old leader was deposed or lost",
                        self.to, event.epoch
                    ));
                }
                Phase::Aborted if is_requested && event.reason() == Reason::TargetUnheard => {
                    let text = format!("{} was elected, but has not renewed its session since", self.to);
                    return Err(Failure::failed(format!("{text}; see `tenure why`")));
                }
                Phase::Aborted => {
                    let cause = abort_message(event.reason(), &self.to, &state.candidates);
                    let effect = if has_ended { "; the leader's term has ended nevertheless" } else { "" };
                    return Err(Failure::failed(cause + effect));
                }
                Phase::Progress if !is_requested => {
                    warn(&format!("waiting for {} to renew its session", self.to))
                }
                Phase::Progress | Phase::Unspecified => {}
            }
        }
    }
}

fn abort_message(reason: Reason, to: &str, candidates: &[Candidate]) -> String {
    match reason {
        Reason::Deadline => {
            "the leader did not hand over before the deadline, and may have stopped serving; use --force to depose it".to_owned()
        }
        Reason::TargetGone => {
            let target = candidates.iter().find(|one| one.id == to && !one.ineligible_reason.is_empty());
            let cause = target.map(|target| format!("; it {}", target.ineligible_reason)).unwrap_or_default();
            format!("{to} is not an eligible candidate{cause}")
        }
        Reason::Superseded => "another term has started; see `tenure why`".to_owned(),
        Reason::TargetBehind => {
            format!("{to} is behind: another candidate reported a greater final rank")
        }
        Reason::TargetSilent => {
            format!("{to} has not reported its final rank in time; see `tenure why`")
        }
        Reason::TooFewReports => {
            "too few candidates can report a final rank for the election's quorum; see `tenure why`"
                .to_owned()
        }
        Reason::TargetUnheard => {
            format!("{to} has not renewed its session, and may be dead; the leader was not asked to stop")
        }
        Reason::WouldBePreempted => format!(
            "a candidate with a greater priority would preempt {to}; turn the policy's preemption off, or add --yes"
        ),
        Reason::QuorumNeedsLeader => "the election quorum needs the leader, so nobody would lead until it stands \
            again; start the missing replicas, or add --yes if the leader restarts after its term"
            .to_owned(),
        Reason::NoLoss => "the election does not wait for its quorum now; see `tenure why`".to_owned(),
        Reason::Busy => "another transfer is in progress".to_owned(),
        Reason::NoLeader => "the election has no leader; see `tenure why`".to_owned(),
        Reason::None => "the transfer was aborted".to_owned(),
    }
}
