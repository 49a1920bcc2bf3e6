//! Tests that a user with a password learns the true state of members that serve only some calls.

use tenure_harness::{Cluster, free_port};

use crate::fixture::running::until;
use crate::fixture::single::printed;
use crate::fixture::{run_err, run_ok, tenure};

fn as_root<'a>(line: &'a str, endpoints: &'a str) -> Vec<&'a str> {
    line.split(' ').chain(["--user=root:secret", "--endpoints", endpoints]).collect()
}

fn start(members: usize) -> Cluster {
    let cluster = Cluster::start_with(members, &["--bcrypt-cost=4"]);
    for line in ["user add root:secret --role root", "auth enable"] {
        run_ok(&as_root(line, &cluster.members[0].endpoint()));
    }
    cluster
}

/// Returns the endpoint of a new learner, once that is healthy.
fn add_learner(cluster: &mut Cluster) -> String {
    let learner = cluster.prepare_member(&[0], &[]);
    let add = format!("member add l --learner --peer-urls {}", cluster.members[learner].launch.peer_url());
    run_ok(&as_root(&add, &cluster.members[0].endpoint()));
    cluster.members[learner].spawn();

    let learner = cluster.members[learner].endpoint();
    until("the learner is healthy", || tenure(&as_root("endpoint health", &learner)).status.success());
    learner
}

#[test]
fn wrong_password_outranks_a_stopped_member() {
    expect_wrong_password_beside(&format!("127.0.0.1:{}", free_port()));
}

#[test]
#[ignore = "takes too long for the default run"]
fn wrong_password_outranks_a_paused_member() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    expect_wrong_password_beside(&silent.local_addr().unwrap().to_string());
}

fn expect_wrong_password_beside(other: &str) {
    let cluster = start(1);
    let endpoints = format!("{other},{},127.0.0.1:{}", cluster.members[0].endpoint(), free_port());
    let dir = tempfile::tempdir().unwrap();
    let save = format!("snapshot save {}/backup", dir.path().display());

    for line in
        ["doctor", "endpoint status", "endpoint health", "defrag", "get k", "member ls", "alarm list", &save]
    {
        let args: Vec<_> = line.split(' ').chain(["--user=root:wrong", "--endpoints", &endpoints]).collect();
        let output = tenure(&args);
        let stderr = String::from_utf8(output.stderr).unwrap();
        let first_cause = stderr.split("; ").next().unwrap();
        assert!(
            !output.status.success() && first_cause.contains("invalid user ID or password"),
            "{line}: {stderr}"
        );
    }
}

#[test]
fn learner_is_healthy_and_leaves_other_calls_to_a_voter() {
    let mut cluster = start(1);
    let learner = add_learner(&mut cluster);

    assert!(run_ok(&as_root("endpoint status", &learner)).contains("learner"));
    run_ok(&as_root("alarm list", &format!("{learner},{}", cluster.members[0].endpoint())));
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_without_a_leader_is_not_called_unreachable() {
    let mut cluster = start(2);
    cluster.members[1].kill();

    for (line, expected) in [("get k", 1), ("endpoint status", 3)] {
        let (code, stderr) = run_err(&as_root(line, &cluster.members[0].endpoint()));
        assert!(
            code == expected && stderr.contains("no leader, which a login needs"),
            "{line}: {code}: {stderr}"
        );
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn learner_without_a_leader_is_not_called_unreachable() {
    let mut cluster = start(1);
    let learner = add_learner(&mut cluster);
    cluster.members[0].kill();

    until("the learner is said to lack a leader", || {
        run_err(&as_root("endpoint status", &learner)).1.contains("no leader, which a login needs")
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn doctor_does_not_take_a_member_that_is_cut_off_for_a_stopped_one() {
    let mut cluster = start(1);
    add_learner(&mut cluster);
    let voter = cluster.members[0].endpoint();

    // After its restart, the leader uses the wrong peer URL.
    let name = &cluster.members[1].launch.name;
    run_ok(&as_root(&format!("member update {name} --peer-urls http://127.0.0.1:{}", free_port()), &voter));
    cluster.members[0].kill();
    cluster.members[0].restart();

    until("doctor says that the learner runs", || {
        let report = printed(&tenure(&as_root("doctor", &voter)));
        report.contains("is running but has no connection to a leader") && !report.contains("is paused")
    });
}

#[test]
fn password_in_the_user_flag_wins_over_the_variable_also_for_a_child() {
    let server = tenure_harness::Server::start();
    let endpoint = server.endpoint();
    for line in ["user add root:password-of-root --role root", "auth enable"] {
        crate::fixture::run_ok(
            &[&line.split(' ').collect::<Vec<_>>()[..], &["--endpoints", &endpoint]].concat(),
        );
    }

    let program = env!("CARGO_BIN_EXE_tenure");
    let mut command = std::process::Command::new(program);
    command.envs([
        ("TENURE_USER", "app"),
        ("TENURE_PASSWORD", "password-of-app"),
        ("TENURE_ENDPOINTS", &endpoint),
    ]);
    let output = command
        .args(["lock", "a", "--user=root:password-of-root", "--", program, "whoami"])
        .output()
        .unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"root"), "{output:?}");

    let line = ["lock", "a", "--user=root:password-of-root", "--endpoints", &endpoint];
    let name = crate::fixture::run_ok(&[&line[..], &["--", "printenv", "TENURE_USER"]].concat());
    assert_eq!(name.trim(), "root");
}
