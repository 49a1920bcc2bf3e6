//! Runs the recipes' conformance suite for stores against a complete member in this process, with
//! its log on disk. The in-memory server passes the same suite.

use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::Files;
use tenure_disk::store::{Memory, Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions};
use tenure_harness::conformance;
use tenure_proto::etcdserverpb::CompactionRequest;
use tenure_proto::internal::{Command, command::Operation};
use tenured::metrics::Meters;
use tenured::node::{Node, Pace, Retention, Rules, Settings};
use tenured::peers::Peers;
use tenured::runtime::clock::SystemClock;
use tenured::transport::net::Tcp;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

fn settings(member: MemberId) -> Settings {
    Settings {
        member,
        token: "alone".into(),
        name: "m".into(),
        client_urls: vec!["http://127.0.0.1:1".into()],
        dns_names: None,
        founders: [(member.0, vec!["http://127.0.0.1:2".to_owned()])].into(),
        heartbeat: ELECTION_TIMEOUT / 10,
        election: ELECTION_TIMEOUT,
        snapshot_entries: 1_000,
        kept_entries: 100,
        kept_bytes: u64::MAX,
        pre_vote: true,
        membership: Rules { strict: true, learners_max: 1 },
        feature_level_max: tenure_state::level::LATEST,
        revision_skip: tenure_state::raise::Skip::Clock,
        leader_priority: 0,
        lessor: tenure_state::LessorLimits::default(),
        sweep: Pace { keys_per_step: 16, step_delay: Duration::from_millis(10) },
        record_bytes_max: usize::MAX,
        recent_change_bytes_max: 16 << 20,
        request_bytes_max: 1 << 20,
        quota_bytes_max: None,
        data_memory_bytes: u64::MAX,
        watch_memory_bytes: usize::MAX,
        retention: Retention::Everything,
        compact_when_full: false,
        event_history: true,
        watch_progress_interval: Duration::from_secs(2),
        corruption_check_interval: Duration::ZERO,
        first_proposal_number: 1,
        readiness: tenured::process::readiness::Readiness::default(),
        meters: Meters::unregistered(),
    }
}

#[tokio::test]
async fn node_passes_store_conformance_suite() {
    let home = tempfile::tempdir().unwrap();
    let member = MemberId(0xa1);
    let wal = Wal::open(Arc::new(Files), &home.path().join("wal"), WalOptions::default()).unwrap();
    let store = Store::in_memory(&Memory::default(), StoreOptions::default());
    let peers = Peers::new(ClusterId(1), member, Arc::new(Tcp::default()), ELECTION_TIMEOUT);
    let clock = Arc::new(SystemClock::start());
    let node = Node::start(settings(member), clock, peers, wal, store).await.unwrap();
    node.ready(member).await.unwrap();

    let writer = node.writer.clone();
    let compact = async |revision| {
        let operation = Operation::Compact(CompactionRequest { revision, physical: false });
        writer.write(Command { operation: Some(operation), ..Command::default() }).await.unwrap();
    };

    conformance::check_conformance(node.local_store(), compact).await;
    node.stop().await;
}
