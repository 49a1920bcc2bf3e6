//! A member that lost its log stays out of its cluster, in every order of starts.

use std::fs;
use std::process::Command;

use serde_json::json;
use tenure_harness::{Cluster, Server};

use super::support::{WAITING, add_member, call, has_key, own_id, wait_for_any_log, wait_for_log, write_key};

fn wipe(member: &mut Server) {
    member.kill();
    fs::remove_dir_all(&member.launch.data_dir).unwrap();
}

fn begin_waiting(member: &mut Server) {
    member.spawn();
    wait_for_log(member, WAITING);
}

fn assert_refused(member: &mut Server) {
    assert_eq!(member.wait_for_exit(), Some(1));
    let log = member.latest_log();
    assert!(log.contains("has already been bootstrapped") && log.contains("member replace"), "{log}");
}

/// Grows a cluster from member 0, whose list names only itself, and wipes that member.
fn wipe_first_of_grown_cluster(flag: &str) -> Cluster {
    let mut cluster = Cluster::start(1);
    write_key(&cluster.members[0]);
    let added = add_member(&mut cluster);
    cluster.members[added].restart();

    wipe(&mut cluster.members[0]);
    cluster.members[0].launch.extra_flags.push(flag.to_owned());
    cluster
}

#[test]
fn wiped_first_member_of_a_grown_cluster_waits_once_it_is_called() {
    let mut cluster = wipe_first_of_grown_cluster("--initial-peer-wait=1m");
    cluster.members[0].spawn();
    wait_for_log(&cluster.members[0], "was called as a member of cluster");
}

#[test]
fn wiped_first_member_of_a_grown_cluster_exits_if_it_is_called_late() {
    let mut cluster = wipe_first_of_grown_cluster("--initial-peer-wait=0s");
    cluster.members[1].kill();
    cluster.members[0].restart();

    cluster.members[1].spawn();
    assert_refused(&mut cluster.members[0]);
    assert_recoverable(&mut cluster.members[1]);
}

#[test]
fn wiped_member_is_refused_and_can_be_replaced() {
    let mut cluster = Cluster::start(3);
    let id = own_id(&cluster.members[1]);
    assert!(!has_key(&cluster.members[2]));

    cluster.members[2].stop();
    write_key(&cluster.members[0]);
    cluster.members[0].kill();
    wipe(&mut cluster.members[1]);

    begin_waiting(&mut cluster.members[1]);
    cluster.members[2].spawn();
    assert_refused(&mut cluster.members[1]);

    cluster.members[0].restart();
    cluster.members[2].wait_until_ready();
    assert!(has_key(&cluster.members[2]));

    let urls = [cluster.members[1].launch.peer_url()];
    call(&cluster.members[0], "/v3/cluster/member/remove", &json!({"ID": id}));
    call(&cluster.members[0], "/v3/cluster/member/add", &json!({"peerURLs": urls}));
    cluster.members[1].restart();
    assert!(has_key(&cluster.members[1]));
}

#[test]
fn added_member_joins_without_initial_cluster_state() {
    let mut cluster = Cluster::start(1);
    write_key(&cluster.members[0]);
    let added = add_member(&mut cluster);

    cluster.members[added].launch.extra_flags.clear();
    cluster.members[added].restart();
    assert!(has_key(&cluster.members[added]));
}

#[test]
#[ignore = "takes too long for the default run"]
fn wiped_minority_is_refused_until_data_is_restored() {
    let mut cluster = Cluster::start(5);
    write_key(&cluster.members[2]);
    cluster.members.iter_mut().for_each(Server::kill);
    for member in &mut cluster.members[..2] {
        member.launch.data_dir.set_extension("empty");
        begin_waiting(member);
    }

    cluster.members[2].spawn();
    for member in &mut cluster.members[..2] {
        assert_refused(member);
        member.launch.data_dir.set_extension("");
    }
    cluster.start_members(&[0, 1]);
    assert!(has_key(&cluster.members[0]));
}

#[test]
fn added_member_that_lost_data_is_refused() {
    let mut cluster = Cluster::start(1);
    let added = add_member(&mut cluster);
    let member = &mut cluster.members[added];
    member.restart();
    member.kill();

    for lost in ["wal", "state", ""] {
        fs::remove_dir_all(member.launch.data_dir.join(lost)).unwrap();
        member.spawn();
        assert_refused(member);
    }
}

#[test]
fn wiped_majority_waits_for_the_intact_member_and_then_exits() {
    let mut cluster = Cluster::start(3);
    write_key(&cluster.members[0]);
    cluster.members[0].stop();
    cluster.members[1..].iter_mut().for_each(wipe);
    cluster.members[1..].iter_mut().for_each(begin_waiting);

    cluster.members[0].spawn();
    cluster.members[1..].iter_mut().for_each(assert_refused);
    assert_recoverable(&mut cluster.members[0]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn refounded_cluster_does_not_merge_with_the_original() {
    let mut cluster = Cluster::start(3);
    write_key(&cluster.members[0]);
    cluster.members.iter_mut().for_each(Server::kill);
    cluster.members.iter_mut().for_each(|member| _ = member.launch.data_dir.set_extension("empty"));
    cluster.start_all();

    cluster.members[0].kill();
    cluster.members[0].launch.data_dir.set_extension("");
    cluster.members[0].spawn();
    wait_for_log(&cluster.members[0], "belongs to cluster");
    assert!(!has_key(&cluster.members[1]));

    cluster.members[1..].iter_mut().for_each(Server::kill);
    assert_recoverable(&mut cluster.members[0]);
}

fn assert_recoverable(survivor: &mut Server) {
    survivor.stop();
    assert!(!survivor.latest_log().contains("ready to serve"));

    survivor.launch.extra_flags.push("--force-new-cluster".to_owned());
    survivor.restart();
    assert!(has_key(survivor));
}

/// Starts a follower from an older copy of its directory. Returns the leader and that follower.
async fn start_older_copy() -> (Cluster, usize, usize) {
    let mut cluster = Cluster::start_with(3, &["--election-timeout=5000"]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let data_dir = cluster.members[follower].launch.data_dir.clone();
    let copy = data_dir.with_extension("copy");
    cluster.members[follower].stop();
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().unwrap().success());

    // Without the third member, the write needs the follower's acknowledgement.
    cluster.members[follower].restart();
    cluster.members[(leader + 2) % 3].stop();
    write_key(&cluster.members[leader]);
    wipe(&mut cluster.members[follower]);
    fs::rename(copy, data_dir).unwrap();

    cluster.members[follower].spawn();
    (cluster, leader, follower)
}

fn assert_outdated(member: &mut Server) {
    member.spawn();
    assert_eq!(member.wait_for_exit(), Some(1));
    assert!(member.latest_log().contains("OUTDATED"));
}

#[tokio::test(flavor = "multi_thread")]
async fn older_copy_that_the_leader_has_exposed_stays_refused() {
    let (mut cluster, leader, follower) = start_older_copy().await;
    assert_eq!(cluster.members[follower].wait_for_exit(), Some(1));
    assert!(cluster.members[follower].latest_log().contains("the log has lost entry"));

    cluster.members[leader].freeze();
    assert_outdated(&mut cluster.members[follower]);
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_copy_stays_refused_if_it_is_killed_before_it_exits() {
    let (mut cluster, leader, follower) = start_older_copy().await;
    // The leader normally logs the loss first, but the follower may exit before it has responded.
    wait_for_any_log(&cluster, "had acknowledged");
    cluster.members[follower].kill();

    cluster.members[leader].freeze();
    assert_outdated(&mut cluster.members[follower]);
}
