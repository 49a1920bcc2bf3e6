//! Observes this member for the console: records its activity, and reports the state of the cluster
//! as it sees it. Nothing here needs a quorum.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tenure_proto::etcdserverpb::AlarmType;

use super::activity::Activity;
use crate::metrics::Grpc;
use crate::node::{DatabaseSize, Members, Node};
use crate::peers::Peers;
use crate::problems::Problems;
use crate::raft::{Consensus, Impairment, View};
use crate::runtime::clock::Clock;

/// Precision of the times of revisions.
const TICK: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// A longer gap between two ticks means that the process was paused.
const TICK_GAP_MAX_MS: u64 = 3_000;
/// Time in which a member that was cut off or paused may still apply old revisions.
const CATCH_UP_MS: u64 = 2_000;

pub struct Monitor {
    pub(super) view: Arc<View>,
    consensus: Consensus,
    members: Members,
    peers: Peers,
    clock: Arc<dyn Clock>,
    grpc: Arc<Grpc>,
    quota_bytes: Option<u64>,
    compacts_when_full: bool,
    activity: Mutex<Activity>,
    problems: Arc<Problems>,
}

impl Monitor {
    pub fn new(node: &Node, grpc: Arc<Grpc>, problems: Arc<Problems>) -> Monitor {
        Monitor {
            view: node.view.clone(),
            consensus: node.consensus.clone(),
            members: node.members.clone(),
            peers: node.peers.clone(),
            clock: node.clock.clone(),
            grpc,
            quota_bytes: node.quota.bytes_max(),
            compacts_when_full: node.quota.compacts_when_full(),
            activity: Mutex::default(),
            problems,
        }
    }

    /// Records this member's activity until `stop` completes.
    pub async fn record_until(self: Arc<Self>, stop: impl Future<Output = ()>) {
        tokio::select! {
            () = stop => {}
            () = self.record_leaders() => {}
            () = self.record_revisions() => {}
            () = self.record_samples() => {}
        }
    }

    async fn record_leaders(&self) {
        let mut leadership = self.consensus.leadership();
        loop {
            self.activity.lock().record_leader(self.clock.unix_ms(), self.leader());
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Records the time of each tick's revision, or 0 (unknown) while this member may be behind.
    async fn record_revisions(&self) {
        let mut previous_ms = self.clock.now_ms();
        let mut caught_up_at_ms = 0;
        loop {
            // A member that catches up applies revisions long after they were written.
            let now_ms = self.clock.now_ms();
            if self.leader().is_none() || now_ms - previous_ms > TICK_GAP_MAX_MS {
                caught_up_at_ms = now_ms + CATCH_UP_MS;
            }
            previous_ms = now_ms;

            let unix_ms = if now_ms >= caught_up_at_ms { self.clock.unix_ms() } else { 0 };
            let revision = self.view.machine().revision().0;
            self.activity.lock().record_revision(unix_ms, revision);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Samples the requests and the size of the data every [`SAMPLE_INTERVAL_MS`]. Never returns.
    async fn record_samples(&self) {
        loop {
            let started_ms = self.clock.now_ms();
            tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS)).await;

            let calls = self.grpc.take_prompt_calls();
            let interval_ms = self.clock.now_ms() - started_ms;
            let data_bytes = DatabaseSize::of(&self.view.machine()).total;
            self.activity.lock().record_sample(self.clock.unix_ms(), interval_ms, &calls, data_bytes);
        }
    }

    /// Returns the leader, unless this member has lost it.
    fn leader(&self) -> Option<u64> {
        let leadership = *self.consensus.leadership().borrow();
        leadership.leader.filter(|_| !leadership.lost)
    }

    /// Builds the body of `/ui/activity`.
    pub(super) fn activity(&self) -> Value {
        self.activity.lock().to_json()
    }

    /// Returns the time of each revision in Unix milliseconds, or 0 if it is unknown.
    pub(super) fn times(&self, revisions: &[i64]) -> Vec<u64> {
        let activity = self.activity.lock();
        revisions.iter().map(|revision| activity.time_of(*revision)).collect()
    }

    /// Builds the body of `/ui/status`. Takes an election timeout if a member does not respond.
    pub(super) async fn status(&self) -> Value {
        let applied_indexes = self.problems.responding_members().await;
        let members = self.members.list().into_iter().map(|member| {
            json!({
                "id": member.id.to_string(),
                "name": member.name,
                "client_urls": member.client_urls,
                "learner": member.is_learner,
                "applied": applied_indexes.iter().find(|(id, _)| *id == member.id).map(|(_, index)| index),
            })
        });
        let members: Value = members.collect();

        let voters: Vec<u64> = self.consensus.roster().voters().collect();
        let is_missing = |voter: &&u64| applied_indexes.iter().all(|(id, _)| id != *voter);
        let missing: Value = voters.iter().filter(is_missing).map(u64::to_string).collect();

        // The console has its own message for a missing leader.
        let problem =
            self.consensus.health().borrow().impairment.filter(|problem| *problem != Impairment::NoLeader);
        let leaderless_since = self.activity.lock().leaderless_since();
        let leader = self.leader();

        let machine = self.view.machine();
        // Member 0 and type `None` are wildcards.
        let alarms = machine.alarms().list(0, AlarmType::None).into_iter().map(
            |alarm| json!({ "member": alarm.member_id.to_string(), "alarm": alarm.alarm().as_str_name() }),
        );
        let size = DatabaseSize::of(&machine);
        json!({
            "unix_ms": self.clock.unix_ms(),
            "version": env!("CARGO_PKG_VERSION"),
            "cluster": self.peers.cluster().0.to_string(),
            "member": self.peers.local_id().0.to_string(),
            "leader": leader.map(|id| id.to_string()),
            "leaderless_since_unix_ms": leaderless_since,
            "problem": problem.map(|problem| problem.to_string()),
            "members": members,
            "quorum": { "voters": voters.len(), "needed": voters.len() / 2 + 1, "missing": missing },
            "alarms": alarms.collect::<Value>(),
            "data_bytes": size.total,
            "compactable_bytes": if self.compacts_when_full { size.total - size.live } else { 0 },
            "quota_bytes": self.quota_bytes,
        })
    }
}
