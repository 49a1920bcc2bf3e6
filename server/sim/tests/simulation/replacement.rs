//! Kills leaders, and resets connections of running leaders, with the server's default flags.

use std::env;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use tenure_sim::{replace_killed_leader, run_with_resets};

/// Runs on a separate thread, because libraries keep state per thread.
fn on_new_thread<T: Send + 'static>(run: impl FnOnce() -> Result<T, String> + Send + 'static) -> T {
    thread::spawn(run).join().unwrap().unwrap()
}

/// Runs 6 seeds, or as many as `TENURE_SEEDS` says.
#[test]
#[ignore = "takes too long for the default run"]
fn connection_resets_do_not_depose_leader() {
    let seeds = env::var("TENURE_SEEDS").map_or(6, |seeds| seeds.parse().unwrap());
    let next = AtomicU64::new(1);
    let run = || {
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed <= seeds
        {
            let report = on_new_thread(move || run_with_resets(seed, 20_000));
            assert_eq!(report.terms.len(), 1, "seed {seed}: the leader changed: {:?}", report.terms);
            assert!(report.succeeded > 200, "seed {seed}: too few requests succeeded: {report:?}");
        }
    };

    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(run);
        }
    });
}

/// The election timeout is a second, and followers wait for at least 0.9 of it.
#[test]
fn killed_leader_is_replaced_before_election_timeout() {
    for (seed, round_trip_ms, max_ms) in [(1, 2, 300), (2, 2, 300), (3, 2, 300), (4, 100, 800), (5, 100, 800)]
    {
        let replaced_ms = on_new_thread(move || replace_killed_leader(seed, round_trip_ms));
        eprintln!("seed {seed}, RTT {round_trip_ms} ms: replaced after {replaced_ms} ms");
        assert!(replaced_ms <= max_ms, "seed {seed}: failover took {replaced_ms} ms");
    }
}
