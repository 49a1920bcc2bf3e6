//! Builds this member's status from memory, without its disk, Raft or other members.
//!
//! Anybody may read the status, so it holds only facts that `/metrics` and `/readyz` show too. The
//! facts that the console needs before a login are added only while this member serves the console.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tenure_problems::members;
use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::internal::MemberFacts;
use tenure_proto::majority;
use tenure_proto::tenure::v1::MemberStatus;
use tenure_proto::tenure::v1::member_status::{Member, Quorum};

use super::facts::origin_of;
use super::jobs::Jobs;
use crate::config::Config;
use crate::metrics::Meters;
use crate::node::{DatabaseSize, Levels, Node, View};
use crate::peers::Peers;
use crate::process::readiness::Readiness;
use crate::raft::{Consensus, Impairment};
use crate::runtime::clock::Clock;

pub struct StatusReader {
    view: Arc<View>,
    consensus: Consensus,
    peers: Peers,
    levels: Levels,
    readiness: Readiness,
    meters: Arc<Meters>,
    clock: Arc<dyn Clock>,
    started_unix_ms: u64,
    quota_bytes: u64,
    has_console: bool,
    responses: AtomicU64,
    /// 0 while this member has a leader.
    leaderless_since_unix_ms: AtomicU64,
}

/// Returns the status of a member whose node does not run yet.
pub fn status_before_node(readiness: &Readiness) -> MemberStatus {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    MemberStatus { version, waiting: readiness.reason(), ..MemberStatus::default() }
}

impl StatusReader {
    pub fn new(node: &Node, config: &Config) -> StatusReader {
        StatusReader {
            view: node.view.clone(),
            consensus: node.consensus.clone(),
            peers: node.peers.clone(),
            levels: node.levels.clone(),
            readiness: node.readiness.clone(),
            meters: node.meters.clone(),
            clock: node.clock.clone(),
            started_unix_ms: node.clock.unix_ms().saturating_sub(node.clock.now_ms()),
            quota_bytes: node.quota.bytes_max().unwrap_or(0),
            has_console: config.http.has_console(),
            responses: AtomicU64::new(0),
            leaderless_since_unix_ms: AtomicU64::new(0),
        }
    }

    /// Records the time of each loss of the leader, until consensus stops.
    pub async fn follow_leader(&self) {
        let mut leadership = self.consensus.leadership();
        while leadership.wait_for(|leadership| leadership.lost).await.is_ok() {
            self.leaderless_since_unix_ms.store(self.clock.unix_ms(), Ordering::Relaxed);
            let _ = leadership.wait_for(|leadership| !leadership.lost).await;
            self.leaderless_since_unix_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the status. What only the disk can tell comes from the latest `facts` and `jobs`.
    pub fn read(&self, facts: MemberFacts, jobs: &Jobs) -> MemberStatus {
        let base = status_before_node(&self.readiness);
        let is_serving = base.waiting.is_none();

        let unix_ms = self.clock.unix_ms();
        let leadership = *self.consensus.leadership().borrow();
        let impairment = self.consensus.health().borrow().impairment;
        let impairment = impairment.filter(|impairment| is_serving && *impairment != Impairment::NoLeader);

        // A disk that hangs also stops the sampling of the facts.
        let facts = MemberFacts { disk_wait_s: self.meters.leaders.disk_wait_s(), ..facts };
        let (keys, size) = {
            let machine = self.view.machine();
            (machine.index().live_keys() as u64, DatabaseSize::of(&machine))
        };

        let status = MemberStatus {
            cluster: self.peers.cluster().0,
            member: self.peers.local_id().0,
            unix_ms,
            started_unix_ms: self.started_unix_ms,
            response_number: self.responses.fetch_add(1, Ordering::Relaxed) + 1,
            has_leader: !leadership.lost,
            leader_unreachable: self.meters.leaders.unreachable.get() > 0.0,
            impairment: impairment.map(|impairment| impairment.to_string()).unwrap_or_default(),
            disk_wait_ms: (facts.disk_wait_s * 1e3) as u64,
            keys,
            data_bytes: size.total,
            quota_bytes: self.quota_bytes,
            file_bytes: facts.store_file_bytes + facts.log_file_bytes,
            problem_codes: members::own_codes(facts, unix_ms as f64 / 1e3),
            jobs_overdue: jobs.overdue,
            jobs_failed: jobs.failed,
            level: self.levels.current(),
            level_limit: self.levels.limit(),
            level_supported: tenure_state::level::LATEST,
            origin: Some(origin_of(self.peers.timeline())),
            members: self.members(),
            ..base
        };
        if !self.has_console {
            return status;
        }

        MemberStatus {
            quorum: Some(self.quorum()),
            leader: leadership.leader.filter(|_| !leadership.lost).unwrap_or(0),
            leaderless_since_unix_ms: self.leaderless_since_unix_ms.load(Ordering::Relaxed),
            // Member 0 and type `None` are wildcards.
            alarms: self.view.machine().alarms().list(0, AlarmType::None),
            ..status
        }
    }

    fn members(&self) -> Vec<Member> {
        let listed: Vec<_> = self.view.machine().members().iter().cloned().collect();
        let describe = |tenure_state::Member { id, name, client_urls, is_learner, .. }| {
            let member = Member { id, connected: self.is_connected(id), ..Member::default() };
            if self.has_console {
                Member { name, client_urls, learner: is_learner, ..member }
            } else {
                member
            }
        };
        listed.into_iter().map(describe).collect()
    }

    fn quorum(&self) -> Quorum {
        let voters: Vec<u64> = self.consensus.roster().voters().collect();
        Quorum {
            voters: voters.len() as u32,
            needed: majority(voters.len()) as u32,
            missing: voters.into_iter().filter(|voter| !self.is_connected(*voter)).collect(),
        }
    }

    fn is_connected(&self, member: u64) -> bool {
        member == self.peers.local_id().0 || self.peers.is_connected(member)
    }
}
