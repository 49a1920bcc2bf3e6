//! Tests a real node on a log whose disk fails on demand. The member reports the failure and stops
//! accepting writes. After the disk works again, everything that was acknowledged is there at its
//! revision.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::store::{Memory, Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions};
use tenure_disk::{FakeDisk, Loss};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenured::metrics::Meters;
use tenured::node::{Error, Node, Pace, Retention, Rules, Settings};
use tenured::peers::Peers;
use tenured::raft::Unavailable;
use tenured::runtime::clock::SystemClock;
use tenured::transport::net::Tcp;

const MEMBER: MemberId = MemberId(7);

fn settings() -> Settings {
    Settings {
        member: MEMBER,
        token: "etcd-cluster".into(),
        name: "alone".into(),
        client_urls: vec!["http://127.0.0.1:2379".into()],
        dns_names: None,
        founders: BTreeMap::from([(MEMBER.0, vec!["http://127.0.0.1:2380".into()])]),
        heartbeat: Duration::from_millis(100),
        election: Duration::from_secs(1),
        snapshot_entries: 1_000,
        kept_entries: 100,
        kept_bytes: u64::MAX,
        pre_vote: true,
        membership: Rules { strict: true, learners_max: 1 },
        feature_level_max: tenure_state::level::LATEST,
        revision_skip: tenure_state::raise::Skip::Clock,
        leader_priority: 0,
        lessor: tenure_state::LessorLimits::default(),
        sweep: Pace { keys_per_step: 1_000, step_delay: Duration::from_millis(1) },
        record_bytes_max: 1 << 20,
        recent_change_bytes_max: 16 << 20,
        request_bytes_max: 1 << 20,
        quota_bytes_max: None,
        data_memory_bytes: u64::MAX,
        watch_memory_bytes: usize::MAX,
        retention: Retention::Everything,
        compact_when_full: false,
        event_history: true,
        watch_progress_interval: Duration::from_mins(10),
        corruption_check_interval: Duration::ZERO,
        first_proposal_number: 1,
        readiness: tenured::process::readiness::Readiness::default(),
        meters: Meters::unregistered(),
    }
}

async fn start(disk: &FakeDisk, dir: &Path) -> Node {
    let store = Store::open(&dir.join("state"), StoreOptions::default()).unwrap();
    start_with(settings(), disk, store).await
}

async fn start_with(settings: Settings, disk: &FakeDisk, store: Store) -> Node {
    let options =
        WalOptions { segment_bytes: 1 << 16, first_segment_bytes: 1 << 14, ..WalOptions::default() };
    let wal = Wal::open(Arc::new(disk.clone()), Path::new("/log"), options).unwrap();
    let peers = Peers::new(ClusterId(1), MEMBER, Arc::new(Tcp::default()), Duration::from_secs(1));

    let node = Node::start(settings, Arc::new(SystemClock::start()), peers, wal, store).await.unwrap();
    node.ready(MEMBER).await.unwrap();
    node
}

async fn put(node: &Node, number: usize) -> Result<i64, Error> {
    let put = PutRequest {
        key: format!("key{number}").into(),
        value: vec![b'v'; 200].into(),
        ..Default::default()
    };
    let written =
        node.writer.write(Command { operation: Some(Operation::Put(put)), ..Default::default() }).await?;
    Ok(written.revision.0)
}

async fn revision_of(node: &Node, number: usize) -> Option<i64> {
    let get = RangeRequest { key: format!("key{number}").into(), ..Default::default() };
    let (response, _) = node.reader.range(None, &get).await.unwrap();
    response.kvs.first().map(|kv| kv.mod_revision)
}

/// Writes until the disk fails. Returns the revisions of the acknowledged writes, and the error of
/// the first failed one.
async fn write_until_failure(node: &Node) -> (Vec<i64>, Error) {
    let mut acknowledged = Vec::new();
    loop {
        match put(node, acknowledged.len()).await {
            Ok(revision) => acknowledged.push(revision),
            Err(error) => return (acknowledged, error),
        }
        assert!(acknowledged.len() < 10_000, "the disk never failed");
    }
}

async fn assert_stops_and_recovers(break_disk: impl Fn(&FakeDisk), loss: Loss) {
    let disk = FakeDisk::default();
    let dir = tempfile::tempdir().unwrap();
    let node = start(&disk, dir.path()).await;
    put(&node, 0).await.unwrap();

    break_disk(&disk);
    let (acknowledged, error) = write_until_failure(&node).await;
    assert_eq!(error, Error::Unavailable(Unavailable::Stopped), "after {} writes", acknowledged.len());
    assert!(!acknowledged.is_empty(), "some writes succeed before the failure");
    assert!(node.consensus.failure().is_some(), "the member reports its failure");
    assert_eq!(put(&node, 0).await, Err(Error::Unavailable(Unavailable::Stopped)), "later writes fail");
    node.stop().await;

    disk.cut_power(loss);
    let node = start(&disk, dir.path()).await;
    for (number, revision) in acknowledged.iter().enumerate().skip(1) {
        assert_eq!(revision_of(&node, number).await, Some(*revision), "key{number}");
    }

    let next = put(&node, 99_999).await.unwrap();
    assert!(next > *acknowledged.last().unwrap(), "no revision is used twice");
    node.stop().await;
}

#[tokio::test]
async fn failed_sync_stops_member_without_data_loss() {
    assert_stops_and_recovers(|disk| disk.fail_sync_after(20), Loss::Everything).await;
}

#[tokio::test]
async fn full_disk_stops_member_without_data_loss() {
    assert_stops_and_recovers(|disk| disk.limit_space(Some(100_000)), Loss::Everything).await;
}

#[tokio::test]
async fn dead_disk_stops_member_without_data_loss() {
    assert_stops_and_recovers(|disk| disk.fail_after(50), Loss::Everything).await;
}

#[tokio::test]
async fn short_writes_are_completed() {
    let disk = FakeDisk::default();
    let dir = tempfile::tempdir().unwrap();
    let node = start(&disk, dir.path()).await;

    disk.limit_writes(Some(100));
    for number in 0..50 {
        put(&node, number).await.unwrap();
    }
    node.stop().await;

    disk.cut_power(Loss::Everything);
    let node = start(&disk, dir.path()).await;
    for number in 0..50 {
        assert!(revision_of(&node, number).await.is_some(), "key{number}");
    }
    node.stop().await;
}

#[tokio::test]
async fn replayed_entries_are_not_purged_before_the_store_is_synced() {
    let disk = FakeDisk::default();
    let memory = Memory::default();
    let start_after_power_cut = |kept_bytes| {
        memory.cut_power(0);
        disk.cut_power(Loss::Everything);
        let store = Store::in_memory(&memory, StoreOptions::default());
        start_with(Settings { kept_bytes, ..settings() }, &disk, store)
    };

    let node = start_after_power_cut(u64::MAX).await;
    let revision = put(&node, 0).await.unwrap();
    for number in 1..50 {
        put(&node, number).await.unwrap();
    }
    node.stop().await;

    // This start replays the whole log, which exceeds its new limit.
    let node = start_after_power_cut(1_000).await;
    let purged = async {
        while node.consensus.progress().purged == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), purged).await.expect("the log is purged");
    put(&node, 50).await.unwrap();
    node.stop().await;

    let node = start_after_power_cut(u64::MAX).await;
    assert_eq!(revision_of(&node, 0).await, Some(revision));
    node.stop().await;
}
