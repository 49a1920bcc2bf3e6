//! A member catches up over a link on which one message takes longer than a ping may.

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::PutRequest;

use crate::ONE_AT_A_TIME;
use crate::network::Network;

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn member_catches_up_from_the_log() {
    assert_eq!(count_snapshots_to_catch_up(&[]).await, 0);
}

#[tokio::test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn member_catches_up_from_one_snapshot() {
    assert_eq!(count_snapshots_to_catch_up(&["--snapshot-count=5", "--snapshot-catchup-bytes=1"]).await, 1);
}

async fn count_snapshots_to_catch_up(flags: &[&str]) -> usize {
    let _guard = ONE_AT_A_TIME.lock().await;
    let network = Network::new(3).unwrap();
    let mut cluster = Cluster::configured(3, |member, launch| {
        launch.host = network.address(member);
        launch.wrapper = ["ip", "netns", "exec", &network.namespace(member)].map(String::from).into();
        launch.extra_flags.extend(flags.iter().map(ToString::to_string));
    });
    cluster.start_all();
    let leader = cluster.leader().await;
    let distant = (leader + 1) % 3;
    cluster.members[distant].stop();

    // The small writes give the leader time to purge its log.
    let mut kv = KvClient::connect(cluster.members[leader].endpoint()).await.unwrap();
    for bytes in [1_400_000; 2].into_iter().chain([1; 100]) {
        let value = vec![1; bytes].into();
        kv.put(PutRequest { key: "key".into(), value, ..Default::default() }).await.unwrap();
    }

    network.narrow(distant, "3mbit");
    cluster.members[distant].spawn();
    cluster.wait_until_caught_up(distant).await;
    cluster.members[distant].latest_log().matches("receiving a snapshot").count()
}
