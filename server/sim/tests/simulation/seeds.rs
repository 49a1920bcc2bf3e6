//! Runs a few seeds, and tests that a seed repeats exactly and that planted bugs violate the
//! invariants. `cargo sim` runs any number of seeds.

use std::thread;
use std::time::Duration;

use tenure_sim::{Broken, Lived, Plan, Planted, live};

fn plan(seed: u64, members: usize, trouble_ms: u64) -> Plan {
    Plan { seed, members, trouble_ms, planted: None, tell: None }
}

/// Runs on a separate thread, because libraries keep state per thread.
fn lived(plan: Plan) -> Result<Lived, Broken> {
    thread::spawn(move || live(&plan)).join().unwrap()
}

fn all_hold(seeds: impl Iterator<Item = u64>, members: usize) {
    for plan in seeds.map(|seed| plan(seed, members, 8_000)) {
        let again = plan.again();
        let life = lived(plan).unwrap_or_else(|broken| panic!("{broken}\n  {again}"));
        assert!(life.answered > 100, "hardly anything was answered: {life:?}\n  {again}");
    }
}

#[test]
fn one_member_among_crashes() {
    all_hold(1..=4, 1);
}

#[test]
fn three_members_among_faults() {
    all_hold(101..=104, 3);
}

/// The order in which the runtime wakes waiters matters. Seed 303 would
/// depend on the system time, and seed 202 on the order in which a runtime drops its tasks.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs a seeded runtime: run `cargo sim-test`")]
fn a_seed_repeats() {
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
        let again = thread::scope(|scope| {
            let slow = Plan { tell: Some(dawdle), ..plan.clone() };
            let beside = (1..=3).map(|more| Plan { seed: seed + more, ..plan.clone() });
            let beside: Vec<_> = beside.map(|plan| scope.spawn(|| lived(plan))).collect();
            let slow = scope.spawn(|| lived(slow)).join().unwrap();
            for other in beside {
                assert_ne!(other.join().unwrap().unwrap().hash, first.hash);
            }
            slow.unwrap()
        });
        assert_eq!(first, again, "{}", plan.again());
    }
}

/// Runs seeds with a planted bug until an invariant is violated.
fn caught(planted: Planted, members: usize) -> Broken {
    let broken =
        (1..=12).find_map(|seed| lived(Plan { planted: Some(planted), ..plan(seed, members, 12_000) }).err());
    broken.unwrap_or_else(|| panic!("nobody noticed {planted:?}"))
}

#[test]
fn disks_that_lie_are_noticed() {
    let broken = caught(Planted::LyingDisks, 1);
    assert_ne!(broken.law, "the cluster serves", "{broken}");
}

#[test]
fn an_event_that_is_not_told_is_noticed() {
    assert_eq!(caught(Planted::LostEvent, 1).law, "watchers hear of everything, in order");
}

#[test]
fn reads_without_a_proof_are_noticed() {
    assert_eq!(caught(Planted::LocalReads, 3).law, "answers are linearizable");
}

#[test]
fn a_clock_that_races_is_noticed() {
    assert_eq!(caught(Planted::RacingClock, 1).law, "no lease ends early");
}

#[test]
fn a_proposal_that_is_made_anew_is_noticed() {
    assert_eq!(caught(Planted::ProposedAnew, 3).law, "each proposal is applied at most once");
}
