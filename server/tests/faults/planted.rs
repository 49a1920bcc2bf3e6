//! Tests the checkers against real bugs: each server is built with one bug and exposed to the
//! faults that trigger it, and the right checker must report it. If one of these tests fails,
//! passing fault tests prove nothing.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tenure_harness::history::check::Guarantee;

use crate::campaign::{Plan, run};
use crate::cluster::ClusterConfig;
use crate::fault::Fault;
use crate::{ONE_AT_A_TIME, print_findings};

/// Number of attempts per bug. A single fault may hit a moment at which the bug has no effect.
const ATTEMPTS: u64 = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn acknowledgement_before_fsync_is_detected() {
    assert_detected("AcknowledgeEarly", 1, &[Fault::KillAll, Fault::KillAll], &[Guarantee::Linearizability])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn dropped_watch_events_are_detected() {
    assert_detected("DropEvents", 1, &[], &[Guarantee::Watch]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn read_without_leadership_proof_is_detected() {
    assert_detected("ReadLocally", 3, &[Fault::CutLeader], &[Guarantee::Linearizability]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn renewal_without_leadership_proof_is_detected() {
    assert_detected("RenewUnproven", 3, &[Fault::CutLeader, Fault::PauseLeader], &[Guarantee::Lease]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn proposal_applied_twice_is_detected() {
    assert_detected("ApplyTwice", 3, &[], &[Guarantee::AtMostOnce]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn proposal_sent_twice_is_applied_once() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let seed = tenure_harness::seed();
    let config = planted("SendTwice", 3);
    let faults = vec![Fault::KillLeader, Fault::KillMajority];

    let report = run(&Plan { config, seed, faults, fault_duration: Duration::from_secs(4) }).await;
    assert_eq!(report.faults_injected, 2);
    assert_eq!(print_findings(&report), 0, "TENURE_SEED={seed}");
}

async fn assert_detected(bug: &str, members: usize, faults: &[Fault], guarantees: &[Guarantee]) {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let config = planted(bug, members);
    let seed = tenure_harness::seed();

    for attempt in 0..ATTEMPTS {
        let seed = seed.wrapping_add(attempt);
        eprintln!("{bug} planted in {members} members, seed {seed}");
        // A lease lives at most 4 s, plus an election and the extension that follows it.
        let duration = Duration::from_secs(if bug == "RenewUnproven" { 8 } else { 4 });
        let report =
            run(&Plan { config: config.clone(), seed, faults: faults.to_vec(), fault_duration: duration })
                .await;

        let verdict = report.verdict;
        for finding in verdict.findings.iter().take(3) {
            eprintln!("  found {finding}");
        }
        if guarantees.iter().any(|guarantee| verdict.violates(*guarantee)) {
            return;
        }
    }
    panic!("no checker detected {bug} in {ATTEMPTS} attempts");
}

fn planted(bug: &str, members: usize) -> ClusterConfig {
    ClusterConfig {
        program: tokio::task::block_in_place(build),
        members,
        environment: vec![format!("PLANTED_BUG={bug}")],
    }
}

/// Builds the server with planted bugs next to the normal one, reusing most of its build. With
/// `--package`, the dependencies would get other features and be compiled again.
fn build() -> PathBuf {
    let profile_dir = std::path::Path::new(env!("CARGO_BIN_EXE_tenured"))
        .parent()
        .expect("the binary has a parent directory");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());

    // Cargo sets these variables for tests, and the build script of `ring` watches them. Passing
    // them on would recompile all of its dependents, now and again in the next ordinary build.
    let environment = std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        !name.starts_with("CARGO_PKG_") && !name.starts_with("CARGO_MANIFEST_") && name != "OUT_DIR"
    });

    let status = Command::new(cargo)
        .env_clear()
        .envs(environment)
        .args(["build", "--locked", "--quiet", "--workspace", "--features", "tenured/planted"])
        .args(["--example", "tenured-planted"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("CARGO_TARGET_DIR", profile_dir.parent().expect("profiles lie in the target directory"))
        .status()
        .expect("cargo runs this test");
    assert!(status.success(), "the server with planted bugs cannot be built");
    profile_dir.join("examples/tenured-planted")
}
