//! Tests the comparison of history between members. A record that was changed on one member raises
//! the CORRUPT alarm for that member. Writes, deletions and compactions never raise it.

use std::time::Duration;

use tenure_disk::store::{Store, StoreOptions};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, eventually};
use tenure_proto::etcdserverpb::*;
use tenure_state::{RecordId, Records, Write};
use tonic::transport::Channel;

use super::support::TIMEOUT;

const AGREED: &str = "corruption check passed";

async fn kv(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::connect(cluster.members[member].endpoint()).await.unwrap()
}

async fn put(client: &mut KvClient<Channel>, key: String, value: String) -> i64 {
    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    client.put(put).await.unwrap().into_inner().header.unwrap().revision
}

async fn alarms(cluster: &Cluster, member: usize) -> Vec<AlarmMember> {
    let mut client = MaintenanceClient::connect(cluster.members[member].endpoint()).await.unwrap();
    client.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms
}

/// Changes the value of the record at that revision in a stopped member's store.
fn corrupt_record(cluster: &Cluster, member: usize, revision: i64) {
    let dir = cluster.members[member].launch.data_dir.join("state");
    let store = Store::open(&dir, StoreOptions::default()).unwrap();
    let position = RecordId { main: revision, sub: 0, tombstone: false };
    let bytes = store.record(position).unwrap().expect("it holds the record").to_vec();
    let corrupted = String::from_utf8_lossy(&bytes).replace("right", "wrong").into_bytes();
    assert!(corrupted != bytes && corrupted.len() == bytes.len());

    let applied = store.applied().unwrap();
    store.write(vec![Write::Record { at: position, bytes: corrupted.into() }], applied).unwrap();
    store.sync().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes too long for the default run"]
async fn corrupted_record_raises_alarm_for_its_member() {
    // Five members, so that a majority remains when one is stopped.
    let mut cluster = Cluster::start_with(5, &["--corrupt-check-time", "1s"]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 5;
    let mut client = kv(&cluster, leader).await;
    let mut revision = 0;
    for number in 0..100 {
        revision = put(&mut client, format!("key {number}"), format!("right {number}")).await;
    }

    cluster.wait_until_caught_up(follower).await;
    let member = cluster.status(follower).await.unwrap().header.unwrap().member_id;
    cluster.members[follower].stop();
    corrupt_record(&cluster, follower, revision - 50);
    cluster.members[follower].restart();

    // Members do not compare history again once they have agreed on it, but a new leader does. This
    // must also work if the changed member is elected.
    cluster.members[leader].stop();
    let new_leader = cluster.leader_other_than(Some(leader)).await;

    let expected = vec![AlarmMember { member_id: member, alarm: AlarmType::Corrupt as i32 }];
    let raised = async {
        while alarms(&cluster, new_leader).await != expected {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, raised).await.expect("the alarm was not raised");
    let logs: String = cluster.members.iter().map(|server| server.log()).collect();
    assert!(
        logs.contains("history differs between members (this member differs from the majority)"),
        "{logs}"
    );

    let mut client = kv(&cluster, new_leader).await;
    let result = client.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await;
    assert!(
        result.unwrap_err().message().contains("corrupt cluster"),
        "writes are rejected while the alarm is raised"
    );
}

/// Members compact at different times, and some lag behind. Neither counts as a difference.
#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn load_and_compaction_raise_no_alarm() {
    let cluster = Cluster::start_with(3, &["--corrupt-check-time", "100ms"]);
    let leader = cluster.leader().await;
    let mut clients = Vec::new();
    for member in 0..3 {
        clients.push(kv(&cluster, member).await);
    }

    for round in 0..30 {
        let writes = clients.iter().cloned().enumerate().map(|(member, mut client)| async move {
            let mut revision = 0;
            for number in 0..20 {
                revision = put(&mut client, format!("key {member} {number}"), format!("value {round}")).await;
            }
            let delete = DeleteRangeRequest {
                key: format!("key {member} {}", round % 20).into(),
                ..Default::default()
            };
            client.delete_range(delete).await.unwrap();
            revision
        });
        let latest = futures::future::join_all(writes).await.into_iter().max().unwrap();

        // Alternates between the latest revision and one far behind it.
        let revision = if round % 2 == 0 { latest } else { latest - 30 };
        let compaction = CompactionRequest { revision, physical: false };
        let outcome = clients[round % 3].compact(compaction).await;
        assert!(outcome.is_ok() || round % 2 == 1, "{outcome:?}");
    }

    let last = put(&mut clients[0], "last".into(), "one".into()).await;
    let agreed = format!("\"revision\":{last},\"members\":2");
    eventually("all agree at the end", TIMEOUT, || {
        let logs: String = cluster.members.iter().map(|server| server.log()).collect();
        logs.lines().any(|line| line.contains(AGREED) && line.contains(&agreed)).then_some(())
    });
    assert_eq!(alarms(&cluster, leader).await, []);
    let logs: String = cluster.members.iter().map(|server| server.log()).collect();
    assert!(!logs.contains("history differs") && !logs.contains("differed"), "{logs}");
}
