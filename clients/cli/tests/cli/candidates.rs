//! Tests that candidates and standbys keep waiting, and that a leader gives up if its work fails.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::NamedTempFile;
use tenure_harness::eventually;

use crate::elections::{election, wait_for_leader};
use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;

/// Starts `tenure` with the words of `line`, and returns it with its log.
fn start(member: &Single, line: &str) -> (Running, NamedTempFile) {
    let log = NamedTempFile::new().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.env("TENURE_ENDPOINTS", member.address()).args(shell_words::split(line).unwrap());
    (Running::spawn(command.stderr(log.reopen().unwrap())), log)
}

fn wait_for_line(log: &NamedTempFile, text: &str) {
    until(text, || fs::read_to_string(log).unwrap().contains(text));
}

#[test]
fn commands_that_start_during_an_outage_run_after_it() {
    let mut member = Single::start(&[]);
    member.server.stop();
    let started = ["elect db", "lock db", "register db --port 1"]
        .map(|line| start(&member, &format!("{line} --ttl 5m -- true")));
    started.iter().for_each(|(_, log)| wait_for_line(log, "retrying for 300s"));

    member.server.restart();
    assert_eq!(started.map(|(running, _)| running.wait_exit_code()), [0; 3]);
}

#[test]
fn standby_and_instance_wait_one_ttl_for_a_permission() {
    let member = Single::start(&["--bcrypt-cost=4"]);
    for line in ["user add root:r --role root", "user add app:a", "auth enable"] {
        member.ok(line);
    }
    let start_all = |ttl| {
        ["lock db", "register db --port 1"]
            .map(|line| start(&member, &format!("--user app:a {line} --ttl {ttl} -- true")))
    };

    let impatient = start_all("2s");
    let patient = start_all("5m");
    patient.iter().for_each(|(_, log)| wait_for_line(log, "retrying for 300s"));
    assert_eq!(impatient.map(|(running, _)| running.wait_exit_code()), [77; 2]);

    member.ok("--user root:r grant app lock db");
    member.ok("--user root:r grant app service db");
    assert_eq!(patient.map(|(running, _)| running.wait_exit_code()), [0; 2]);
}

#[test]
fn instance_waits_for_the_id_of_its_predecessor() {
    let member = Single::start(&[]);
    let line = "register web --id a --port 1 --ttl 5m";
    let (predecessor, log) = start(&member, line);
    wait_for_line(&log, "registered as");
    let (successor, log) = start(&member, &format!("{line} -- true"));
    wait_for_line(&log, "retrying for 300s");

    predecessor.signal(Signal::TERM);
    assert_eq!(successor.wait_exit_code(), 0);
}

#[test]
#[ignore = "takes too long for the default run"]
fn check_ends_a_command_that_ignores_its_owner() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let health = home.path().join("health");
    fs::write(&health, "").unwrap();

    // The command stops working at the signal, but does not exit.
    let check = format!("--check 'exec:test -e {}' --every 50ms", health.display());
    let script = format!(r#"trap "rm {}" TERM; echo works >&2; while :; do sleep 1; done"#, health.display());
    let (leader, log) = start(&member, &format!("elect db --value here {check} -- sh -c '{script}'"));
    wait_for_line(&log, "works");
    until("the value is published", || member.ok("why db").contains("(here)"));

    let signalled = Instant::now();
    leader.signal(Signal::TERM);
    eventually("the term ends", Duration::from_mins(3), || {
        fs::read_to_string(&log).unwrap().contains("the health check keeps failing").then_some(())
    });
    assert!(signalled.elapsed() >= Duration::from_mins(1));
    assert_eq!(leader.wait_exit_code(), 76);
}

#[test]
#[ignore = "takes too long for the default run"]
fn standbys_outlast_their_sessions() {
    let mut member = Single::start(&[]);
    let holders = ["elect", "lock"].map(|verb| {
        start(&member, &format!("{verb} db --ttl 5m -- sh -c 'echo works >&2; exec sleep 1000'"))
    });
    holders.iter().for_each(|(_, log)| wait_for_line(log, "works"));
    let standbys = ["elect", "lock"].map(|verb| start(&member, &format!("{verb} db --ttl 5s -- true")));
    until("both wait", || {
        ["Waiting candidates: 1", "Next is"].iter().all(|text| member.ok("why db").contains(text))
    });

    member.server.stop();
    standbys.iter().for_each(|(_, log)| wait_for_line(log, "retrying: lost"));
    member.server.restart();
    holders.iter().for_each(|(holder, _)| holder.signal(Signal::TERM));
    assert_eq!(standbys.map(|(running, _)| running.wait_exit_code()), [0; 2]);
}

#[test]
fn check_publishes_the_value_and_ends_the_term_of_a_hung_leader() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let health = home.path().join("health");
    let template = home.path().join("template");
    fs::write(&template, "{{ leader('db') | default('none') }} {{ leader_epoch('db') | default(0) }}")
        .unwrap();
    let render = || member.ok(&format!("render --dry-run {0}={0}.out", template.display()));

    // More failures than the limit are no failure before the first pass.
    let check = format!("--check 'exec:echo >> {0}.runs; test -e {0}' --every 50ms", health.display());
    let (leader, _log) = start(
        &member,
        &format!(
            "elect db --id a --value here {check} --stop-timeout 100ms -- sh -c 'kill -STOP $$; sleep 1000'"
        ),
    );
    until("five checks have failed", || {
        fs::read(health.with_extension("runs")).is_ok_and(|runs| runs.len() > 5)
    });
    assert!(member.ok("why db").contains("The leader is not ready yet"));
    assert!(render().contains("none 0"));

    fs::write(&health, "").unwrap();
    until("the value is published", || render().contains("here 1"));

    fs::remove_file(&health).unwrap();
    assert_eq!(leader.wait_exit_code(), 76);
    let term = &election(&member)["term"];
    assert!(term["failed"] == true && term["note"] == "the health check keeps failing", "{term}");
}

#[test]
fn leader_that_drains_in_a_handover_has_not_failed() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let [health, runs, request] = ["health", "runs", "request"].map(|name| home.path().join(name));
    [&health, &request].iter().for_each(|file| fs::write(file, "").unwrap());

    // At the signal, the command fails its check and finishes a request.
    let (health, request_name) = (health.display(), request.display());
    let check = format!("'exec:test -e {health} || (echo >> {}; exit 1)' --every 50ms", runs.display());
    let script = format!(
        r#"trap "rm {health}" TERM; echo works >&2; while test -e {request_name}; do sleep 0.1; done"#
    );
    let (leader, log) =
        start(&member, &format!("elect db --id a --value here --check {check} -- sh -c '{script}'"));
    wait_for_line(&log, "works");
    until("the value is published", || member.ok("why db").contains("(here)"));

    let (_successor, _log) = start(&member, "elect db --id b -- sleep 1000");
    until("b stands", || election(&member)["candidates"][0] == "b");
    let (transfer, _log) = start(&member, "transfer db --to b --deadline 5m");
    until("three checks have failed", || fs::read(&runs).is_ok_and(|runs| runs.len() >= 3));

    fs::remove_file(&request).unwrap();
    assert_eq!([leader, transfer].map(Running::wait_exit_code), [0, 0]);
    assert!(!fs::read_to_string(&log).unwrap().contains("keeps failing"));
}

#[test]
fn check_without_an_address_is_refused() {
    let (code, stderr) = crate::fixture::run_err(&["elect", "db", "--check", "tcp", "--", "true"]);
    assert!(code == 2 && stderr.contains("--check needs an address"), "{code}: {stderr}");
}

#[test]
fn exit_code_is_a_failure_unless_the_command_was_asked_to_stop() {
    let member = Single::start(&[]);
    assert_eq!(member.err("elect db -- false").0, 1);
    assert_eq!(election(&member)["term"]["failed"], true);

    let script = r#"trap "exit 1" TERM; echo works >&2; while :; do sleep 0.1; done"#;
    let (leader, log) = start(&member, &format!("elect db --id a -- sh -c '{script}'"));
    wait_for_leader(&member, "a");
    wait_for_line(&log, "works");
    leader.signal(Signal::TERM);
    assert_eq!(leader.wait_exit_code(), 1);
    assert_eq!(election(&member)["term"]["failed"], false);
}

#[test]
fn check_counts_failures_while_the_value_cannot_be_published() {
    let mut member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let health = home.path().join("health");

    // The check passes only once.
    let check = format!("--check 'exec:rm {}' --every 50ms", health.display());
    let (_leader, log) = start(&member, &format!("elect db --ttl 10m {check} -- sleep 1000"));
    wait_for_line(&log, "leading db");
    member.server.stop();
    fs::write(&health, "").unwrap();
    wait_for_line(&log, "the health check keeps failing");
}

#[test]
fn refused_first_login_ends_a_candidate_at_once() {
    let member = Single::start(&[]);
    for line in ["user add root:r --role root", "auth enable"] {
        member.ok(line);
    }

    for (user, cause) in [("--user root:wrong", "authentication failed"), ("", "authentication is required")]
    {
        let (candidate, log) = start(&member, &format!("{user} elect db --ttl 1h -- true"));
        assert_eq!(candidate.wait_exit_code(), 77);
        wait_for_line(&log, cause);
    }
}
