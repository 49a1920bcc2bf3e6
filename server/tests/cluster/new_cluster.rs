//! Tests `--force-new-cluster`. Two of three members are lost with their disks, and the third
//! continues as a cluster of one with everything that was acknowledged. New members can then be
//! added, and leaving the flag in place does not remove them.

use std::time::Duration;

use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::{MemberAddRequest, PutRequest, RangeRequest, RangeResponse};

use super::support::members;

const TIMEOUT: Duration = Duration::from_secs(90);
const KEYS: usize = 200;
const FLAG: &str = "--force-new-cluster";

async fn put(endpoint: &str, key: &str) {
    let put = PutRequest { key: key.to_owned().into(), value: "value".into(), ..PutRequest::default() };
    KvClient::connect(endpoint.to_owned()).await.unwrap().put(put).await.unwrap();
}

async fn get_all(endpoint: &str) -> RangeResponse {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    KvClient::connect(endpoint.to_owned()).await.unwrap().range(all).await.unwrap().into_inner()
}

/// Adds a member to the survivor's cluster and starts it.
async fn add_member(cluster: &mut Cluster, survivor: usize) -> usize {
    let number = cluster.prepare_member(&[survivor], &[]);
    let peer_urls = vec![cluster.members[number].launch.peer_url()];
    let mut client = ClusterClient::connect(cluster.members[survivor].endpoint()).await.unwrap();
    client.member_add(MemberAddRequest { peer_urls, is_learner: false }).await.unwrap();
    cluster.members[number].restart();
    number
}

/// Creates a cluster of three with keys, stops one member with `stop`, and destroys the other two.
async fn destroy_all_but_one(stop: fn(&mut tenure_harness::Server)) -> (Cluster, usize) {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    for number in 0..KEYS {
        put(&cluster.members[leader].endpoint(), &format!("key {number:03}")).await;
    }

    let survivor = (leader + 1) % 3;
    cluster.wait_until_caught_up(survivor).await;
    stop(&mut cluster.members[survivor]);
    for lost in (0..3).filter(|member| *member != survivor) {
        cluster.members[lost].kill();
        std::fs::remove_dir_all(&cluster.members[lost].launch.data_dir).unwrap();
    }
    (cluster, survivor)
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn forced_cluster_keeps_data_and_accepts_new_members() {
    let (mut cluster, survivor) = destroy_all_but_one(tenure_harness::Server::kill).await;
    let endpoint = cluster.members[survivor].endpoint();
    cluster.members[survivor].launch.extra_flags.push(FLAG.to_owned());
    cluster.members[survivor].restart();

    let log = cluster.members[survivor].latest_log();
    assert!(log.contains("made this member the only member of its cluster"), "{log}");
    assert_eq!(get_all(&endpoint).await.count, KEYS as i64, "all keys are kept");
    assert_eq!(members(&cluster, survivor).await.len(), 1);
    put(&endpoint, "afterwards").await;

    let newcomer = add_member(&mut cluster, survivor).await;
    let copied = tokio::time::timeout(TIMEOUT, async {
        while get_all(&cluster.members[newcomer].endpoint()).await.count != KEYS as i64 + 1 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    copied.await.expect("the new member did not catch up");

    // The flag is still set, as in a unit file that was not changed back.
    cluster.members[survivor].stop();
    cluster.members[survivor].restart();
    let log = cluster.members[survivor].latest_log();
    assert!(log.contains("was already applied at an earlier start and is ignored"), "{log}");
    assert_eq!(members(&cluster, survivor).await.len(), 2, "the new member is not forgotten");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn force_new_cluster_works_after_graceful_stop() {
    let (mut cluster, survivor) = destroy_all_but_one(tenure_harness::Server::stop).await;
    let endpoint = cluster.members[survivor].endpoint();
    cluster.members[survivor].launch.extra_flags.push(FLAG.to_owned());
    cluster.members[survivor].restart();
    assert_eq!(get_all(&endpoint).await.count, KEYS as i64);

    // Without the flag, the member remains a cluster of one.
    cluster.members[survivor].stop();
    cluster.members[survivor].launch.extra_flags.clear();
    cluster.members[survivor].restart();
    put(&endpoint, "afterwards").await;
    assert_eq!(members(&cluster, survivor).await.len(), 1);
}

#[test]
fn force_new_cluster_fails_without_data() {
    let mut cluster = Cluster::prepared(3, &[FLAG]);
    cluster.members[0].spawn();
    assert_eq!(cluster.members[0].wait_for_exit(), Some(1));

    let log = cluster.members[0].latest_log();
    let last: serde_json::Value =
        serde_json::from_str(log.lines().last().unwrap()).expect("the last line is JSON");
    assert!(last["msg"].as_str().unwrap().contains("has none; set --data-dir"), "{last}");
}
