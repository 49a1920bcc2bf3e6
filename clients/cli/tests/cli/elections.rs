//! Tests the ranks and labels of `tenure elect`, and deposing with `tenure break`.

use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_proto::etcdserverpb::AlarmRequest;

use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;

pub fn stand(member: &Single, id: &str, flags: &[&str]) -> Running {
    let address = member.address();
    let start = ["elect", "db", "--id", id, "--endpoints", &address];
    Running::start(&[&start, flags, &["--", "sleep", "1000"]].concat())
}

/// Returns `Null` until the election has a candidate.
pub fn election(member: &Single) -> Value {
    let shown: Value = serde_json::from_slice(&member.run("show db -o json").stdout).unwrap_or_default();
    shown["election"].clone()
}

pub fn wait_for_leader(member: &Single, id: &str) -> Value {
    until(&format!("{id} leads"), || {
        let election = election(member);
        election["vacant"] == false && election["term"]["leader"] == id
    });
    election(member)["term"]["token"].clone()
}

#[test]
fn rank_after_the_deposed_leader_has_stopped_decides() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let position = home.path().join("position");
    let primary = stand(&member, "primary", &[]);
    let token = wait_for_leader(&member, "primary");
    member.ok("policy election db --settle 3s");

    // With this TTL, only the vacancy makes the candidates read their ranks again.
    std::fs::write(&position, "100\n").unwrap();
    let read_position = format!("cat {}", position.display());
    let _advanced = stand(&member, "advanced", &["--ttl", "10m", "--rank-command", &read_position]);
    let _stalled = stand(&member, "stalled", &["--ttl", "10m", "--rank-command", "echo 120"]);
    until("both wait", || election(&member)["candidates"] == json!(["stalled", "advanced"]));
    std::fs::write(&position, "9000\n").unwrap();

    let (code, stderr) = member.err(&format!("break db --token {}", token.as_i64().unwrap() + 1));
    assert!(code == 1 && stderr.contains("db has no running term"), "{code}: {stderr}");
    assert_eq!(member.ok(&format!("break db --token {token} --reason hangs")), "deposed\n");

    assert_eq!(primary.wait_exit_code(), 76);
    until("the next term starts", || election(&member)["term"]["epoch"] == 2);
    assert_eq!(election(&member)["term"]["leader"], "advanced");
}

#[test]
fn rank_command_that_could_miss_the_settling_period_is_reported() {
    let member = Single::start(&[]);
    let _primary = stand(&member, "primary", &[]);
    wait_for_leader(&member, "primary");
    member.ok("policy election db --settle 1s");

    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["elect", "db", "--endpoints", &member.address(), "--ttl", "9s"]);
    command.args(["--rank-command", "sleep 0.7; echo 1", "--", "true"]).stderr(log.reopen().unwrap());
    let _slow = Running::spawn(&mut command);

    let is_reported = || std::fs::read_to_string(log.path()).unwrap().contains("an outdated rank may decide");
    until("the slow command is reported", is_reported);
}

#[test]
fn eligibility_follows_the_rank_command_and_every_display_says_why() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let script = home.path().join("rank");
    member.ok("policy election db --required-label zone=eu-1");
    let _primary = stand(&member, "primary", &["--label", "zone=eu-1"]);
    wait_for_leader(&member, "primary");

    std::fs::write(&script, "exit 1").unwrap();
    let run_script = format!(". {}", script.display());
    let _near =
        stand(&member, "near", &["--ttl", "6s", "--label", "zone=eu-1", "--rank-command", &run_script]);
    let _far = stand(&member, "far", &["--label", "zone=us-1"]);
    let ineligible = || election(&member)["ineligible"].as_array().unwrap().len();
    until("both are ineligible", || ineligible() == 2);

    for (id, reason) in [("far", "lacks the required label zone=eu-1"), ("near", "has no rank")] {
        assert!(member.ok("show db").contains(&format!("no ({reason}")));
        assert!(member.ok("why db").contains(&format!("The candidate {id} {reason}")));
        assert!(member.err(&format!("transfer db --to {id}")).1.contains(reason));
    }

    for (text, expected) in [("echo 5", 1), ("sleep 1000", 2), ("echo 6", 1)] {
        std::fs::write(&script, text).unwrap();
        until(text, || ineligible() == expected);
    }
    member.ok("transfer db --to near");
}

#[test]
fn quorum_waits_for_slow_final_ranks_and_fails_a_transfer_to_a_lagging_replica() {
    let member = Single::start(&[]);
    member.ok("policy election db --quorum 2 --replicas lagging,fixed,first,second");
    let _lagging = stand(&member, "lagging", &["--priority", "9", "--rank-command", "echo 90"]);
    let _fixed = stand(&member, "fixed", &[]);
    until("only one report is missing", || {
        let election = election(&member);
        election["missingReports"] == json!(["fixed"]) && election["candidates"][0] == "lagging"
    });
    for display in ["why db", "show db"] {
        assert!(
            member.ok(display).contains("1 of 2 required final ranks reported, by lagging; none from fixed")
        );
    }

    // The final reading takes longer than an ordinary one may.
    let detach = r#"[ "$TENURE_ENDED_EPOCH" = 0 ] && sleep 2.5 && echo 100"#;
    let _first = stand(&member, "first", &["--ttl", "6s", "--rank-command", detach]);
    wait_for_leader(&member, "first");

    let _second = stand(&member, "second", &["--rank-command", "echo 100"]);
    until("a third replica stands", || election(&member)["candidates"][0] == "second");
    let (code, stderr) = member.err("transfer db --to lagging --deadline 6s");
    assert!(code == 1 && stderr.contains("lagging is behind"), "{code}: {stderr}");
    assert!(stderr.contains("the leader was not asked to stop"), "{stderr}");
    assert!(member.ok("transfer db").ends_with("second leads, epoch 2\n"));
    assert_eq!(election(&member)["term"]["leader"], "second");
}

#[test]
fn listed_replicas_alone_count_and_their_shortage_is_a_problem() {
    let member = Single::start(&[]);
    let policy = member.ok("policy election db --replicas a,b,c -o json");
    let policy: Value = serde_json::from_str(&policy).unwrap();
    assert_eq!((&policy["quorum"], &policy["copiesPerCommit"]), (&json!(2), &json!(2)));
    assert!(member.err("policy election db --preemption graceful").1.contains("cannot be combined"));

    let stray = member.run("elect db --id stray --wait 2s -- true");
    assert!(String::from_utf8_lossy(&stray.stderr).contains("not in the list of replicas"), "{stray:?}");

    let _a = stand(&member, "a", &["--rank-command", "echo 2"]);
    let _b = stand(&member, "b", &["--rank-command", "echo 1"]);
    wait_for_leader(&member, "a");
    assert!(member.ok("why db").contains("The final ranks were 2 from a, 1 from b."));
    let is_degraded = || member.ok("why db").contains("none from c (not standing)");
    until("the missing replica is named", is_degraded);

    let _c = stand(&member, "c", &["--rank-command", "echo 1"]);
    until("the problem has ended", || !is_degraded());
}

#[test]
fn retiring_an_election_warns_that_its_replicas_go() {
    let member = Single::start(&[]);
    member.ok("policy election db --replicas a,b,c");
    let retired = member.run("retire election db");
    assert!(String::from_utf8_lossy(&retired.stderr).contains("replicas are gone"), "{retired:?}");
}

#[test]
fn survivor_leads_once_the_loss_is_accepted() {
    let member = Single::start(&[]);
    assert!(member.err("policy election db --quorum 2").1.contains("needs the list of its replicas"));
    member.ok("policy election db --replicas a,b,c");
    let _survivor = stand(&member, "c", &["--rank-command", "echo 1"]);
    until("its rank is final", || member.ok("why db").contains("1 of 2 required final ranks"));

    assert!(member.err("transfer db --to c --accept-loss --epoch 5").1.contains("another term"));
    assert_eq!(member.ok("transfer db --to c --accept-loss"), "c leads, epoch 1\n");
    assert!(member.ok("policy election db -o json").contains(r#""quorum":2"#));
}

#[test]
fn transfer_needs_a_confirmation_if_the_quorum_needs_the_leader() {
    let member = Single::start(&[]);
    member.ok("policy election db --replicas a,b,c");
    let _a = stand(&member, "a", &["--rank-command", "echo 2"]);
    let _b = stand(&member, "b", &["--rank-command", "echo 1"]);
    wait_for_leader(&member, "a");

    let (code, stderr) = member.err("transfer db --to b");
    assert!(code == 1 && stderr.contains("add --yes"), "{code}: {stderr}");
    assert_eq!(election(&member)["vacant"], false);

    let (_, stderr) = member.err("transfer db --to b --deadline 10s --yes");
    assert!(!stderr.contains("add --yes"), "{stderr}");
    until("the leader has stopped", || election(&member)["vacant"] == true);
}

#[test]
fn next_term_follows_the_skipped_epochs() {
    let member = Single::start(&[]);
    member.ok("policy election db --replicas a --after-epoch 7");
    let _a = stand(&member, "a", &["--rank-command", "echo 1"]);
    wait_for_leader(&member, "a");
    assert!(member.ok("show db").contains("led by a, epoch 8"));
    assert!(member.err("policy election db --after-epoch 9").1.contains("stop it first"));
}

#[test]
fn command_that_outlasts_its_transfer_is_known_to_be_stopping() {
    let member = Single::start(&[]);
    let _hung = lead_until_told(&member, &[]);
    let next = stand(&member, "next", &[]);
    until("the target stands", || election(&member)["candidates"][0] == "next");

    fail_transfer(&member);
    until("the cluster has learnt of the request", || is_stopping(&member));

    next.signal(Signal::TERM);
    until("the target has left", || election(&member)["candidates"] == json!([]));
    member.ok("put exit yes");
    until("the vacancy is reported", || member.ok("why db").contains("no candidates: hung"));
}

/// Starts a leader whose command only notes SIGTERM in the key `told`, and exits when `exit` exists.
fn lead_until_told(member: &Single, flags: &[&str]) -> Running {
    let script = "trap '$0 put told yes' TERM; $0 put trapped yes; \
        until $0 get exit 2> /dev/null; do sleep 0.5; done";
    let start = ["elect", "db", "--id", "hung", "--endpoints", &member.address()];
    let command = ["--", "sh", "-c", script, env!("CARGO_BIN_EXE_tenure")];
    let leader = Running::start(&[&start, flags, &command].concat());
    until("the command ignores SIGTERM", || member.run("get trapped").status.success());
    leader
}

fn is_stopping(member: &Single) -> bool {
    member.ok("why db").contains("It has been asked to stop")
}

/// Repeats a transfer, because a busy leader can miss a short one.
fn fail_transfer(member: &Single) {
    until("the command was told to stop", || {
        assert!(member.err("transfer db --to next --deadline 2s").1.contains("did not hand over"));
        member.run("get told").status.success()
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn command_that_ignores_a_signal_is_a_problem_until_it_exits() {
    let member = Single::start(&[]);
    let hung = lead_until_told(&member, &[]);

    hung.signal(Signal::TERM);
    let report = || member.ok("why db").contains("hung was asked to stop").then_some(());
    tenure_harness::eventually("it is reported", Duration::from_mins(2), report);

    member.ok("put exit yes");
    assert_eq!(hung.wait_exit_code(), 0);
    assert!(!member.ok("why db").contains("no candidates: hung"));
}

#[test]
fn signalled_command_is_known_to_be_stopping_although_its_check_passes() {
    let member = Single::start(&[]);
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let value = server.local_addr().unwrap().to_string();
    let hung = lead_until_told(&member, &["--value", &value, "--check", "tcp", "--every", "1s"]);
    until("the check has passed", || election(&member)["term"]["value"] == value);
    assert!(!is_stopping(&member));

    hung.signal(Signal::TERM);
    until("the cluster has learnt of the request", || is_stopping(&member));
}

#[tokio::test(flavor = "multi_thread")]
async fn full_store_refuses_a_transfer_whose_quorum_needs_the_leader() {
    let member = Single::start(&["--compact-when-full=false"]);
    member.ok("policy election db --replicas primary,standby");
    let _primary = stand(&member, "primary", &["--rank-command", "echo 2"]);
    let _standby = stand(&member, "standby", &["--rank-command", "echo 1"]);
    wait_for_leader(&member, "primary");

    member.client().maintenance.alarm(AlarmRequest { action: 1, member_id: 0, alarm: 1 }).await.unwrap();
    let (code, stderr) = member.err("transfer db --to standby --deadline 2s --yes");
    assert!(code == 1 && stderr.contains("quota"), "{code}: {stderr}");
    assert_eq!(election(&member)["vacant"], false);
}

#[test]
fn leader_without_a_value_is_shown_without_parentheses() {
    let member = Single::start(&[]);
    let shown = member.ok(&format!("elect db --id app -- {} show db", env!("CARGO_BIN_EXE_tenure")));
    assert!(shown.contains("led by app, epoch 1"), "{shown}");
}
