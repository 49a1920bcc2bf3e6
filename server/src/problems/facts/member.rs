//! Metrics of this member's role and progress: its leader, its position in the log, and proposals
//! in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tenure_data::ids::{ClusterId, MemberId};
use tenure_proto::internal::MemberFacts;
use tenure_state::level::LATEST;
use tokio::sync::watch::Receiver;

use crate::config::ETCD_COMPATIBILITY_VERSION;
use crate::metrics::{Counter, Gauge, Meters, Registry};
use crate::node::{Leases, Levels, Node, Writer};
use crate::raft::{Consensus, Leadership};

pub const HAS_LEADER: (&str, &str) = ("etcd_server_has_leader", "Whether this member has a leader.");

pub struct MemberMetrics {
    leadership: Receiver<Leadership>,
    learner_flag: Arc<AtomicBool>,
    consensus: Consensus,
    writer: Writer,
    leases: Leases,
    levels: Levels,
    meters: Arc<Meters>,
    started_unix_ms: u64,
    feature_level: Gauge,
    lease_time_known: Gauge,
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    term: Gauge,
    last: Gauge,
    committed: Gauge,
    applied: Gauge,
    behind: Gauge,
    purged: Gauge,
    pending: Gauge,
    failed: Counter,
    dropped_log_lines: Counter,
}

impl MemberMetrics {
    pub fn new(node: &Node, registry: &Registry) -> MemberMetrics {
        register_info_metrics(node.peers.cluster(), node.peers.local_id(), registry);

        let gauge = |name, help| registry.gauge((name, help), &[]);
        gauge("tenure_feature_level_supported", "Highest feature level that this binary supports.")
            .set(f64::from(LATEST));
        gauge("tenure_feature_level_limit", "Highest feature level that --max-feature-level allows.")
            .set(f64::from(node.levels.limit()));
        gauge("tenure_leader_priority", "Value of --leader-priority.")
            .set(f64::from(node.consensus.priority()));

        MemberMetrics {
            leadership: node.consensus.leadership(),
            learner_flag: node.members.learner_flag(),
            consensus: node.consensus.clone(),
            writer: node.writer.clone(),
            leases: node.leases.clone(),
            levels: node.levels.clone(),
            meters: node.meters.clone(),
            started_unix_ms: node.clock.unix_ms().saturating_sub(node.clock.now_ms()),
            feature_level: gauge("tenure_feature_level", "Feature level of the cluster."),
            lease_time_known: gauge(
                "tenure_lease_time_known",
                "Whether this member's record of lease deadlines is complete. If a majority's records are \
                 incomplete at a leader election, leases may last up to one TTL longer.",
            ),
            has_leader: registry.gauge(HAS_LEADER, &[]),
            is_leader: gauge("etcd_server_is_leader", "Whether this member is the leader."),
            is_learner: gauge("etcd_server_is_learner", "Whether this member is a learner."),
            term: gauge("tenure_raft_term", "Current Raft term of this member."),
            last: gauge("tenure_raft_last_index", "Index of the last entry in this member's Raft log."),
            committed: gauge("etcd_server_proposals_committed_total", "Index of the last committed entry."),
            applied: gauge(
                "etcd_server_proposals_applied_total",
                "Index of the last entry applied by this member.",
            ),
            behind: gauge("tenure_apply_behind_entries", "Committed entries not yet applied by this member."),
            purged: gauge("tenure_raft_purged_index", "Index up to which the Raft log has been purged."),
            pending: gauge("etcd_server_proposals_pending", "In-flight proposals submitted by this member."),
            dropped_log_lines: registry.counter(
                ("tenure_log_lines_dropped_total", "Log lines dropped because an output was blocked."),
                &[],
            ),
            failed: registry.counter(
                ("etcd_server_proposals_failed_total", "Proposals that received no response in time."),
                &[],
            ),
        }
    }

    pub fn update(&self, facts: &mut MemberFacts) {
        let leadership = *self.leadership.borrow();
        let progress = self.consensus.progress();

        self.has_leader.set(f64::from(!leadership.lost));
        self.is_leader.set(f64::from(leadership.is_leader));
        self.is_learner.set(f64::from(self.learner_flag.load(Ordering::Relaxed)));
        self.feature_level.set(f64::from(self.levels.current()));
        self.term.set(leadership.term as f64);
        self.last.set(progress.last as f64);

        // The leader's committed index may arrive after the entry was applied.
        let committed = progress.committed.max(progress.applied);
        self.committed.set(committed as f64);
        self.applied.set(progress.applied as f64);
        self.behind.set((committed - progress.applied) as f64);
        self.purged.set(progress.purged as f64);

        self.pending.set(self.writer.in_flight() as f64);
        self.lease_time_known.set(f64::from(self.leases.record_status().complete));
        self.failed.absolute(self.writer.failures());
        self.dropped_log_lines.absolute(crate::process::logging::dropped_lines());

        facts.version = env!("CARGO_PKG_VERSION").to_owned();
        facts.level_supported = LATEST;
        facts.started_s = self.started_unix_ms as f64 / 1e3;
        facts.last_backup_s = self.meters.backups.last_sent.get();
        facts.last_legacy_refusal_s = self.meters.leases.last_legacy_refusal.get();
        facts.unapplied = committed - progress.applied;
    }
}

/// Sets the metrics that identify this member and never change.
fn register_info_metrics(cluster: ClusterId, member: MemberId, registry: &Registry) {
    let set_info = |name, help, label, value: &str| registry.gauge((name, help), &[(label, value)]).set(1.0);
    let (major_minor, _) =
        ETCD_COMPATIBILITY_VERSION.rsplit_once('.').unwrap_or((ETCD_COMPATIBILITY_VERSION, ""));

    set_info("etcd_server_id", "This member's id.", "server_id", &member.to_string());
    set_info(
        "etcd_server_version",
        "The etcd version that this server is compatible with.",
        "server_version",
        ETCD_COMPATIBILITY_VERSION,
    );
    set_info(
        "etcd_cluster_version",
        "The etcd version that the cluster is compatible with.",
        "cluster_version",
        &format!("{major_minor}.0"),
    );

    let descriptor = ("tenure_build_info", "Tenure version and cluster ID of this member.");
    let labels = [("version", env!("CARGO_PKG_VERSION")), ("cluster_id", &cluster.to_string())];
    registry.gauge(descriptor, &labels).set(1.0);
}
