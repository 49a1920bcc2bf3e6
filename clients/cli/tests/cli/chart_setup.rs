//! Tests the subcommands with which the Helm chart applies its users and members, and copies the binary.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::single::Single;

fn setup(users: &str) -> String {
    format!("chart-setup --users '{users}'")
}

/// Runs an internal subcommand, which must come before the flags.
fn run(member: &Single, line: &str) -> (bool, String) {
    let words = shell_words::split(&format!("{line} --endpoints {}", member.address())).unwrap();
    let output = crate::fixture::tenure(&words.iter().map(String::as_str).collect::<Vec<_>>());
    (output.status.success(), crate::fixture::single::printed(&output))
}

fn apply(member: &Single, users: &str) {
    let (is_success, text) = run(member, &setup(users));
    assert!(is_success, "{text}");
}

#[test]
fn users_follow_the_values() {
    let member = Single::start(&[]);
    apply(&member, r#"{"app": ["keys a --read", "keys a", "keys b/"], "gone": []}"#);
    assert_eq!(access(&member, "app"), ["readwrite", "readwrite"]);
    assert!(member.ok("user ls").contains("gone"));

    member.ok("grant app keys by-hand");
    apply(&member, r#"{"app": ["keys a --read"]}"#);
    assert_eq!(access(&member, "app"), ["read"]);
    assert!(member.ok("user show app").contains("by-hand"));
    assert!(!member.ok("user ls").contains("gone") && !member.ok("role ls").contains("gone"));
}

/// Returns the access levels of the chart's grants to `user`.
fn access(member: &Single, user: &str) -> Vec<String> {
    let shown = member.ok(&format!("role show chart:{user} -o json"));
    let permissions: Vec<serde_json::Value> = serde_json::from_str(&shown).unwrap();
    permissions.iter().map(|permission| permission["permission"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn users_that_were_made_by_hand_stay_unchanged() {
    let member = Single::start(&[]);
    apply(&member, r#"{"again": []}"#);
    for line in [
        "user add mine --no-password",
        "user remove again",
        "user add again --no-password",
        "grant again lock a",
    ] {
        member.ok(line);
    }
    let shown = || [member.ok("user show mine"), member.ok("user show again")];
    let before = shown();

    let (is_success, text) = run(&member, &setup(r#"{"again": [], "mine": ["lock a"], "other": []}"#));
    assert!(!is_success && text.contains("stay unchanged: again, mine;"), "{text}");
    assert!(member.ok("user ls").contains("other"));

    apply(&member, "{}");
    assert_eq!(shown(), before);
}

#[test]
fn interrupted_addition_of_a_user_is_completed() {
    let member = Single::start(&[]);
    member.ok("role add chart:app");
    member.ok("user add app --no-password");

    apply(&member, r#"{"app": ["keys wanted"]}"#);
    assert!(member.ok("user show app").contains("wanted"));
}

/// Applies a chart with this many members, of which the first one runs. Returns the output.
fn resize(member: &Single, count: u8) -> String {
    let last = format!("db-{}", count - 1);
    let (is_success, text) =
        run(member, &format!("{} --member {last}=http://{last}.localhost:1", setup("{}")));
    assert!(is_success, "{text}");
    text
}

/// Removes the member of a pod, as an operator would.
fn remove_by_hand(member: &Single, pod: &str) {
    let listed = member.ok("member ls");
    let line = listed.lines().find(|line| line.contains(pod)).unwrap();
    member.ok(&format!("member remove {}", line.split_whitespace().next().unwrap()));
}

#[test]
fn member_is_added_once() {
    let member = Single::start(&[]);
    assert!(resize(&member, 2).contains("added member db-1"));
    assert!(!resize(&member, 2).contains("added member"));
    assert_eq!(member.ok("member ls").matches("db-1.localhost").count(), 1);
}

#[test]
fn member_that_was_removed_by_hand_returns_only_with_a_new_pod() {
    let member = Single::start(&[]);
    resize(&member, 2);
    remove_by_hand(&member, "db-1");

    assert!(resize(&member, 2).contains("db-1 was removed by hand"));
    assert!(!member.ok("member ls").contains("db-1"));

    resize(&member, 1);
    assert!(resize(&member, 2).contains("added member db-1"));
    assert_eq!(member.ok("role ls").matches("chart-members:").count(), 1);
}

#[test]
fn members_of_skipped_values_are_added() {
    // Otherwise the second addition is refused until the first member has started.
    let member = Single::start(&["--max-learners=3", "--strict-reconfig-check=false"]);
    resize(&member, 1);
    let text = resize(&member, 3);
    assert!(text.contains("added member db-1") && text.contains("added member db-2"), "{text}");
}

#[test]
fn nothing_is_applied_without_the_required_file() {
    let member = Single::start(&[]);
    apply(&member, r#"{"app": []}"#);

    for (file, is_kept) in [("/missing/ca.crt", true), ("/", false)] {
        let (is_success, text) = run(&member, &format!("{} --if-exists {file}", setup("{}")));
        assert!(is_success && member.ok("user ls").contains("app") == is_kept, "{text}");
    }
}

#[test]
fn sigterm_is_handled_while_the_cluster_is_down() {
    let endpoints = format!("--endpoints=127.0.0.1:{}", crate::fixture::free_ports(1));
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    let mut child =
        command.args(["chart-setup", "--users={}", &endpoints]).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("retrying")));

    // Only a handler gives an exit code, and a container's first process stops only with a handler.
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
}

#[test]
fn copy_of_the_binary_runs() {
    let home = tempfile::tempdir().unwrap();
    let copy = home.path().join("tenure");
    assert!(crate::fixture::tenure(&["chart-copy", copy.to_str().unwrap()]).status.success());
    assert!(Command::new(copy).arg("--version").output().unwrap().status.success());
}

#[test]
fn only_members_beyond_the_last_pod_are_removed() {
    let member = Single::start(&["--max-learners=3"]);
    for host in ["db-0.own", "db-1.own", "db-1.other"] {
        member.ok(&format!("member add any --learner --peer-urls http://{host}.localhost:1"));
    }

    let (is_success, text) =
        run(&member, &format!("{} --member db-0=http://db-0.own.localhost:1", setup("{}")));
    let listed = member.ok("member ls");
    assert!(is_success, "{text}");
    assert_eq!(
        ["db-0.own", "db-1.own", "db-1.other"].map(|host| listed.contains(host)),
        [true, false, true],
        "{listed}"
    );
}
