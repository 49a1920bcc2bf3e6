//! Runs a few seeds, and tests that planted bugs violate the invariants. `cargo sim` runs any number
//! of seeds.

use std::thread;

use tenure_sim::{Plan, Planted, RunReport, Violation, simulate};

pub fn plan(seed: u64, members: usize, faults_ms: u64) -> Plan {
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
    assert_invariants_hold(1..=tenure_harness::size(2, 4), 1);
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

/// Runs seeds with a planted bug until an invariant is violated.
fn first_violation(planted: Planted, members: usize) -> Violation {
    let violation =
        (1..=12).find_map(|seed| run(Plan { planted: Some(planted), ..plan(seed, members, 12_000) }).err());
    violation.unwrap_or_else(|| panic!("no invariant detected {planted:?}"))
}

#[test]
fn lost_watch_event_is_detected() {
    assert_eq!(first_violation(Planted::LostEvent, 1).invariant, "watchers receive all events in order");
}

#[test]
fn fast_clock_is_detected() {
    assert_eq!(first_violation(Planted::FastClock, 1).invariant, "no lease expires early");
}

#[test]
#[ignore = "takes too long for the default run"]
fn duplicate_proposal_is_detected() {
    assert_eq!(
        first_violation(Planted::DuplicateProposal, 3).invariant,
        "each proposal is applied at most once"
    );
}

/// These need the most seeds. `.ci/run planted` selects them by the name of this module.
mod planted {
    use super::*;

    #[test]
    #[ignore = "takes too long for the default run"]
    fn ignored_fsync_is_detected() {
        let violation = first_violation(Planted::IgnoredFsync, 1);
        assert_ne!(violation.invariant, "the cluster is available", "{violation}");
    }

    #[test]
    #[ignore = "takes too long for the default run"]
    fn stale_local_reads_are_detected() {
        assert_eq!(first_violation(Planted::LocalReads, 3).invariant, "responses are linearizable");
    }
}
