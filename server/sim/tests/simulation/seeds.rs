//! Runs a few seeds, and tests that a seed repeats exactly and that planted bugs violate the
//! invariants. `cargo sim` runs any number of seeds.

use std::thread;
use std::time::Duration;

use tenure_sim::{Plan, Planted, RunReport, Violation, simulate};

fn plan(seed: u64, members: usize, faults_ms: u64) -> Plan {
    Plan {
        seed,
        members,
        faults_ms,
        has_applications: false,
        has_lasting_faults: false,
        planted: None,
        on_event: None,
    }
}

/// Runs on a separate thread, because libraries keep state per thread.
pub fn run(plan: Plan) -> Result<RunReport, Violation> {
    thread::spawn(move || simulate(&plan)).join().unwrap()
}

fn assert_invariants_hold(seeds: impl Iterator<Item = u64>, members: usize) {
    for plan in seeds.map(|seed| plan(seed, members, 8_000)) {
        let command = plan.repro_command();
        let report = run(plan).unwrap_or_else(|violation| panic!("{violation}\n  {command}"));
        assert!(report.succeeded > 100, "too few requests succeeded: {report:?}\n  {command}");
    }
}

#[test]
fn single_member_keeps_invariants_under_crashes() {
    assert_invariants_hold(1..=4, 1);
}

#[test]
fn three_members_keep_invariants_under_faults() {
    assert_invariants_hold(101..=101, 3);
}

#[test]
#[ignore = "takes too long for the default run"]
fn three_members_keep_invariants_with_further_seeds() {
    assert_invariants_hold(102..=104, 3);
}

#[test]
fn quorum_makes_progress_under_lasting_faults() {
    let plan = Plan { has_lasting_faults: true, ..plan(2, 3, 0) };
    let command = plan.repro_command();
    run(plan).unwrap_or_else(|violation| panic!("{violation}\n  {command}"));
}

/// The order in which the runtime wakes waiters matters. Seed 303 would
/// depend on the system time, and seed 202 on the order in which a runtime drops its tasks.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs a seeded runtime: run `cargo sim-test`")]
fn same_seed_gives_same_run() {
    for (seed, members) in [(7, 1), (303, 3), (202, 5)] {
        assert_repeatable(plan(seed, members, 5_000));
    }
}

#[test]
#[ignore = "needs a seeded runtime: run `cargo sim-test -- --include-ignored`"]
#[cfg(tokio_unstable)]
fn same_seed_gives_same_run_with_applications() {
    assert_repeatable(Plan { has_applications: true, ..plan(4, 3, 3_000) });
}

/// Checks that a plan gives the same result regardless of other simulations in the process and of the
/// machine's speed.
fn assert_repeatable(plan: Plan) {
    fn stall(_: u64, _: &str) {
        // Longer than the second for which the HTTP/2 library keeps a reset stream.
        thread::sleep(Duration::from_millis(1_100));
    }

    let first = run(plan.clone()).unwrap();
    let repeated = thread::scope(|scope| {
        let slow = Plan { on_event: Some(stall), ..plan.clone() };
        let other = Plan { seed: plan.seed + 1, ..plan.clone() };
        let other = scope.spawn(|| run(other));
        let slow = run(slow);
        assert_ne!(other.join().unwrap().unwrap().hash, first.hash);
        slow.unwrap()
    });

    assert_eq!(first, repeated, "{}", plan.repro_command());
}

/// Runs seeds with a planted bug until an invariant is violated.
fn first_violation(planted: Planted, members: usize) -> Violation {
    let violation =
        (1..=12).find_map(|seed| run(Plan { planted: Some(planted), ..plan(seed, members, 12_000) }).err());
    violation.unwrap_or_else(|| panic!("no invariant detected {planted:?}"))
}

#[test]
#[ignore = "takes too long for the default run"]
fn ignored_fsync_is_detected() {
    let violation = first_violation(Planted::IgnoredFsync, 1);
    assert_ne!(violation.invariant, "the cluster is available", "{violation}");
}

#[test]
fn lost_watch_event_is_detected() {
    assert_eq!(first_violation(Planted::LostEvent, 1).invariant, "watchers receive all events in order");
}

#[test]
#[ignore = "takes too long for the default run"]
fn stale_local_reads_are_detected() {
    assert_eq!(first_violation(Planted::LocalReads, 3).invariant, "responses are linearizable");
}

#[test]
fn fast_clock_is_detected() {
    assert_eq!(first_violation(Planted::FastClock, 1).invariant, "no lease expires early");
}

#[test]
fn duplicate_proposal_is_detected() {
    assert_eq!(
        first_violation(Planted::DuplicateProposal, 3).invariant,
        "each proposal is applied at most once"
    );
}
