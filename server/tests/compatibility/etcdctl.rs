//! Runs the real etcdctl against real etcd and against Tenure: output and exit code must be the
//! same. `session.txt` contains the commands. etcd is queried live, so that no expectation can be
//! outdated. `differences.txt` lists intentional differences with their reasons, and the test also
//! fails if a listed difference no longer exists.

mod differences;
mod normal;
mod player;
mod script;

use std::path::Path;
use std::time::Duration;

use differences::Differences;
use normal::MISSING;
use player::{Heard, play};
use script::Script;
use tenure_harness::{Etcd, NEW, OLD, Program, Server};

#[test]
fn etcdctl_3_5_is_told_the_same_by_tenure_as_by_etcd() {
    compare(NEW, "session", include_str!("etcdctl/session.txt"));
}

#[test]
fn etcdctl_3_4_is_told_the_same_by_tenure_as_by_etcd() {
    compare(OLD, "session", include_str!("etcdctl/session.txt"));
}

/// Runs etcdctl's own performance check, one minute at 150 puts per second. Every put must succeed,
/// and the check must remove its keys. Its verdict on latency is printed but not judged, because it
/// depends on the disk.
#[test]
#[ignore = "takes a minute; .ci/run asks for it"]
fn etcdctl_check_perf_ends_without_errors() {
    let server = Server::start();
    let endpoints = format!("--endpoints={}", server.endpoint());
    let etcdctl = |arguments: &[&str]| {
        let program = Program::start(&NEW.etcdctl(), &[&[endpoints.as_str()], arguments].concat());
        program.finish(Duration::from_secs(300))
    };
    let finished = etcdctl(&["check", "perf", "--load=s"]);
    // The text after the last percent sign of the progress bar.
    let verdict = finished.stdout.rsplit('%').next().unwrap_or_default();
    eprintln!("{verdict}");
    assert!(verdict.contains("Stddev is"), "it did not finish: {verdict}{}", finished.stderr);
    assert!(!verdict.contains("error") && !verdict.contains("ERROR"), "{verdict}");

    let left = etcdctl(&["get", "", "--from-key", "--keys-only"]);
    assert_eq!((left.code(), left.stdout.trim()), (0, ""), "{}", left.stderr);
}

/// Runs the script with this client release against etcd 3.5 and the server under test, and
/// compares the outputs step by step. Both transcripts are kept in Cargo's directory for temporary
/// files.
fn compare(client: Etcd, name: &str, text: &str) {
    let script = Script::parse(text);
    let differences = Differences::of(client);
    let oracle = Server::start_program(NEW.server());
    let expected = play(&script, &client.etcdctl(), &oracle);
    drop(oracle);
    let server = Server::start();
    let heard = play(&script, &client.etcdctl(), &server);
    keep(&expected, &format!("{name}-{}-etcd.txt", client.version));
    keep(&heard, &format!("{name}-{}-tenure.txt", client.version));

    for step in &expected {
        assert!(
            !step.said.contains(MISSING),
            "line {} expects too much of etcd: {}\n{}",
            step.line,
            step.command,
            step.said
        );
    }
    let complaints: Vec<String> = expected
        .iter()
        .zip(&heard)
        .filter_map(|(etcd, tenure)| complain(&differences, etcd, tenure))
        .collect();
    eprintln!("{} steps compared with etcdctl {}", expected.len(), client.version);
    assert!(
        complaints.is_empty(),
        "etcdctl {}: {} of {} steps are wrong\n\n{}",
        client.version,
        complaints.len(),
        expected.len(),
        complaints.join("\n")
    );
}

fn keep(heard: &[Heard], name: &str) {
    let steps = heard.iter().map(|step| format!("> {}\n{}\n", step.command, step.said));
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::write(path, steps.collect::<String>()).expect("cargo made this directory");
}

fn complain(differences: &Differences, etcd: &Heard, tenure: &Heard) -> Option<String> {
    let same = etcd.said == tenure.said;
    match (same, differences.reason(&etcd.command)) {
        (true, None) => None,
        (false, Some(difference)) if tenure.said.contains(&difference.says) => None,
        (true, Some(_)) => Some(format!(
            "line {}: {}\n  no longer differs: strike it from differences.txt\n",
            etcd.line, etcd.command
        )),
        (false, _) => Some(format!(
            "line {}: {}\n{}{}",
            etcd.line,
            etcd.command,
            indented("etcd:   ", &etcd.said),
            indented("tenure: ", &tenure.said)
        )),
    }
}

fn indented(label: &str, text: &str) -> String {
    text.lines().map(|line| format!("  {label}{line}\n")).collect()
}
