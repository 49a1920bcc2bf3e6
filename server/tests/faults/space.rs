//! Disk use follows the data: while history is compacted, on a nearly full disk, and beside a
//! follower whose disk hangs.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tenure_disk::usage;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, Deadline, Server, eventually};
use tenure_proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, RangeRequest};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::ONE_AT_A_TIME;
use crate::network::run;
use crate::volume::Volume;

const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_mins(1);

/// Overwrites one key with an incompressible value of 1 MiB.
struct Writer {
    kv: KvClient<Channel>,
    value: Bytes,
    revision: i64,
}

impl Writer {
    async fn connect(server: &Server) -> Writer {
        // The period is longer than the window of the store's compression.
        let pattern: Vec<u8> = (0..MIB / 8).map(|_| rand::random()).collect();
        Writer {
            kv: KvClient::connect(server.endpoint()).await.unwrap(),
            value: pattern.repeat(8).into(),
            revision: 0,
        }
    }

    async fn write(&mut self, mib: u64) {
        for _ in 0..mib {
            let put = PutRequest { key: "key".into(), value: self.value.clone(), ..Default::default() };
            self.revision = self.kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
        }
    }

    async fn compact(&mut self, kept_mib: i64) {
        self.kv
            .compact(CompactionRequest { revision: self.revision - kept_mib, physical: false })
            .await
            .unwrap();
    }

    async fn assert_readable(&self, server: &Server) {
        let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
        let found =
            kv.range(RangeRequest { key: "key".into(), ..Default::default() }).await.unwrap().into_inner();
        assert_eq!(found.kvs[0].mod_revision, self.revision);
        assert!(found.kvs[0].value == self.value);
    }
}

fn start_with_store_on(volume: &Volume, home: &Path) -> Server {
    Server::start_configured(|launch| {
        launch.data_dir = volume.path().join("data");
        launch.extra_flags.push(format!("--wal-dir={}", home.join("wal").display()));
    })
}

async fn defragment(server: &Server) -> Result<(), Status> {
    let mut client = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    client.defragment(DefragmentRequest {}).await.map(drop)
}

fn metric(server: &Server, name: &str) -> u64 {
    let (_, page) = tenure_harness::get(server.launch.client_port, "/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    value.parse::<f64>().unwrap() as u64
}

fn wait_for_size(dir: &Path, mib_max: u64) {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let mib = usage::used_bytes(dir) / MIB;
        if mib <= mib_max {
            return;
        }
        assert!(deadline.pause(), "{} has {mib} MiB instead of at most {mib_max}", dir.display());
    }
}

#[tokio::test]
async fn defragment_returns_when_the_files_are_gone() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let mut server = Server::start();
    let mut writer = Writer::connect(&server).await;
    writer.write(20).await;
    writer.compact(0).await;

    defragment(&server).await.unwrap();
    let bytes = usage::used_bytes(&server.launch.data_dir.join("state"));
    assert!(bytes < 4 * MIB, "{bytes}");
    assert!(metric(&server, "tenure_store_disk_bytes").abs_diff(bytes) < MIB / 2);
    assert!(metric(&server, "tenure_log_disk_bytes") > 20 * MIB);

    server.kill();
    server.restart();
    writer.assert_readable(&server).await;
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn disk_use_follows_the_data_without_an_operator() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let server = Server::start();
    let store = server.launch.data_dir.join("state");
    let mut writer = Writer::connect(&server).await;

    // With much less history, all tables would be in one level, where merges free the space.
    writer.write(320).await;
    for _ in 0..25 {
        writer.write(40).await;
        writer.compact(320).await;
    }
    wait_for_size(&store, 2 * 320 + 128);
    wait_for_size(&server.launch.data_dir.join("wal"), 384);

    writer.compact(0).await;
    wait_for_size(&store, 130);
    writer.assert_readable(&server).await;
}

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn nearly_full_disk_is_reported_and_freed_by_a_compaction() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let home = tempfile::tempdir().unwrap();
    let volume = Volume::new(home.path()).unwrap();
    let mut server = start_with_store_on(&volume, home.path());
    let mut writer = Writer::connect(&server).await;
    writer.write(240).await;

    // A copy during these writes counts them as its overhead, which postpones the next copy.
    server.kill();
    server.restart();
    writer.kv = KvClient::connect(server.endpoint()).await.unwrap();
    eventually("the store's writes", TIMEOUT, || {
        (metric(&server, "tenure_store_pending_bytes") == 0).then_some(())
    });

    let filler_bytes = usage::available_bytes(volume.path()).unwrap().saturating_sub(40 * MIB).max(1);
    run("fallocate", &["-l", &filler_bytes.to_string(), volume.path().join("other").to_str().unwrap()])
        .unwrap();
    writer.compact(60).await;
    eventually("the metric", TIMEOUT, || {
        (metric(&server, "tenure_store_reclaim_failing") == 1).then_some(())
    });
    let refusal = defragment(&server).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
    assert!(refusal.message().contains("compact the history"), "{refusal}");

    writer.write(1).await;
    writer.compact(0).await;
    wait_for_size(&server.launch.data_dir, 10);
    eventually("the metric", TIMEOUT, || {
        (metric(&server, "tenure_store_reclaim_failing") == 0).then_some(())
    });
    writer.assert_readable(&server).await;
}

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn follower_with_a_hung_disk_does_not_fill_the_log_of_the_leader() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepared(3, &["--snapshot-catchup-bytes=1MiB", "--log-segment-bytes=8MiB"]);
    // Dropped before the cluster, because a process that waits for a stalled disk cannot be killed.
    let volume = Volume::new(home.path()).unwrap();
    cluster.members[2].launch.data_dir = volume.path().join("data");
    // The member with the volume must follow.
    cluster.members[0].launch.extra_flags.push("--leader-priority=1".to_owned());
    cluster.start_all();
    while cluster.leader().await != 0 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.wait_until_caught_up(2).await;
    let leader = &cluster.members[cluster.leader().await];
    let mut writer = Writer::connect(leader).await;

    volume.stall();
    for _ in 0..20 {
        writer.write(20).await;
        writer.compact(0).await;
    }
    wait_for_size(&leader.launch.data_dir.join("wal"), 340);

    volume.thaw();
    cluster.wait_until_caught_up(2).await;
    writer.assert_readable(&cluster.members[2]).await;
}

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn member_exits_when_its_store_fails_without_further_writes() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let home = tempfile::tempdir().unwrap();
    let volume = Volume::new(home.path()).unwrap();
    let mut server = start_with_store_on(&volume, home.path());
    let mut writer = Writer::connect(&server).await;

    // The log is on another disk, so this write is acknowledged.
    volume.fill();
    writer.write(1).await;
    assert_eq!(server.wait_for_exit(), Some(1));
    let log = server.log();
    assert!(log.contains("its file system has 0 MiB free") && !log.contains("FjallError"), "{log}");

    volume.free();
    server.restart();
    writer.assert_readable(&server).await;
}

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn leader_exits_when_its_log_is_full() {
    let _guard = ONE_AT_A_TIME.lock().await;
    let home = tempfile::tempdir().unwrap();
    let volume = Volume::new(home.path()).unwrap();
    let mut server = Server::start_with(&[&format!("--wal-dir={}", volume.path().join("wal").display())]);
    let mut writer = Writer::connect(&server).await;

    // The files that the log has prepared take some more writes.
    volume.fill();
    for _ in 0..50 {
        let _ = writer
            .kv
            .put(PutRequest { key: "key".into(), value: writer.value.clone(), ..Default::default() })
            .await;
    }
    drop(writer);

    assert_eq!(server.wait_for_exit(), Some(1));
    assert!(server.log().contains("No space left on device"), "{}", server.log());
}
