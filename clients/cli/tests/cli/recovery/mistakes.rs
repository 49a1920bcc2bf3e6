//! An operator's mistakes in a recovery, on real members. `server/data/tests/model` combines them.

use super::identity::REPLACED;
use super::*;
use crate::fixture::run_err;

/// Returns a destroyed cluster of three, and two different backups of it.
async fn lost_cluster() -> (Vec<Server>, [TempPath; 2]) {
    let mut members = Cluster::start(3).members;
    let older = save(&members[0]);
    client(&members[0]).put("key", "value", 0).await;
    let newer = save(&members[0]);
    destroy(&mut members);
    (members, [older, newer])
}

fn endpoints(members: &[Server]) -> String {
    format!("--endpoints={}", members.iter().map(Server::endpoint).collect::<Vec<_>>().join(","))
}

pub fn assert_exits(member: &mut Server, texts: &[&str]) {
    member.spawn();
    assert_eq!(member.wait_for_exit(), Some(1));
    let log = member.latest_log();
    assert!(texts.iter().all(|text| log.contains(text)), "{log}");
}

#[tokio::test]
async fn restore_on_every_host_gives_one_cluster() {
    let (mut members, [_, backup]) = lost_cluster().await;
    members.iter().for_each(|member| drop(restore_in_place(member, &backup, &[])));

    start_all(&mut members[1..]);
    members[0].restart();
    for member in &members[1..] {
        assert_eq!(cluster_id(member), cluster_id(&members[0]));
        assert_eq!(history(member).await, history(&members[0]).await);
    }

    // A member that is restored once more has forgotten its votes.
    members[0].kill();
    restore_in_place(&members[0], &backup, &[]);
    members[0].spawn();
    assert_waits(&members[0], "still has a quorum");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn members_with_different_backups_wait_until_one_is_chosen() {
    let (mut members, backups) = lost_cluster().await;
    for (member, backup) in members.iter_mut().zip(&backups) {
        restore_in_place(member, backup, &["--initial-cluster-token=restored"]);
        member.spawn();
    }
    members[..2].iter().for_each(|member| assert_waits(member, "recovered from different data"));
    members[2].spawn();
    assert_waits(&members[2], "which has recovered data");

    let output = crate::fixture::tenure(&["doctor", &endpoints(&members)]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains("different data"), "{output:?}");
    let (_, error) = run_err(&["put", "key", "other", &endpoints(&members[..1])]);
    assert!(error.contains("different data"), "{error}");

    destroy(&mut members[..1]);
    members[0].restart();
    assert_eq!(client(&members[0]).get_all().await.count, 1);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn leftover_of_an_earlier_restore_stops_no_one() {
    let (mut members, [_, backup]) = lost_cluster().await;
    restore_in_place(&members[0], &backup, &[]);
    members[0].spawn();
    assert_waits(&members[0], "is waiting for a quorum");
    start_all(&mut members[1..]);
    let first_id = cluster_id(&members[2]);

    // The third member keeps running.
    destroy(&mut members[..2]);
    restore_in_place(&members[0], &backup, &[]);
    members[0].spawn();
    assert_waits(&members[0], "stop it and move its data directory aside");
    members[1].restart();
    assert_ne!(cluster_id(&members[1]), first_id);

    members[2].kill();
    assert_exits(&mut members[2], &[REPLACED]);
    client(&members[1]).put("still", "serving", 0).await;

    destroy(&mut members[2..]);
    members[2].restart();
    assert_eq!(client(&members[2]).get_all().await.count, 2);
}

#[tokio::test]
async fn recovered_member_starts_only_once_the_old_cluster_has_no_quorum() {
    const REFUSAL: [&str; 2] = ["still has a quorum", "tenure member replace"];
    let mut cluster = Cluster::start(3);
    let backup = save(&cluster.members[0]);
    let mut member = cluster.members.remove((cluster.leader().await + 1) % 3);
    member.kill();

    // Only the member's data names the others, as in a cluster that grew from this member.
    member.launch.initial_cluster = None;
    member.launch.extra_flags = vec![FORCE.to_owned()];
    assert_exits(&mut member, &REFUSAL);

    // The refusal changes nothing, so the member can return to its cluster.
    restart_with(&mut member, &[]);
    assert_eq!(run_ok(&["member", "ls", "--endpoints", &member.endpoint()]).matches("voter").count(), 3);
    member.kill();

    for flags in [&["--bump-revision=5"][..], &[]] {
        restore_in_place(&member, &backup, flags);
        assert_exits(&mut member, &REFUSAL);
    }

    let previous = token(&cluster.members[0]);
    cluster.members[0].kill();
    member.restart();
    token_after(&member, previous).await;
}

#[tokio::test]
async fn members_can_be_restored_one_by_one() {
    let mut cluster = Cluster::start(3);
    let backup = save(&cluster.members[0]);
    let initial_cluster = cluster.members[0].launch.initial_cluster.clone().unwrap();
    let first = (cluster.leader().await + 1) % 3;
    let second = (first + 1) % 3;
    let is_logged = |cluster: &Cluster, text: &str| {
        cluster.members.iter().any(|member| member.log().contains(text)).then_some(())
    };

    // The old leader reports the restored member, although it has already reported its outage.
    cluster.members[first].kill();
    eventually("the outage is logged", TIMEOUT, || is_logged(&cluster, "Connection refused"));
    restore_member(&cluster.members[first], &backup, &initial_cluster, &[]);
    cluster.members[first].spawn();
    eventually("the mismatch is logged", TIMEOUT, || is_logged(&cluster, "cluster ID mismatch"));
    assert_waits(&cluster.members[first], "still has a quorum");

    let previous = token(&cluster.members[second]);
    cluster.members[second].kill();
    restore_member(&cluster.members[second], &backup, &initial_cluster, &[]);
    cluster.members[second].restart();
    cluster.members[first].wait_until_ready();
    token_after(&cluster.members[first], previous).await;
}

#[tokio::test]
async fn forced_member_keeps_the_others_from_forming_a_second_cluster() {
    let mut members = Cluster::start(3).members;
    let old_id = cluster_id(&members[0]);
    members.iter_mut().for_each(Server::kill);
    restart_with(&mut members[0], &[FORCE]);
    assert_ne!(cluster_id(&members[0]), old_id);

    members[1].launch.extra_flags = vec![FORCE.to_owned()];
    assert_exits(&mut members[1], &["still has a quorum"]);
    assert_exits(&mut members[2], &[REPLACED]);
    members[0].kill();
    assert_exits(&mut members[2], &[REPLACED]);

    // The mistake can be undone, because both have kept their data.
    std::fs::remove_file(members[2].launch.data_dir.join("REPLACED")).unwrap();
    members[1].launch.extra_flags.clear();
    start_all(&mut members[1..]);
    assert_eq!(cluster_id(&members[1]), old_id);
}

#[tokio::test]
async fn restored_member_refuses_the_log_of_an_earlier_member() {
    let log_dir = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}", log_dir.path().display());
    let mut server = Cluster::start_with(1, &[&flag]).members.remove(0);
    let backup = save(&server);
    server.kill();

    restore_in_place(&server, &backup, &[]);
    assert_exits(&mut server, &["contains the Raft log of an earlier member"]);
}

#[tokio::test]
async fn log_of_another_cluster_is_neither_applied_nor_saved() {
    let log_dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let flags = log_dirs.each_ref().map(|dir| format!("--wal-dir={}", dir.path().display()));
    let [mut server, other] = flags.each_ref().map(|flag| Cluster::start_with(1, &[flag]).members.remove(0));
    client(&other).put("foreign", "value", 0).await;
    drop(other);
    server.stop();

    let file = log_dirs[0].path().join("backup.db");
    let data_dir = server.launch.data_dir.to_str().unwrap();
    let (_, error) =
        run_err(&["snapshot", "save", file.to_str().unwrap(), "--data-dir", data_dir, &flags[1]]);
    assert!(error.contains("check --wal-dir"), "{error}");
    server.launch.extra_flags = vec![flags[1].clone()];
    assert_exits(&mut server, &["check --wal-dir"]);

    // The member's own log stays its own through a change of its cluster ID.
    restart_with(&mut server, &[&flags[0], FORCE]);
    restart_with(&mut server, &[&flags[0]]);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn empty_members_keep_waiting_for_a_seed_that_has_gone_silent() {
    let (mut members, [_, backup]) = lost_cluster().await;
    restore_in_place(&members[0], &backup, &[]);
    members[0].launch.extra_flags = vec!["--recovery-wait=1h".to_owned()];
    members[0].spawn();
    assert_waits(&members[0], "is waiting for a quorum");
    members[1..].iter_mut().for_each(Server::spawn);
    members[1..].iter().for_each(|member| assert_waits(member, "which has recovered data"));

    // The reason is logged again after ten seconds, long after they could have founded a cluster.
    members[0].kill();
    eventually("the reason is repeated", TIMEOUT, || {
        (members[1].latest_log().matches("which has recovered data").count() > 1).then_some(())
    });

    restart_with(&mut members[0], &[]);
    members[1].wait_until_ready();
    assert_eq!(client(&members[1]).get_all().await.count, 1);
}

#[test]
fn restored_directory_cannot_be_saved_before_it_has_served() {
    let mut server = Server::start();
    let backup = save(&server);
    server.kill();
    restore_in_place(&server, &backup, &[]);

    let data_dir = format!("--data-dir={}", server.launch.data_dir.display());
    let save = ["snapshot", "save", backup.to_str().unwrap(), &data_dir];
    assert!(run_err(&save).1.contains("has not served yet"));
    server.restart();
    server.kill();
    run_ok(&save);
}

#[tokio::test]
async fn member_without_a_quorum_says_why_after_its_restart() {
    let mut members = Cluster::start(3).members;
    members.iter_mut().for_each(Server::kill);
    members[0].spawn();
    assert_waits(&members[0], &format!("at {} does not respond", members[1].launch.peer_url()));

    let list = call(&members[0], "/v3/cluster/member/list", "{}");
    assert_eq!(list["members"].as_array().unwrap().len(), 3);
    let refusal = call(&members[0], "/v3/kv/range", r#"{"key": "aw==", "serializable": true}"#);
    assert_eq!(refusal["details"][0]["reason"], "NOT_SERVING", "{refusal}");

    let output = crate::fixture::tenure(&["doctor", "-o", "json", &endpoints(&members)]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("no-quorum"), "{output:?}");
}
