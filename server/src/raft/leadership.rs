//! The current leader, as far as this member knows, and whether it can still be reached. openraft
//! reports the leader, and the monitor whether it is silent. A leader that vanished remains the
//! leader of its term until a quorum has elected another, and a member that is cut off never learns
//! of that election.

use std::sync::Weak;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tenure_data::ids::MemberId;
use tokio::sync::watch;

use super::contacts::Contacts;
use super::types::{LeaderTerm, TypeConfig};
use super::{Health, Raft, View};
use crate::metrics::Leaders;
use crate::peers::Peers;

/// Number of election timeouts without a leader after which streams that require one end. The same
/// value as in etcd.
const LONG_LOSS_TIMEOUTS: u32 = 3;
/// Number of checks per election timeout.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// This member's knowledge about the cluster's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// `None` if no leader is known.
    pub leader: Option<u64>,
    /// This member leads, elected by a quorum in this term.
    pub is_leader: bool,
    /// No leader is known, or it has been silent too long. On the leader: no quorum has responded
    /// for that long. Also set if this member cannot connect to the leader, or cannot follow it
    /// because its disk hangs.
    pub lost: bool,
    /// `lost` has been true for three election timeouts.
    pub long_lost: bool,
}

impl Default for Leadership {
    fn default() -> Leadership {
        Leadership { term: 0, leader: None, is_leader: false, lost: true, long_lost: false }
    }
}

impl Leadership {
    /// Returns the leader and its term, or `None` if no leader is known.
    pub fn leader_term(self) -> Option<LeaderTerm> {
        self.leader.map(|member| LeaderTerm { term: self.term, member })
    }
}

/// Spawns a task that publishes the current [`Leadership`], derived from openraft's metrics and
/// this member's health, until Raft stops.
///
/// The task also copies member addresses from the log into the peer table, and logs leader changes.
/// `view` only supplies member names for those log lines.
pub fn track(
    raft: Raft,
    peers: Peers,
    view: Weak<View>,
    mut health: watch::Receiver<Health>,
    contacts: Contacts,
    leaders: Leaders,
) -> watch::Receiver<Leadership> {
    let (sender, leadership) = watch::channel(Leadership::default());
    let election_timeout = peers.response_timeout();
    let mut reporter = Reporter::default();

    tokio::spawn(async move {
        let mut updates = raft.server_metrics();
        let mut checks_without_leader = 0;
        // Right after a change in openraft, the health still describes the previous leader.
        let mut is_health_current = true;
        let mut last_counted_leader = None;
        loop {
            let metrics = updates.borrow_watched().clone();
            copy_addresses(&metrics, &peers);

            let Health { silent, left_behind, unsaved_leader, .. } = *health.borrow_and_update();
            let (term, leader) = latest_term_and_leader(&metrics, unsaved_leader);
            let is_leader_missing = leader.is_none() || (is_health_current && silent);
            let lost = is_leader_missing || (is_health_current && left_behind);
            let current = Leadership {
                term,
                leader,
                is_leader: metrics.state == ServerState::Leader && leader == Some(metrics.id),
                lost,
                long_lost: lost && checks_without_leader >= LONG_LOSS_TIMEOUTS * CHECKS_PER_TIMEOUT,
            };

            if current.leader.is_some() && current.leader_term() != last_counted_leader {
                last_counted_leader = current.leader_term();
                leaders.changes_seen.increment(1);
                if current.leader == Some(metrics.id) && contacts.lock().offered_term != term {
                    leaders.failovers.increment(1);
                }
            }
            sender.send_if_modified(|previous| std::mem::replace(previous, current) != current);
            if !lost {
                checks_without_leader = 0;
            }

            // Report only a missing leader as lost. The monitor logs why a member is left behind.
            let reported = Leadership { lost: is_leader_missing, ..current };
            let is_overdue = checks_without_leader >= reporter.checks_before_warning();
            let event = reporter.next_event(reported, is_overdue);
            if let Some(event) = event {
                event.log(&view);
            }

            is_health_current = true;
            tokio::select! {
                biased;
                changed = role_changed(&mut updates, &metrics) => match changed {
                    Some(()) => is_health_current = false,
                    None => return,
                },
                Ok(()) = health.changed() => {}
                () = tokio::time::sleep(election_timeout / CHECKS_PER_TIMEOUT) => checks_without_leader += 1,
            }
        }
    });
    leadership
}

/// Waits until the metrics differ from `known` in more than the time of the leader's last message.
/// Returns `None` once Raft has stopped.
async fn role_changed(
    updates: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    known: &RaftServerMetrics<TypeConfig>,
) -> Option<()> {
    let role = |metrics: &RaftServerMetrics<TypeConfig>| {
        (metrics.vote, metrics.state, metrics.current_leader, *metrics.membership_config.log_id())
    };

    while role(&updates.borrow_watched()) == role(known) {
        updates.changed().await.ok()?;
    }
    // A leader that has stopped must not look like a follower, whose writes would wait for a leader.
    (updates.borrow_watched().state != ServerState::Shutdown).then_some(())
}

/// Copies the other members' addresses from the current membership into the peer table.
fn copy_addresses(metrics: &RaftServerMetrics<TypeConfig>, peers: &Peers) {
    let nodes = metrics.membership_config.membership().nodes();
    for (id, peer) in nodes.filter(|(id, _)| **id != metrics.id) {
        peers.set_addresses(*id, &peer.peer_urls);
    }
}

/// Returns the latest known term and its leader, if there is one.
///
/// openraft reports no new leader until it has saved its vote, which takes long on a slow disk.
/// `unsaved_leader` then takes precedence, unless it is older than the saved vote.
fn latest_term_and_leader(
    metrics: &RaftServerMetrics<TypeConfig>,
    unsaved_leader: Option<LeaderTerm>,
) -> (u64, Option<u64>) {
    let saved_vote = LeaderTerm { term: metrics.vote.leader_id.term, member: metrics.vote.leader_id.node_id };
    match unsaved_leader {
        // Member 0 means that no leader has made contact yet.
        Some(unsaved) if unsaved.member != 0 && unsaved >= saved_vote => (unsaved.term, Some(unsaved.member)),
        Some(_) | None => (saved_vote.term, metrics.current_leader),
    }
}

/// A leadership event that is written to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeadershipEvent {
    Elected(LeaderTerm),
    /// The known leader, or its quorum, can be reached again after an interruption.
    Reconnected(LeaderTerm),
    /// The leader is lost. Holds the last known one.
    Lost(Option<LeaderTerm>),
}

/// Selects the events for the log: each new leader once, and each loss of the leader once.
#[derive(Debug, Default)]
struct Reporter {
    last: Option<LeaderTerm>,
    lost: bool,
}

impl Reporter {
    /// Returns how many leaderless checks to allow before logging a warning. The delay covers a
    /// normal election, and is longer at startup, when other members may still be starting.
    fn checks_before_warning(&self) -> u32 {
        if self.last.is_some() { CHECKS_PER_TIMEOUT } else { LONG_LOSS_TIMEOUTS * CHECKS_PER_TIMEOUT }
    }

    /// Returns the event to log, if any, and remembers it so that it is reported once. `is_overdue`
    /// says whether the leader has been missing long enough to report it.
    fn next_event(&mut self, current: Leadership, is_overdue: bool) -> Option<LeadershipEvent> {
        if current.lost {
            if !is_overdue || self.lost {
                return None;
            }
            self.lost = true;
            return Some(LeadershipEvent::Lost(self.last));
        }

        let leader_term = current.leader_term()?;
        let was_lost = std::mem::take(&mut self.lost);
        let previous = self.last.replace(leader_term);
        if previous != Some(leader_term) {
            return Some(LeadershipEvent::Elected(leader_term));
        }
        was_lost.then_some(LeadershipEvent::Reconnected(leader_term))
    }
}

impl LeadershipEvent {
    /// Logs the event with the leader's name, which is empty if the member is shutting down.
    fn log(self, view: &Weak<View>) {
        let name = |leader: LeaderTerm| {
            let Some(view) = view.upgrade() else { return String::new() };
            let machine = view.machine();
            machine.members().get(leader.member).map(|member| member.name.clone()).unwrap_or_default()
        };

        match self {
            LeadershipEvent::Elected(leader) => {
                let member = MemberId(leader.member);
                let name = name(leader);
                let term = leader.term;
                tracing::info!(leader = %member, name, term, "a leader was elected");
            }
            LeadershipEvent::Reconnected(leader) => {
                let member = MemberId(leader.member);
                let name = name(leader);
                let term = leader.term;
                tracing::info!(leader = %member, name, term, "the leader and a majority can be reached again");
            }
            LeadershipEvent::Lost(last) => {
                let member = last.map(|leader| MemberId(leader.member).to_string()).unwrap_or_default();
                let name = last.map(name).unwrap_or_default();
                let term = last.map_or(0, |leader| leader.term);
                tracing::warn!(
                    last_leader = member,
                    name,
                    term,
                    "there is no leader: writes wait until a majority of the voting members can reach one another"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leadership(term: u64, leader: Option<u64>, lost: bool) -> Leadership {
        Leadership { term, leader, lost, ..Leadership::default() }
    }

    #[test]
    fn each_election_and_leader_loss_is_reported_once() {
        let first = LeaderTerm { term: 1, member: 1 };
        let second = LeaderTerm { term: 3, member: 2 };
        let mut reporter = Reporter::default();
        let mut events = Vec::new();

        for (term, leader, lost, is_overdue) in [
            (0, None, true, false),
            (1, Some(1), false, false),
            (1, Some(1), false, false),
            // An election that succeeds soon is not reported as a loss.
            (2, None, true, false),
            (3, Some(2), false, false),
            (3, Some(2), true, false),
            (3, Some(2), true, true),
            (3, Some(2), true, true),
            (4, None, true, true),
            (3, Some(2), false, false),
            (3, Some(2), false, false),
        ] {
            events.extend(reporter.next_event(leadership(term, leader, lost), is_overdue));
        }

        let expected = [
            LeadershipEvent::Elected(first),
            LeadershipEvent::Elected(second),
            LeadershipEvent::Lost(Some(second)),
            LeadershipEvent::Reconnected(second),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn missing_initial_leader_is_reported_once() {
        let mut reporter = Reporter::default();
        let leaderless = Leadership { term: 1, leader: None, lost: true, ..Leadership::default() };

        let events = [false, true, true].map(|is_overdue| reporter.next_event(leaderless, is_overdue));

        assert_eq!(events, [None, Some(LeadershipEvent::Lost(None)), None]);
    }
}
