//! Detects failures that leave a member running: stalled disks, and links that work in one
//! direction only. It publishes the member's [`Health`], keeps a stalled member from campaigning,
//! and makes a leader hand over.
//!
//! Durations are counted in ticks of this task, so a process that was paused first gets the time to
//! read what has arrived. The task never waits for openraft, which may be waiting for the disk.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::InstantOf;
use tenure_data::ids::MemberId;
use tenure_disk::wal::Inspector;
use tenure_proto::internal::DiskReport;
use tenure_proto::majority;
use tokio::sync::watch;

use super::contacts::{ContactTable, Contacts};
use super::disks::{Disk, DiskSampler};
use super::handover::{Cluster, Voter};
use super::health::{Health, Impairment};
use super::log_guard::LogGuard;
use super::own_vote::OwnVote;
use super::types::{LeaderTerm, TypeConfig, Vote};
use super::{Raft, View};
use crate::metrics::Leaders;
use crate::peers::Peers;

type Metrics = openraft::RaftMetrics<TypeConfig>;

/// Number of ticks per election timeout.
const TICKS: u64 = 10;
/// Silence after which the leader, or its quorum, is lost. Followers start an election earlier.
const SILENT_TICKS: u64 = 15;
/// A leader without a quorum suspends and resumes its heartbeats in periods of this length, which
/// is enough for an election.
const MUTED_TICKS: u64 = 25;
/// Silence after which even a stalled member campaigns: it may be the only one that can win.
const LAST_RESORT_TICKS: u64 = 30;
/// Maximum age of a heartbeat or response that shows that the other member is running.
const FRESH_TICKS: u64 = 5;
/// Time that a leader gives a follower to connect: one failed attempt, and the round trips of the
/// next one.
const CONNECT_TICKS: u64 = 12;
const CONNECT_ROUND_TRIPS: u64 = 8;
/// Time after which a follower reports that it cannot connect.
const UNREACHABLE_TICKS: u64 = 20;
/// Pause after a handover for network reasons that produced no other leader.
const RETRY_TICKS: u64 = 600;
/// Time after which a member that has not applied a committed entry lags.
const LAG_MS: u64 = 5_000;
/// A stall is long after this multiple of the disk's limit.
const LONG_STALL_FACTOR: u64 = 3;

#[derive(Clone)]
pub struct Parts {
    pub raft: Raft,
    pub peers: Peers,
    pub contacts: Contacts,
    pub guard: LogGuard,
    pub own_vote: OwnVote,
    /// Value of `--pre-vote`.
    pub pre_vote: bool,
    pub applied: watch::Receiver<u64>,
    pub meters: Leaders,
}

struct Monitor {
    parts: Parts,
    sampler: DiskSampler,
    election_ms: u64,
    tick_ms: u64,
    health: watch::Sender<Health>,
    /// The values of the previous tick.
    vote: Option<Vote>,
    quorum_acked: Option<InstantOf<TypeConfig>>,
    stalled: Option<Disk>,
    /// Members whose missing link has been logged.
    logged_unlinked: BTreeSet<u64>,
    /// Ticks until the next handover for network reasons is allowed.
    retry_ticks: u64,
    /// A committed index that this member has not applied, and the time since it learned of it.
    awaited: (u64, u64),
}

/// Spawns the monitor task, which runs until Raft stops. Returns a receiver for health updates.
pub fn start(parts: Parts, wal: Inspector, view: Weak<View>) -> watch::Receiver<Health> {
    let election_ms = parts.peers.response_timeout().as_millis() as u64;
    let (health, receiver) = watch::channel(Health::default());
    let mut metrics = parts.raft.server_metrics();
    let monitor = Monitor {
        parts,
        sampler: DiskSampler::new(wal, view),
        election_ms,
        tick_ms: election_ms.div_ceil(TICKS),
        health,
        vote: None,
        quorum_acked: None,
        stalled: None,
        logged_unlinked: BTreeSet::new(),
        retry_ticks: 0,
        awaited: (0, 0),
    };

    tokio::spawn(async move {
        tokio::select! {
            biased;
            // Completes when consensus ends and closes the channel.
            () = async { while metrics.changed().await.is_ok() {} } => {}
            () = monitor.run() => {}
        }
    });
    receiver
}

/// Returns whether a leader that has had no quorum for `silent_ticks` suspends its heartbeats. From
/// [`SILENT_TICKS`] on, it does so in every other period of [`MUTED_TICKS`], so that the followers
/// that still receive them can elect another leader.
fn is_muted_period(silent_ticks: u64) -> bool {
    let Some(overdue_ticks) = silent_ticks.checked_sub(SILENT_TICKS) else { return false };
    (overdue_ticks / MUTED_TICKS).is_multiple_of(2)
}

impl Monitor {
    /// Ticks until the log guard reports a failure, then shuts Raft down.
    async fn run(mut self) {
        let mut metrics = self.parts.raft.server_metrics();
        while self.parts.guard.failure().is_none() {
            // Mark the metrics as seen, so that only a later change ends the wait below.
            drop(metrics.borrow_and_update());
            self.tick();

            // While there is no leader, also wake on Raft changes, to report recovery promptly.
            let silent = self.health.borrow().silent;
            tokio::select! {
                biased;
                Ok(()) = metrics.changed(), if silent => {}
                () = tokio::time::sleep(Duration::from_millis(self.tick_ms)) => {}
            }
        }

        // Shut down from a separate task, because the shutdown cancels the monitor task.
        let raft = self.parts.raft;
        tokio::spawn(async move { raft.shutdown().await });
    }

    /// Samples disks and contacts, reacts to their state, and publishes the member's health. The
    /// reactions are to suspend heartbeats, to stop campaigning, and to transfer leadership.
    fn tick(&mut self) {
        let metrics = self.parts.raft.metrics().borrow_watched().clone();
        let applied = *self.parts.applied.borrow();
        let disks = self.sampler.sample(self.tick_ms, applied);
        self.report_disks(&disks);

        let contacts = self.parts.contacts.clone();
        let mut table = contacts.lock();
        table.disks = disks;
        let local = LeaderTerm { term: metrics.current_term, member: metrics.id };
        // With a stalled log, openraft may not have noticed a later leader yet.
        let is_leader = metrics.state == ServerState::Leader && table.leader <= local;
        self.advance_timers(&mut table, &metrics, is_leader);

        let silent_ticks = table.silent_ms / self.tick_ms;
        let is_muted = is_leader && is_muted_period(silent_ticks);
        table.muted_term = is_muted.then_some(local.term);

        // A member with a stalled disk would be a poor leader, so it campaigns only as a last resort.
        let may_campaign = self.stalled.is_none() || silent_ticks >= LAST_RESORT_TICKS;
        self.parts.raft.runtime_config().elect(may_campaign && !table.is_leaving);
        // Only a pre-vote shows whether the running election is still waiting for a disk.
        self.parts.raft.runtime_config().pre_vote(self.parts.pre_vote || self.parts.own_vote.is_undecided());

        let cluster_impairment = if is_leader {
            self.check_as_leader(&mut table, &metrics)
        } else if metrics.membership_config.nodes().next().is_none() {
            // An empty member learns the leader's address only from its first entries or snapshot.
            None
        } else {
            self.check_as_follower(&mut table)
        };
        let unreachable = cluster_impairment == Some(Impairment::LeaderUnreachable);
        self.parts.meters.unreachable.set(f64::from(unreachable));

        let committed = table.leader_committed.max(metrics.cluster_committed.map_or(0, |id| id.index));
        let is_behind = committed > applied;
        if !is_behind {
            table.snapshot_error = None;
        }

        let (awaited, waited_ms) = self.awaited;
        self.awaited = if awaited > applied { (awaited, waited_ms + self.tick_ms) } else { (committed, 0) };

        let snapshot_impairment = table.snapshot_error.as_ref().map(|_| Impairment::SnapshotFailed);
        let cluster_impairment = cluster_impairment.or(snapshot_impairment);
        let health = self.assess_health(&table, cluster_impairment, is_behind);
        self.health.send_if_modified(|previous| std::mem::replace(previous, health) != health);
    }

    /// Derives this member's health. A stalled disk takes precedence over a silent leader, and that
    /// over `cluster_impairment`. `is_behind` means that some committed entries are not applied here.
    fn assess_health(
        &self,
        table: &ContactTable,
        cluster_impairment: Option<Impairment>,
        is_behind: bool,
    ) -> Health {
        // A stall matters to clients if it lasts, or if the other members are getting ahead.
        let long_stall = Disk::stalled(&table.disks, LONG_STALL_FACTOR * self.election_ms);
        let is_log_stalled = self.stalled == Some(Disk::Log);
        let blocking_stall = (is_log_stalled && is_behind).then_some(Disk::Log);
        let disk_impairment = long_stall.or(blocking_stall).map(Impairment::DiskStalled);

        let silent = table.silent_ms / self.tick_ms >= SILENT_TICKS;
        let leader_impairment = silent.then_some(Impairment::NoLeader);

        // On a slow disk, the vote waits for several writes, none of which need be stalled.
        let is_leader_saved = self.vote.is_some_and(|vote| {
            let voted = LeaderTerm { term: vote.leader_id.term, member: vote.leader_id.node_id };
            voted > table.leader || (voted == table.leader && vote.committed)
        });

        let hung_disk = Disk::hung(&table.disks, self.election_ms);
        let is_leader_unreachable = cluster_impairment == Some(Impairment::LeaderUnreachable);
        Health {
            impairment: disk_impairment.or(leader_impairment).or(cluster_impairment),
            hung_disk,
            is_lagging: self.awaited.1 >= LAG_MS,
            silent,
            left_behind: is_leader_unreachable || (hung_disk.is_some() && is_behind),
            unsaved_leader: (is_log_stalled || !is_leader_saved).then_some(table.leader),
        }
    }

    /// Updates the disk metrics and `self.stalled`, and logs when a stall begins or ends.
    fn report_disks(&mut self, disks: &DiskReport) {
        self.parts.meters.log_wait.set(disks.log_wait_ms as f64 / 1e3);
        self.parts.meters.store_wait.set(disks.store_wait_ms as f64 / 1e3);

        let stalled = Disk::stalled(disks, self.election_ms);
        let previous = std::mem::replace(&mut self.stalled, stalled);
        if stalled == previous {
            return;
        }

        if let Some(disk) = stalled {
            tracing::warn!(
                waited_ms = disk.wait_ms(disks),
                "{}: an operation has not completed; check the device and its file system",
                Impairment::DiskStalled(disk)
            );
        } else if let Some(disk) = previous {
            tracing::info!("the disk of the {} has recovered", disk.name());
        }
    }

    /// Advances the contact timers by one tick, resetting them on a new leader or a quorum ack.
    fn advance_timers(&mut self, table: &mut ContactTable, metrics: &Metrics, is_leader: bool) {
        // The silence ends with an election or, on the leader, with a new response from a quorum.
        let membership = metrics.membership_config.membership();
        let has_new_leader = self.vote != Some(metrics.vote) && metrics.vote.committed;
        self.vote = Some(metrics.vote);
        let quorum_acked = metrics.last_quorum_acked.map(|at| *at);
        let has_new_ack = self.quorum_acked != quorum_acked;
        self.quorum_acked = quorum_acked;

        let has_quorum = is_leader && (has_new_ack || membership.voter_ids().eq([metrics.id]));
        table.silent_ms = if has_new_leader || has_quorum { 0 } else { table.silent_ms + self.tick_ms };

        // Forget removed members once their streams have closed, and age the other contacts.
        table.members.retain(|id, contact| contact.links > 0 || membership.get_node(id).is_some());
        for contact in table.members.values_mut() {
            if let Some(response) = &mut contact.response {
                response.age_ms += self.tick_ms;
            }
            if has_new_leader {
                contact.unlinked_ms = 0;
            }
        }

        if has_new_leader {
            self.logged_unlinked.clear();
        }
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
    }

    /// Checks that this member can connect to the leader whose heartbeats it receives. Tracks how
    /// long the connection has been missing, and logs its loss and its recovery.
    fn check_as_follower(&mut self, table: &mut ContactTable) -> Option<Impairment> {
        let leader = table.leader.member;
        // Member 0 means that no leader has made contact yet.
        let has_contact = leader != 0 && table.silent_ms <= FRESH_TICKS * self.tick_ms;
        if has_contact {
            self.retry_ticks = 0;
        }

        let contact = table.member(leader);
        contact.unlinked_ms =
            if has_contact && contact.links == 0 { contact.unlinked_ms + self.tick_ms } else { 0 };
        let unreachable = contact.unlinked_ms >= UNREACHABLE_TICKS * self.tick_ms;

        // Warn before the `unreachable` threshold, since the leader may hand over before then.
        let is_overdue = contact.unlinked_ms >= self.election_ms && self.stalled.is_none();
        if is_overdue && !self.logged_unlinked.contains(&leader) {
            self.logged_unlinked.insert(leader);
            tracing::warn!(
                leader = %MemberId(leader), address = self.parts.peers.urls(leader), error = contact.link_error,
                "cannot connect to the leader although its heartbeats arrive; check firewalls, DNS and its peer URLs"
            );
        } else if contact.links > 0 && self.logged_unlinked.remove(&leader) {
            tracing::info!(leader = %MemberId(leader), "connected to the leader again");
        }
        unreachable.then_some(Impairment::LeaderUnreachable)
    }

    /// Transfers leadership if this leader's disk is stalled or no quorum can connect to it.
    /// Returns `QuorumStalled` if stalled followers prevent commits.
    fn check_as_leader(&mut self, table: &mut ContactTable, metrics: &Metrics) -> Option<Impairment> {
        let membership = metrics.membership_config.membership();
        let others = membership.voter_ids().filter(|id| *id != metrics.id);
        let cluster = Cluster {
            election_ms: self.election_ms,
            quorum: majority(membership.voter_ids().count()),
            storing: self.sampler.storing(),
            disks: table.disks,
            voters: others.filter_map(|id| self.check_voter(table, metrics, id)).collect(),
        };

        // At most one handover per term.
        if table.transferred_term != metrics.current_term
            && let Some((successor, cause)) = self.successor(&cluster)
        {
            tracing::warn!(to = %MemberId(successor), "transferring leadership: {cause}");
            self.parts.meters.handovers.increment(1);
            table.transferred_term = metrics.current_term;
            let raft = self.parts.raft.clone();
            tokio::spawn(async move { raft.trigger().transfer_leader(successor).await });
        }

        // `cluster.voters` excludes this member, which adds one to the voters that can write.
        let writing_voters = cluster.writing_within(LONG_STALL_FACTOR * self.election_ms);
        let has_stalled_voter = writing_voters < cluster.voters.len();
        let can_commit = writing_voters + 1 >= cluster.quorum;
        (has_stalled_voter && !can_commit).then_some(Impairment::QuorumStalled)
    }

    /// Returns the voter to hand over to and the reason, or `None` if this member should keep
    /// leading. A handover for network reasons suspends further ones for [`RETRY_TICKS`].
    fn successor(&mut self, cluster: &Cluster) -> Option<(u64, String)> {
        if let Some(disk) = self.stalled {
            return Some((cluster.successor_for_disk(disk)?, Impairment::DiskStalled(disk).to_string()));
        }

        let successor = cluster.successor_for_network().filter(|_| self.retry_ticks == 0)?;
        self.retry_ticks = RETRY_TICKS;
        Some((successor, "no quorum can connect to this member".to_owned()))
    }

    /// Updates and returns the status of voter `id`, or `None` if it is not answering heartbeats or
    /// openraft is not replicating to it. Warns once if the voter cannot connect to this member.
    fn check_voter(&mut self, table: &mut ContactTable, metrics: &Metrics, id: u64) -> Option<Voter> {
        let contact = table.member(id);
        let Some(response) = contact.response.filter(|last| last.age_ms <= FRESH_TICKS * self.tick_ms) else {
            contact.unlinked_ms = 0;
            return None;
        };

        // A follower connects only after it has saved its vote. One that still waits for a snapshot
        // may not know this member's address, and a handover would restart that snapshot.
        let matched = *metrics.replication.as_ref()?.get(&id)?;
        let is_saving_vote = response.disks.log_wait_ms > 0;
        if contact.links == 0 && !is_saving_vote && matched.is_some() {
            contact.unlinked_ms += self.tick_ms;
        }
        let allowed_ms = CONNECT_TICKS * self.tick_ms + CONNECT_ROUND_TRIPS * response.round_trip_ms;
        let disconnected = contact.unlinked_ms > allowed_ms;

        if disconnected && !self.logged_unlinked.contains(&id) {
            self.logged_unlinked.insert(id);
            let local = metrics.membership_config.membership().get_node(&metrics.id);
            tracing::warn!(
                member = %MemberId(id), address = local.map(|local| local.peer_urls.join(",")),
                "a follower responds to heartbeats but cannot connect to this member's address; check firewalls and DNS"
            );
        } else if contact.links > 0 {
            self.logged_unlinked.remove(&id);
        }

        let matched = matched.map_or(0, |entry| entry.index);
        Some(Voter { id, matched, disks: response.disks, disconnected, priority: contact.priority })
    }
}
