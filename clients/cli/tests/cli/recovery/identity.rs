//! Copies, moves, stale lists, returning hosts and explicit founding, on real members.

use std::process::Command;

use tenure_harness::free_port;

use super::mistakes::assert_exits;
use super::*;
use crate::doctor::expect_findings;
use crate::fixture::{run_err, tenure};

const WAIT: &str = "--initial-cluster-state=wait";
pub const REPLACED: &str = "a cluster that a recovery has replaced";

fn unstarted() -> Server {
    Cluster::prepared(1, &[]).members.remove(0)
}

fn hex_id(member: &Server) -> String {
    format!("{:x}", cluster_id(member).parse::<u64>().unwrap())
}

fn list(members: &[&Server]) -> Option<String> {
    let entries = members.iter().map(|member| format!("{}={}", member.launch.name, member.launch.peer_url()));
    Some(entries.collect::<Vec<_>>().join(","))
}

fn data_dir(member: &Server) -> String {
    format!("--data-dir={}", member.launch.data_dir.display())
}

/// Returns the clusters that `tenure doctor` finds through `member`.
fn clusters(member: &Server) -> Value {
    let output = tenure(&["doctor", "-o", "json", "--endpoints", &member.endpoint()]);
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["clusters"].take()
}

/// Returns a stopped member, and another host with a copy of its directory.
fn original_and_copy() -> (Server, Server) {
    let mut original = Cluster::start(1).members.remove(0);
    original.stop();

    let copy = unstarted();
    let copied =
        Command::new("cp").arg("-R").args([&original.launch.data_dir, &copy.launch.data_dir]).status();
    assert!(copied.unwrap().success());
    (original, copy)
}

/// Restores a survivor's own data as a cluster of one. Returns the warnings of the restore.
fn continue_alone(survivor: &mut Server, flags: &[&str]) -> String {
    survivor.stop();
    let backup = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    run_ok(&["snapshot", "save", backup.to_str().unwrap(), &data_dir(survivor)]);

    let warnings = restore_in_place(survivor, &backup, flags);
    survivor.launch.initial_cluster = None;
    survivor.restart();
    warnings
}

#[test]
fn copy_of_a_running_member_never_serves_unless_it_is_recovered() {
    let (mut original, mut copy) = original_and_copy();
    original.restart();
    assert_exits(&mut copy, &["is a copy", &original.launch.peer_url()]);

    original.kill();
    assert_exits(&mut copy, &["is a copy"]);

    restart_with(&mut copy, &[FORCE]);
    restart_with(&mut copy, &[]);
}

#[test]
fn moved_member_reports_its_returning_former_host_and_keeps_serving() {
    let (mut former, mut moved) = original_and_copy();
    moved.restart();
    run_ok(&["put", "key", "new", "--endpoints", &moved.endpoint()]);
    moved.stop();
    moved.restart();
    former.restart();

    let finding = eventually("the other process is reported", TIMEOUT, || {
        moved.latest_log().lines().find(|line| line.contains("both can grant")).map(str::to_owned)
    });
    assert!(finding.contains(&former.launch.peer_url()), "{finding}");
    run_ok(&["put", "key", "newer", "--endpoints", &moved.endpoint()]);
}

#[test]
fn copy_whose_flags_list_its_stopped_original_is_refused() {
    let (original, mut copy) = original_and_copy();
    copy.launch.name = "second".to_owned();
    copy.launch.initial_cluster = list(&[&original, &copy]);

    assert_exits(&mut copy, &["lists m0 as another member"]);
}

#[test]
fn moved_member_serves_and_grows_once_its_address_is_updated() {
    let (_, mut moved) = original_and_copy();
    moved.restart();
    let endpoint = moved.endpoint();
    expect_findings(&endpoint, &[], &["stale-peer-urls"]);

    let mut second = unstarted();
    second.launch.name = "second".to_owned();
    second.launch.initial_cluster = list(&[&moved, &second]);
    let added = tenure(&[
        "member",
        "add",
        "second",
        "--peer-urls",
        &second.launch.peer_url(),
        "--endpoints",
        &endpoint,
    ]);
    assert!(String::from_utf8_lossy(&added.stderr).contains("tenure member update m0"), "{added:?}");
    second.spawn();
    assert_waits(&second, "tenure member update");

    run_ok(&["member", "update", "m0", "--peer-urls", &moved.launch.peer_url(), "--endpoints", &endpoint]);
    second.wait_until_ready();
    let findings = expect_findings(&endpoint, &[], &["even-voters", "stale-initial-cluster"]);
    assert!(findings.contains(second.launch.initial_cluster.as_ref().unwrap()), "{findings}");
}

#[tokio::test]
async fn seed_invites_members_whose_lists_lack_it() {
    let original = Server::start();
    client(&original).put("key", "value", 0).await;
    let mut members = Cluster::prepared(3, &[]).members;
    restore_in_place(&members[2], &save(&original), &[]);
    members[2].spawn();
    assert_waits(&members[2], "is waiting for a quorum");

    let stale = format!("{},m2=http://127.0.0.1:{}", list(&[&members[0], &members[1]]).unwrap(), free_port());
    members[..2].iter_mut().for_each(|member| member.launch.initial_cluster = Some(stale.clone()));
    start_all(&mut members[..2]);

    assert_eq!(client(&members[0]).get_all().await.count, 1);
}

#[test]
fn replaced_members_stay_stopped_even_after_a_second_recovery() {
    let mut members = Cluster::start(3).members;
    let old_id = hex_id(&members[0]);
    members[1..].iter_mut().for_each(Server::kill);

    for lost in [1, 2] {
        continue_alone(&mut members[0], &[]);
        assert_exits(&mut members[lost], &[REPLACED]);
        assert!(!members[lost].latest_log().contains("ready to serve"));
    }

    members[0].kill();
    for member in &mut members[1..] {
        assert_exits(member, &[REPLACED]);
        std::fs::remove_file(member.launch.data_dir.join("REPLACED")).unwrap();
    }
    start_all(&mut members[1..]);
    assert_eq!(hex_id(&members[1]), old_id);
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_that_joined_a_recovery_stops_the_running_predecessor() {
    let mut members = Cluster::start(3).members;
    let backup = save(&members[0]);
    members[1..].iter().for_each(Server::freeze);
    destroy(&mut members[..1]);

    // Only the member that starts empty has a former address. It must remember across a restart.
    let mut seed = unstarted();
    seed.launch.name = "seed".to_owned();
    seed.launch.initial_cluster = list(&[&seed, &members[0]]);
    restore_in_place(&seed, &backup, &[]);
    seed.spawn();
    restart_with(&mut members[0], &[WAIT]);
    restart_with(&mut members[0], &[WAIT]);

    members[1..].iter().for_each(Server::resume);
    for member in &mut members[1..] {
        assert_eq!(member.wait_for_exit(), Some(1));
        assert!(member.latest_log().contains(REPLACED));
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn second_restore_of_a_backup_stops_the_members_of_the_first() {
    let mut members = Cluster::start(3).members;
    let backup = save(&members[0]);
    destroy(&mut members);
    restore_in_place(&members[0], &backup, &[]);
    start_all(&mut members);

    members[1].kill();
    members[2].freeze();
    destroy(&mut members[..1]);
    restore_in_place(&members[0], &backup, &[]);
    members[0].launch.initial_cluster = None;
    members[0].restart();

    assert_exits(&mut members[1], &[REPLACED]);
    members[2].resume();
    assert_eq!(members[2].wait_for_exit(), Some(1));
    assert!(members[2].latest_log().contains(REPLACED));
    token(&members[0]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn rehearsal_is_reported_and_leaves_production_running() {
    let mut members = Cluster::start(3).members;
    let old_id = hex_id(&members[0]);
    members[1..].iter_mut().for_each(Server::kill);
    continue_alone(&mut members[0], &["--rehearsal"]);

    // One former member alone is a leftover, and not a cluster that must be recovered.
    members[1].spawn();
    expect_findings(
        &members[1].endpoint(),
        &[],
        &["different-clusters", "foreign-cluster", "member-waiting"],
    );

    start_all(&mut members[2..]);
    expect_findings(&members[0].endpoint(), &[], &["foreign-cluster"]);
    token(&members[1]);

    let both = ["different-clusters", "member-unreachable", "foreign-cluster"];
    let findings = expect_findings(&members[1].endpoint(), &[], &both);
    assert!(!findings.contains("member replace"), "{findings}");
    let found = clusters(&members[1]);
    assert_eq!(
        [&found[0]["origin"], &found[1]["origin"], &found[1]["source"]],
        ["flags", "restore", &old_id]
    );
}

#[test]
fn unstarted_member_does_not_hide_a_quorum_from_a_seed() {
    let running = Server::start();
    let mut added = unstarted();
    run_ok(&[
        "member",
        "add",
        "m0",
        "--peer-urls",
        &added.launch.peer_url(),
        "--endpoints",
        &running.endpoint(),
    ]);

    restore_in_place(&added, &save(&running), &[]);
    assert_exits(&mut added, &["still has a quorum"]);
}

#[test]
fn replaces_stops_a_cluster_other_than_that_of_the_backup() {
    let backup = save(&Server::start());
    let mut members = Cluster::start(2).members;
    let other_id = hex_id(&members[0]);
    members.iter_mut().for_each(Server::kill);

    let restore = ["snapshot", "restore", backup.to_str().unwrap(), "--replaces", "production"];
    assert!(run_err(&restore).1.contains("hexadecimal"));

    let warnings = restore_in_place(&members[0], &backup, &["--replaces", &other_id]);
    assert!(warnings.contains("is not the backup's cluster"), "{warnings}");
    members[0].launch.initial_cluster = None;
    members[0].restart();
    assert_exits(&mut members[1], &[REPLACED]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn restore_replaces_a_cluster_that_has_replaced_that_member_since_the_backup() {
    let mut members = Cluster::start(3).members;
    let backup = save(&members[0]);
    destroy(&mut members[..1]);
    eventually("the replacement", TIMEOUT, || {
        let replace = ["member", "replace", &members[0].launch.name, "--endpoints", &members[1].endpoint()];
        tenure(&replace).status.success().then_some(())
    });
    restart_with(&mut members[0], &[WAIT]);
    members.iter_mut().for_each(Server::kill);

    restore_in_place(&members[0], &backup, &[]);
    members[0].launch.initial_cluster = None;
    members[0].restart();
    assert_exits(&mut members[1], &[REPLACED]);
}

#[test]
fn waiting_members_get_a_cluster_only_from_init() {
    let mut members = Cluster::prepared(3, &[WAIT]).members;
    members[2].launch.initial_cluster = None;
    members.iter_mut().for_each(Server::spawn);
    members.iter().for_each(|member| assert_waits(member, "is waiting for its cluster"));

    members[0].stop();
    run_ok(&["init", &data_dir(&members[0])]);
    members[0].spawn();
    members.iter_mut().for_each(Server::wait_until_ready);
    let found = clusters(&members[2]);
    assert!(found[0]["origin"] == "init" && found[0]["keys"] == 0, "{found}");
    assert!(run_err(&["init", &data_dir(&members[0])]).1.contains("is not empty"));

    // Another `init` does not outvote the last member with data.
    destroy(&mut members[..2]);
    run_ok(&["init", &data_dir(&members[0])]);
    members[..2].iter_mut().for_each(Server::spawn);
    assert_waits(&members[0], "has the data of cluster");
}

#[test]
fn init_enables_authentication_before_the_first_client() {
    let mut server = unstarted();
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "password-of-root").unwrap();
    let recover = format!("--recover-root={}", password.path().display());
    server.launch.extra_flags = vec![recover, "--initial-auth=root-certificate".to_owned()];

    run_ok(&["init", &data_dir(&server), "--admin=backup"]);
    assert!(run_ok(&["init", &data_dir(&server), "--admin=backup"]).contains("initialized already"));
    assert!(run_err(&["init", &data_dir(&server), "--auth"]).1.contains("is not empty"));
    server.restart();
    let refusal = call(&server, "/v3/kv/range", r#"{"key": "aw=="}"#);
    assert!(refusal.to_string().contains("user name is empty"), "{refusal}");
    let users = run_ok(&["user", "ls", "--user=root:password-of-root", "--endpoints", &server.endpoint()]);
    assert!(users.contains("backup"), "{users}");
}

#[test]
fn restore_where_a_member_has_moved_stops_its_cluster_unless_it_is_a_rehearsal() {
    let mut members = Cluster::start(2).members;
    let backup = save(&members[0]);
    let mut moved = unstarted();
    let update = ["member", "update", "m0", "--peer-urls", &moved.launch.peer_url()];
    run_ok(&[&update[..], &["--endpoints", &members[1].endpoint()]].concat());
    members.iter_mut().for_each(Server::kill);

    restore_in_place(&moved, &backup, &["--rehearsal"]);
    moved.restart();
    members[1].spawn();
    expect_findings(&moved.endpoint(), &[], &["foreign-cluster"]);
    assert!(members[1].is_running());

    moved.kill();
    restore_in_place(&moved, &backup, &[]);
    moved.restart();
    assert_eq!(members[1].wait_for_exit(), Some(1));
    assert!(members[1].latest_log().contains(REPLACED));
}

#[test]
fn undeclared_copy_does_not_stop_the_cluster_that_takes_over_its_host() {
    let production = Cluster::start(2).members;
    let copy = restored(&save(&production[0]), &[]);
    let flags = ["--peer-urls", &copy.launch.peer_url(), "--endpoints", &production[0].endpoint()];

    let (_, error) = run_err(&[&["member", "update", "m1"], &flags[..]].concat());
    assert!(error.contains("would stop this cluster's members"), "{error}");

    run_ok(&[&["member", "add", "third"], &flags[..]].concat());
    expect_findings(&copy.endpoint(), &[], &["foreign-cluster"]);
    production.iter().for_each(|member| _ = token(member));
}
