//! A majority of the founders is a complete cluster, and a minority waits.

use serde_json::json;
use tenure_harness::{Cluster, free_port, get};

use super::support::{WAITING, call, wait_for_log};

#[test]
fn new_cluster_enables_all_features_before_last_member_joins() {
    let mut cluster = Cluster::prepared(3, &[]);
    cluster.start_members(&[0, 1]);
    call(&cluster.members[0], "/v3/auth/role/add", &json!({"name": "shop"}));
    let session = call(&cluster.members[0], "/v1/sessions/open", &json!({"ttl": 60}));
    assert_eq!(session["tracks_acquisitions"], true, "{session}");

    cluster.members[1].kill();
    cluster.members[2].restart();
    assert_eq!(call(&cluster.members[2], "/v3/auth/role/list", &json!({}))["roles"], json!(["shop"]));
}

#[test]
fn waiting_founder_logs_missing_peers_and_serves_probes() {
    let mut cluster = Cluster::prepared(3, &[]);
    let metrics = free_port();
    let awaited = cluster.members[1].launch.peer_url();
    let founder = &mut cluster.members[0];
    founder.launch.extra_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"));

    founder.spawn();
    wait_for_log(founder, WAITING);
    assert!(founder.log().lines().any(|line| line.contains(WAITING) && line.contains(&awaited)));
    assert!(get(metrics, "/livez").0.starts_with("HTTP/1.1 200"));
    assert!(get(metrics, "/health").0.starts_with("HTTP/1.1 503"));
    founder.stop();
    assert!(founder.log().contains("received SIGTERM"));

    cluster.start_members(&[0, 1]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn founder_killed_during_registration_can_restart() {
    let mut cluster = Cluster::prepared(3, &[]);

    // Member 2 responds without founding anything, which lets member 0 create its log.
    cluster.members[2].launch.extra_flags.push("--initial-cluster-state=existing".to_owned());
    cluster.members[0].spawn();
    wait_for_log(&cluster.members[0], WAITING);
    cluster.members[2].spawn();
    wait_for_log(&cluster.members[0], "starting for the first time");
    if cluster.members[2].is_running() {
        cluster.members[2].kill();
    }

    // Member 0 learns the incarnation but cannot store it, so it never confirms the registration.
    let obstacle = cluster.members[0].launch.data_dir.join("INCARNATIONS.new");
    std::fs::create_dir(&obstacle).unwrap();
    cluster.members[1].spawn();
    wait_for_log(&cluster.members[0], "cannot write INCARNATIONS");
    cluster.members[1].kill();

    std::fs::remove_dir(obstacle).unwrap();
    cluster.members[1].restart();
}
