//! Runs a few seeds, and tests that a seed repeats exactly and that planted bugs violate the
//! invariants. `cargo sim` runs any number of seeds.

use std::thread;
use std::time::Duration;

use tenure_sim::{Broken, Lived, Plan, Planted, live};

fn plan(seed: u64, members: usize, faults_ms: u64) -> Plan {
    Plan { seed, members, trouble_ms: faults_ms, planted: None, tell: None }
}

/// Runs on a separate thread, because libraries keep state per thread.
fn lived(plan: Plan) -> Result<Lived, Broken> {
    thread::spawn(move || live(&plan)).join().unwrap()
}

fn all_hold(seeds: impl Iterator<Item = u64>, members: usize) {
    for plan in seeds.map(|seed| plan(seed, members, 8_000)) {
        let command = plan.again();
        let report = lived(plan).unwrap_or_else(|violation| panic!("{violation}\n  {command}"));
        assert!(report.answered > 100, "too few requests succeeded: {report:?}\n  {command}");
    }
}

#[test]
fn single_member_keeps_invariants_under_crashes() {
    all_hold(1..=4, 1);
}

#[test]
fn three_members_keep_invariants_under_faults() {
    all_hold(101..=104, 3);
}

/// The order in which the runtime wakes waiters matters. Seed 303 would
/// depend on the system time, and seed 202 on the order in which a runtime drops its tasks.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs a seeded runtime: run `cargo sim-test`")]
fn same_seed_gives_same_run() {
    assert_repeatable(&[(7, 1), (303, 3), (202, 5)]);
}

/// Checks that each pair of seed and cluster size gives the same result regardless of other
/// simulations in the process and of the machine's speed.
fn assert_repeatable(seeds: &[(u64, usize)]) {
    fn dawdle(_: u64, _: &str) {
        // Longer than the second for which the HTTP/2 library keeps a reset stream.
        thread::sleep(Duration::from_millis(1_100));
    }

    for &(seed, members) in seeds {
        let plan = plan(seed, members, 5_000);
        let first = lived(plan.clone()).unwrap();

        let repeated = thread::scope(|scope| {
            let slow = Plan { tell: Some(dawdle), ..plan.clone() };
            let others = (1..=3).map(|offset| Plan { seed: seed + offset, ..plan.clone() });
            let others: Vec<_> = others.map(|plan| scope.spawn(|| lived(plan))).collect();
            let slow = scope.spawn(|| lived(slow)).join().unwrap();
            for other in others {
                assert_ne!(other.join().unwrap().unwrap().hash, first.hash);
            }
            slow.unwrap()
        });

        assert_eq!(first, repeated, "{}", plan.again());
    }
}

/// Runs seeds with a planted bug until an invariant is violated.
fn caught(planted: Planted, members: usize) -> Broken {
    let violation =
        (1..=12).find_map(|seed| lived(Plan { planted: Some(planted), ..plan(seed, members, 12_000) }).err());
    violation.unwrap_or_else(|| panic!("no invariant detected {planted:?}"))
}

#[test]
fn ignored_fsync_is_detected() {
    let violation = caught(Planted::LyingDisks, 1);
    assert_ne!(violation.law, "the cluster is available", "{violation}");
}

#[test]
fn lost_watch_event_is_detected() {
    assert_eq!(caught(Planted::LostEvent, 1).law, "watchers receive all events in order");
}

#[test]
fn stale_local_reads_are_detected() {
    assert_eq!(caught(Planted::LocalReads, 3).law, "responses are linearizable");
}

#[test]
fn fast_clock_is_detected() {
    assert_eq!(caught(Planted::RacingClock, 1).law, "no lease expires early");
}

#[test]
fn duplicate_proposal_is_detected() {
    assert_eq!(caught(Planted::ProposedAnew, 3).law, "each proposal is applied at most once");
}
