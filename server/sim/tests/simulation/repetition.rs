//! Tests that a seed repeats exactly.

use std::thread;
use std::time::Duration;

use tenure_sim::Plan;

use crate::seeds::{plan, run};

/// The order in which the runtime wakes waiters matters. Seed 303 would
/// depend on the system time, and seed 202 on the order in which a runtime drops its tasks.
#[test]
#[ignore = "needs a seeded runtime: run `cargo sim-test -- --include-ignored`"]
fn same_seed_gives_same_run() {
    for (seed, members) in [(7, 1), (303, 3), (202, 5)] {
        assert_repeatable(plan(seed, members, 5_000));
    }
}

#[test]
#[ignore = "needs a seeded runtime: run `cargo sim-test -- --include-ignored`"]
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
