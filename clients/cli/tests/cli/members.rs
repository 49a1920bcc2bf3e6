//! Tests the subcommands that act on members: `member replace`, names instead of IDs, and the
//! warning of `move-leader`.

use std::fs;

use serde_json::Value;
use tenure_harness::{Cluster, Server, eventually, free_port};

use crate::fixture::{TIMEOUT, run_err, run_ok, tenure};

/// Runs a command line, which may start with `tenure`, against member 0.
fn run(cluster: &Cluster, line: &str) -> String {
    let words = shell_words::split(line.trim().trim_start_matches("tenure ")).unwrap();
    let endpoint = cluster.members[0].endpoint();
    run_ok(&words.iter().map(String::as_str).chain(["--endpoints", &endpoint]).collect::<Vec<_>>())
}

/// Runs a command line against member 0, and checks that it fails with `code` and says `reason`.
fn assert_fails(cluster: &Cluster, line: &str, code: i32, reason: &str) {
    let endpoint = cluster.members[0].endpoint();
    let (found, stderr) = run_err(&line.split(' ').chain(["--endpoints", &endpoint]).collect::<Vec<_>>());
    assert!(found == code && stderr.contains(reason), "{line}: {found}: {stderr}");
}

/// Returns the entry of `member ls` that has the peer URL of `member`, or null.
fn listed(cluster: &Cluster, member: usize) -> Value {
    let members: Vec<Value> = serde_json::from_str(&run(cluster, "member ls -o json")).unwrap();
    let peer_url = cluster.members[member].launch.peer_url();
    members.into_iter().find(|member| member["peerUrls"][0] == peer_url).unwrap_or_default()
}

/// Starts three members and writes a key.
fn cluster_with_key() -> Cluster {
    let cluster = Cluster::start(3);
    run(&cluster, "put kept yes");
    cluster
}

fn lose_disk(member: &mut Server) {
    member.kill();
    fs::remove_dir_all(&member.launch.data_dir).unwrap();
}

fn assert_rejoins(member: &mut Server) {
    member.restart();
    assert!(run_ok(&["get", "kept", "--endpoints", &member.endpoint()]).contains("yes"));
}

fn assert_start_refused(member: &mut Server, reason: &str) {
    member.spawn();
    assert_eq!(member.wait_for_exit(), Some(1));
    assert!(member.latest_log().contains(reason), "{}", member.latest_log());
}

#[test]
fn replaced_member_rejoins_with_unchanged_flags_and_its_old_data_is_refused() {
    let mut cluster = cluster_with_key();
    let old_id = listed(&cluster, 2)["id"].as_str().unwrap().to_owned();

    // An orchestrator restarts the member on a new disk before anybody has replaced it.
    cluster.members[2].kill();
    cluster.members[2].launch.data_dir.set_extension("new");
    assert_start_refused(&mut cluster.members[2], &format!("tenure member replace {old_id}"));
    let printed = run(&cluster, "member replace m2");
    assert!(printed.contains(&format!("member {old_id} replaced by")), "{printed}");

    cluster.members[2].launch.data_dir.set_extension("");
    assert_start_refused(&mut cluster.members[2], "was removed from the cluster");

    cluster.members[2].launch.data_dir.set_extension("new");
    assert_rejoins(&mut cluster.members[2]);
    assert_ne!(listed(&cluster, 2)["id"], old_id);

    // Once the replacement votes, the cluster tolerates a failure again.
    let is_promoted = |member: &Server| member.log().contains("promoted a new member");
    eventually("the promotion", TIMEOUT, || cluster.members.iter().any(is_promoted).then_some(()));
    cluster.members[1].stop();
    run(&cluster, "put after yes");
}

#[test]
fn member_that_loses_its_disk_again_while_joining_is_replaced_by_id() {
    let mut cluster = cluster_with_key();
    lose_disk(&mut cluster.members[2]);
    run(&cluster, "member replace m2");
    let id = listed(&cluster, 2)["id"].as_str().unwrap().to_owned();

    // At another port, the member registers with the others but never receives their log.
    let member = &mut cluster.members[2];
    member.launch.extra_flags.push(format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()));
    member.spawn();
    let incarnations = cluster.members[0].launch.data_dir.join("INCARNATIONS");
    eventually("the registration", TIMEOUT, || fs::read_to_string(&incarnations).ok()?.find(&id));
    lose_disk(&mut cluster.members[2]);
    cluster.members[2].launch.extra_flags.clear();

    assert_start_refused(&mut cluster.members[2], &format!("tenure member replace {id}"));
    assert_fails(&cluster, "member replace m2", 1, &format!("{id} at http"));
    run(&cluster, &format!("member replace {id}"));
    assert_rejoins(&mut cluster.members[2]);
}

#[test]
fn interrupted_replacement_is_completed_by_the_printed_step() {
    let mut cluster = cluster_with_key();
    lose_disk(&mut cluster.members[2]);
    let plan = run(&cluster, "member replace m2 --dry-run");
    let steps: Vec<&str> = plan.lines().filter(|line| line.starts_with("  tenure ")).collect();
    assert_eq!(listed(&cluster, 2)["name"], "m2");

    run(&cluster, steps[0]);
    assert_fails(&cluster, "member replace m2", 1, "to complete an interrupted replacement");
    assert_start_refused(&mut cluster.members[2], "tenure member add");

    run(&cluster, steps[1]);
    assert_rejoins(&mut cluster.members[2]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn refused_replacement_changes_nothing() {
    let mut cluster = Cluster::start_with(3, &["--strict-reconfig-check=false"]);
    let before = run(&cluster, "member ls");
    let taken = cluster.members[1].launch.peer_url();

    assert_fails(&cluster, "member replace m2 --force", 1, "it still responds");
    assert_fails(&cluster, "member replace m9", 1, "member not found");
    cluster.members[2].stop();
    assert_fails(&cluster, "member replace m2 --peer-urls nowhere", 2, "nowhere");
    assert_fails(&cluster, &format!("member replace m2 --peer-urls {taken}"), 1, "belongs to member m1");

    cluster.members[1].stop();
    assert_fails(&cluster, "member replace m2 --force", 3, "needs a quorum");

    cluster.members[1].restart();
    assert_eq!(run(&cluster, "member ls"), before);
}

#[test]
fn replacement_moves_to_other_urls_and_refuses_the_old_log() {
    let mut cluster = Cluster::prepared(3, &[]);
    let wal_dir = cluster.members[2].launch.data_dir.with_extension("wal");
    cluster.members[2].launch.extra_flags.push(format!("--wal-dir={}", wal_dir.display()));
    cluster.start_all();
    run(&cluster, "put kept yes");

    lose_disk(&mut cluster.members[2]);
    cluster.members[2].launch.peer_port = free_port();
    let printed =
        run(&cluster, &format!("member replace m2 --peer-urls {}", cluster.members[2].launch.peer_url()));
    let (_, initial_cluster) = printed.trim_end().split_once("--initial-cluster ").unwrap();
    cluster.members[2].launch.initial_cluster = shell_words::split(initial_cluster).unwrap().pop();

    assert_start_refused(&mut cluster.members[2], "contains the Raft log of an earlier member");
    fs::remove_dir_all(wal_dir).unwrap();
    assert_rejoins(&mut cluster.members[2]);
}

#[test]
fn member_subcommands_accept_names() {
    let mut cluster = Cluster::start(1);
    let learner = cluster.prepare_member(&[0], &[]);
    let peer_url = cluster.members[learner].launch.peer_url();
    run(&cluster, &format!("member add m1 --learner --peer-urls {peer_url}"));
    cluster.members[learner].restart();

    run(&cluster, &format!("member update m1 --peer-urls {peer_url},http://127.0.0.2:{}", free_port()));
    assert_eq!(listed(&cluster, learner)["peerUrls"].as_array().unwrap().len(), 2);

    let promote = ["member", "promote", "m1", "--endpoints", &cluster.members[0].endpoint()];
    eventually("the learner to be ready", TIMEOUT, || tenure(&promote).status.success().then_some(()));
    assert_eq!(listed(&cluster, learner)["learner"], false);

    run(&cluster, "member remove m1");
    assert!(listed(&cluster, learner).is_null());
}

#[test]
fn move_leader_warns_only_if_priorities_will_reverse_it() {
    let mut cluster = Cluster::prepared(2, &["--max-feature-level=10", "--election-timeout=2000"]);
    cluster.members[0].launch.extra_flags.push("--leader-priority=7".to_owned());
    cluster.start_all();
    let endpoint = cluster.members[0].endpoint();
    let warning = |name| {
        let output = eventually("the transfer", TIMEOUT, || {
            Some(tenure(&["move-leader", name, "--endpoints", &endpoint]))
                .filter(|output| output.status.success())
        });
        String::from_utf8(output.stderr).unwrap()
    };

    assert_eq!(warning("m0"), "");
    assert!(warning("m1").contains("will be reversed: m0 has a higher --leader-priority"));
    assert_eq!(warning("m0"), "");

    let status = eventually("the feature level", TIMEOUT, || {
        let statuses: Value = serde_json::from_str(&run(&cluster, "endpoint status -o json")).unwrap();
        Some(statuses[0].clone()).filter(|status| status["featureLevel"] == 10)
    });
    assert_eq!(status["tenureVersion"], env!("CARGO_PKG_VERSION"));
    assert_eq!([&status["leaderPriority"], &status["featureLevelLimit"]], [7, 10]);
    let table = run(&cluster, "endpoint status");
    assert!(table.split_whitespace().rev().take(2).eq(["10", env!("CARGO_PKG_VERSION")]), "{table}");
}

#[test]
fn member_whose_ports_are_open_is_replaced_only_with_force() {
    let mut cluster = cluster_with_key();
    cluster.members[2].kill();
    // Like a member whose certificate is refused, this listener never reports a status.
    let _listener = std::net::TcpListener::bind(("127.0.0.1", cluster.members[2].launch.peer_port)).unwrap();

    assert_fails(&cluster, "member replace m2", 1, "still accepts connections");
    assert_eq!(listed(&cluster, 2)["name"], "m2");
    run(&cluster, "member replace m2 --force --dry-run");
}
