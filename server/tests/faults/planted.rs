//! Tests the checkers against real bugs: each server is built with one bug and exposed to the
//! faults that trigger it, and the right checker must report it. If one of these tests fails,
//! passing fault tests prove nothing.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::campaign::{Plan, run};
use crate::check::Law;
use crate::cluster::Design;
use crate::fault::Fault;
use crate::{ONE_AT_A_TIME, tell};

/// Number of attempts per bug. A single fault may hit a moment at which the bug has no effect.
const ATTEMPTS: u64 = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn a_planted_acknowledgement_before_the_disk_is_found() {
    must_be_found("AcknowledgeEarly", 1, &[Fault::KillAll, Fault::KillAll], &[Law::Linearizability]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn a_planted_loss_of_events_is_found() {
    must_be_found("DropEvents", 1, &[], &[Law::Watch]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn a_planted_read_of_what_is_here_is_found() {
    must_be_found("ReadLocally", 3, &[Fault::CutLeader], &[Law::Linearizability]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn a_planted_renewal_without_proof_is_found() {
    must_be_found("RenewUnproven", 3, &[Fault::CutLeader, Fault::PauseLeader], &[Law::Lease]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn a_planted_repetition_of_proposals_is_found() {
    must_be_found("ApplyTwice", 3, &[], &[Law::Linearizability]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a second build of the server, with planted bugs"]
async fn repeated_proposals_do_no_harm() {
    let _alone = ONE_AT_A_TIME.lock().await;
    let seed = tenure_harness::seed();
    let design = planted("SendTwice", 3);
    let faults = vec![Fault::KillLeader, Fault::KillMajority];
    let report = run(&Plan { design, seed, faults, lasting: Duration::from_secs(4) }).await;
    assert_eq!(report.done, 2);
    assert_eq!(tell(&report), 0, "TENURE_SEED={seed}");
}

async fn must_be_found(bug: &str, members: usize, faults: &[Fault], laws: &[Law]) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let design = planted(bug, members);
    let seed = tenure_harness::seed();
    for attempt in 0..ATTEMPTS {
        let seed = seed.wrapping_add(attempt);
        eprintln!("{bug} planted in {members} members, seed {seed}");
        // A lease lives at most 4 s, plus an election and the extension that follows it.
        let lasting = Duration::from_secs(if bug == "RenewUnproven" { 8 } else { 4 });
        let report = run(&Plan { design: design.clone(), seed, faults: faults.to_vec(), lasting }).await;
        let verdict = report.verdict;
        for finding in verdict.findings.iter().take(3) {
            eprintln!("  found {finding}");
        }
        if laws.iter().any(|law| verdict.breaks(*law)) {
            return;
        }
    }
    panic!("{bug} was planted, and no judge noticed in {ATTEMPTS} attempts");
}

fn planted(bug: &str, members: usize) -> Design {
    Design {
        program: tokio::task::block_in_place(build),
        members,
        guests: 0,
        environment: vec![("PLANTED_BUG".to_owned(), bug.to_owned())],
    }
}

/// Builds the server with planted bugs next to the normal one, reusing most of its build. With
/// `--package`, the dependencies would get other features and be compiled again.
fn build() -> PathBuf {
    let built = std::path::Path::new(env!("CARGO_BIN_EXE_tenured")).parent().expect("it lies in a directory");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());

    // Cargo sets these variables for tests, and the build script of `ring` watches them. Passing
    // them on would recompile all of its dependents, now and again in the next ordinary build.
    let environment = std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        !name.starts_with("CARGO_PKG_") && !name.starts_with("CARGO_MANIFEST_")
    });

    let status = Command::new(cargo)
        .env_clear()
        .envs(environment)
        .args(["build", "--locked", "--quiet", "--workspace", "--features", "tenured/planted"])
        .args(["--example", "tenured-planted"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("CARGO_TARGET_DIR", built.parent().expect("profiles lie in the target directory"))
        .status()
        .expect("cargo runs this test");
    assert!(status.success(), "the server with planted bugs cannot be built");
    built.join("examples/tenured-planted")
}
