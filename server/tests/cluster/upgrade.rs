//! Upgrades a cluster of an earlier release member by member while clients write through all
//! members. Old and new servers must hold the same history, and the feature level is raised once
//! the last member is new. `TENURE_EARLIER` names the earlier `tenured`.

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, earlier_program, eventually};
use tenure_proto::etcdserverpb::{HashKvRequest, PutRequest};
use tenure_state::level::LATEST;

use super::mixed_versions::known_level;
use super::support::{TIMEOUT, channel};

/// Logged by the leader when it raises the level.
const RAISED: &str = "feature level of the cluster; members of earlier versions can no longer join it";

/// Puts different keys through all members at the same time. All puts must succeed.
async fn write_through_all(cluster: &Cluster, phase: &str) {
    let writers = (0..cluster.members.len()).map(|member| {
        let mut client = KvClient::new(channel(cluster, member));
        async move {
            for number in 0..tenure_harness::size(10, 100) {
                let key = format!("{phase}/{member}/{number}").into();
                client.put(PutRequest { key, value: "value".into(), ..Default::default() }).await.unwrap();
            }
        }
    });
    futures::future::join_all(writers).await;
}

/// Waits until all members have caught up, and compares their hashes.
async fn assert_equal_hashes(cluster: &Cluster) {
    let mut hashes = Vec::new();
    for member in 0..cluster.members.len() {
        cluster.wait_until_caught_up(member).await;
        let mut client = MaintenanceClient::new(channel(cluster, member));
        let response = client.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        hashes.push((response.header.unwrap().revision, response.hash, response.compact_revision));
    }

    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "members differ: {hashes:?}");
}

/// Returns whether the cluster has the level of this version.
fn is_level_raised(cluster: &Cluster) -> bool {
    let line = format!(r#""{RAISED}","feature_level":{LATEST}"#);
    cluster.members.iter().any(|member| member.log().contains(&line))
}

fn wait_until_raised(cluster: &Cluster) {
    eventually("the feature level is raised", TIMEOUT, || is_level_raised(cluster).then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn rolling_upgrade_from_earlier_release_keeps_state_equal() {
    let earlier = earlier_program();
    let mut cluster = Cluster::prepared(3, &[]);
    let current = cluster.members[0].launch.program.clone();
    for member in &mut cluster.members {
        member.launch.program = earlier.clone();
    }
    cluster.start_all();
    let has_lower_level = known_level(&cluster).await < LATEST;
    write_through_all(&cluster, "before").await;

    for member in 0..3 {
        assert!(
            !(has_lower_level && is_level_raised(&cluster)),
            "raised while a member was of the earlier release"
        );
        cluster.members[member].stop();
        cluster.members[member].launch.program = current.clone();
        cluster.members[member].restart();
        write_through_all(&cluster, &format!("upgraded {member}")).await;
        assert_equal_hashes(&cluster).await;
    }

    tokio::task::block_in_place(|| wait_until_raised(&cluster));
    write_through_all(&cluster, "raised").await;
    assert_equal_hashes(&cluster).await;

    // The level must survive restarts, both in the log and in the store.
    for member in &mut cluster.members {
        member.stop();
        member.restart();
    }
    write_through_all(&cluster, "restarted").await;
    assert_equal_hashes(&cluster).await;

    cluster.members[0].stop();
    cluster.members[0].launch.program = earlier;
    if has_lower_level {
        // An earlier server can no longer join, and says what to do.
        cluster.members[0].spawn();
        assert_ne!(cluster.members[0].wait_for_exit(), Some(0));
        let log = cluster.members[0].latest_log();
        assert!(log.contains("upgrade this member") || log.contains("this version does not know"), "{log}");
    } else {
        cluster.members[0].restart();
        write_through_all(&cluster, "rolled back").await;
        assert_equal_hashes(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_raises_its_feature_level() {
    let cluster = Cluster::start(3);
    tokio::task::block_in_place(|| wait_until_raised(&cluster));
    write_through_all(&cluster, "raised").await;
    assert_equal_hashes(&cluster).await;
}
