//! Empty members found a cluster only together, and a majority does after `tenure init`.

use serde_json::json;
use tenure_harness::{Cluster, Server, free_port, get};
use tenure_state::level::LATEST;

use super::stand_in::StandIn;
use super::support::{WAITING, call, header, init, wait_for_log};

#[test]
fn initialized_cluster_enables_all_features_before_last_member_joins() {
    let mut cluster = Cluster::prepared(3, &[]);
    init(&cluster.members[0]);
    cluster.start_members(&[0, 1]);
    call(&cluster.members[0], "/v3/auth/role/add", &json!({"name": "shop"}));
    let (_, metrics) = get(cluster.members[0].launch.client_port, "/metrics");
    assert!(metrics.contains(&format!("\ntenure_feature_level {LATEST}\n")));

    cluster.members[1].kill();
    cluster.members[2].restart();
    assert_eq!(call(&cluster.members[2], "/v3/auth/role/list", &json!({}))["roles"], json!(["shop"]));
}

#[test]
fn empty_majority_names_the_missing_member_and_serves_probes() {
    let mut cluster = Cluster::prepared(3, &[]);
    let metrics = free_port();
    let awaited = cluster.members[2].launch.peer_url();
    cluster.members[1].spawn();
    let founder = &mut cluster.members[0];
    founder.launch.extra_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"));

    founder.spawn();
    wait_for_log(founder, WAITING);
    let parts = [WAITING, &awaited, "tenure init"];
    assert!(founder.log().lines().any(|line| parts.iter().all(|part| line.contains(part))));
    assert!(get(metrics, "/livez").0.starts_with("HTTP/1.1 200"));
    assert!(get(metrics, "/health").0.starts_with("HTTP/1.1 503"));
    founder.stop();
    assert!(founder.log().contains("received SIGTERM"));

    cluster.start_members(&[0, 2]);
    cluster.members[1].wait_until_ready();
    assert_eq!(header(&cluster.members[1])["revision"], "1");
}

#[test]
fn each_founding_with_the_same_flags_draws_another_cluster_id() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size);
        let first = header(&cluster.members[0])["cluster_id"].take();
        cluster.members.iter_mut().for_each(Server::kill);
        cluster.members.iter().for_each(|member| std::fs::remove_dir_all(&member.launch.data_dir).unwrap());

        cluster.start_all();

        let ids: Vec<_> = cluster.members.iter().map(|member| header(member)["cluster_id"].take()).collect();
        assert!(ids.iter().all(|id| *id == ids[0] && *id != first), "{first} and then {ids:?}");
    }
}

#[test]
fn founding_needs_a_majority_in_the_state_new() {
    const WAIT: &str = "--initial-cluster-state=wait";
    let mut cluster = Cluster::prepared(3, &[WAIT]);
    cluster.members[0].launch.extra_flags.clear();
    cluster.members.iter_mut().for_each(Server::spawn);
    wait_for_log(&cluster.members[0], "is waiting for its cluster");

    cluster.members[1].stop();
    cluster.members[1].launch.extra_flags.clear();
    cluster.members[1].spawn();
    cluster.members.iter_mut().for_each(Server::wait_until_ready);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn founder_killed_during_registration_can_restart() {
    let mut cluster = Cluster::prepared(3, &[]);

    // Member 2 responds without joining, which lets member 0 create its log.
    StandIn::start(&cluster.members[2], LATEST, LATEST);
    init(&cluster.members[0]);
    cluster.members[0].spawn();
    wait_for_log(&cluster.members[0], "starting for the first time");

    // Member 0 learns the incarnation but cannot store it, so it never confirms the registration.
    let obstacle = cluster.members[0].launch.data_dir.join("INCARNATIONS.new");
    std::fs::create_dir(&obstacle).unwrap();
    cluster.members[1].spawn();
    wait_for_log(&cluster.members[0], "cannot write INCARNATIONS");
    cluster.members[1].kill();

    std::fs::remove_dir(obstacle).unwrap();
    cluster.members[1].restart();
}
