//! Runs the real etcdctl against real etcd and against Tenure: output and exit code must be the
//! same. `session.txt` contains the commands. etcd is queried live, so that no expectation can be
//! outdated. `differences.txt` lists intentional differences with their reasons, and the test also
//! fails if a listed difference no longer exists.

mod differences;
mod normalise;
mod player;
mod script;

use std::path::Path;
use std::time::Duration;

use differences::Differences;
use normalise::TIMED_OUT;
use player::{StepOutput, play};
use script::Script;
use tenure_harness::{Etcd, NEW, OLD, Program, Server};

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcdctl_3_5_output_matches_etcd() {
    compare(NEW, "session", include_str!("etcdctl/session.txt"));
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcdctl_3_4_output_matches_etcd() {
    compare(OLD, "session", include_str!("etcdctl/session.txt"));
}

/// Runs etcdctl's own performance check, one minute at 150 puts per second. Every put must succeed,
/// and the check must remove its keys. Its verdict on latency is printed but not asserted, because
/// it depends on the disk.
#[test]
#[ignore = "takes a minute, and needs etcd from .ci/peers.sh"]
fn etcdctl_check_perf_ends_without_errors() {
    let server = Server::start();
    let endpoints = format!("--endpoints={}", server.endpoint());
    let etcdctl = |arguments: &[&str]| {
        let program = Program::start(&NEW.etcdctl(), &[&[endpoints.as_str()], arguments].concat());
        program.finish(Duration::from_mins(5))
    };

    let finished = etcdctl(&["check", "perf", "--load=s"]);
    // The text after the last percent sign of the progress bar.
    let verdict = finished.stdout.rsplit('%').next().unwrap_or_default();
    eprintln!("{verdict}");
    assert!(verdict.contains("Stddev "), "it did not finish: {verdict}{}", finished.stderr);
    assert!(!verdict.contains("error") && !verdict.contains("ERROR"), "{verdict}");

    let remaining = etcdctl(&["get", "", "--from-key", "--keys-only"]);
    assert_eq!((remaining.code(), remaining.stdout.trim()), (0, ""), "{}", remaining.stderr);
}

/// Runs the script with this client release against etcd 3.5 and the server under test, and
/// compares the outputs step by step. Both transcripts are kept in Cargo's directory for temporary
/// files.
fn compare(client: Etcd, name: &str, text: &str) {
    let script = Script::parse(text);
    let differences = Differences::for_client(client);

    // The sessions mostly wait, so they run in parallel.
    let etcdctl = client.etcdctl();
    let etcd = NEW.server();
    let (expected, actual) = std::thread::scope(|scope| {
        let oracle = scope.spawn(|| play(&script, &etcdctl, &Server::start_program(etcd)));
        let actual = play(&script, &etcdctl, &Server::start());
        (oracle.join().unwrap(), actual)
    });
    save_transcript(&expected, &format!("{name}-{}-etcd.txt", client.version));
    save_transcript(&actual, &format!("{name}-{}-tenure.txt", client.version));

    for step in &expected {
        assert!(
            !step.text.contains(TIMED_OUT),
            "line {} timed out against etcd: {}\n{}",
            step.line,
            step.command,
            step.text
        );
    }

    let mismatches: Vec<String> = expected
        .iter()
        .zip(&actual)
        .filter_map(|(etcd, tenure)| check_step(&differences, etcd, tenure))
        .collect();
    eprintln!("{} steps compared with etcdctl {}", expected.len(), client.version);
    assert!(
        mismatches.is_empty(),
        "etcdctl {}: {} of {} steps are wrong\n\n{}",
        client.version,
        mismatches.len(),
        expected.len(),
        mismatches.join("\n")
    );
}

fn save_transcript(outputs: &[StepOutput], name: &str) {
    let steps = outputs.iter().map(|step| format!("> {}\n{}\n", step.command, step.text));
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::write(path, steps.collect::<String>()).expect("cargo made this directory");
}

fn check_step(differences: &Differences, etcd: &StepOutput, tenure: &StepOutput) -> Option<String> {
    let same = etcd.text == tenure.text;
    match (same, differences.find(&etcd.command)) {
        (true, None) => None,
        (false, Some(difference)) if tenure.text.contains(&difference.expected_text) => None,
        (true, Some(_)) => Some(format!(
            "line {}: {}\n  no longer differs: remove it from differences.txt\n",
            etcd.line, etcd.command
        )),
        (false, _) => Some(format!(
            "line {}: {}\n{}{}",
            etcd.line,
            etcd.command,
            indented("etcd:   ", &etcd.text),
            indented("tenure: ", &tenure.text)
        )),
    }
}

fn indented(label: &str, text: &str) -> String {
    text.lines().map(|line| format!("  {label}{line}\n")).collect()
}
