//! Runs members in different regions, with the server's default flags.

use std::thread;
use std::time::Duration;

use tenure_sim::{Observations, run_with_latency};

/// Runs on a separate thread, because libraries keep state per thread.
fn simulate(seed: u64, round_trip_ms: u64, period_ms: u64) -> Observations {
    let report = thread::spawn(move || run_with_latency(seed, round_trip_ms, period_ms)).join().unwrap();
    let report = report.unwrap_or_else(|reason| panic!("RTT {round_trip_ms} ms: {reason}"));
    eprintln!(
        "RTT {round_trip_ms} ms: {} requests succeeded, max latency {:?}",
        report.succeeded, report.slowest
    );
    report
}

#[test]
#[ignore = "takes too long for the default run"]
fn leader_is_stable_under_high_latency() {
    for (seed, round_trip_ms, period_ms) in [(1, 100, 40_000), (2, 200, 15_000)] {
        let report = simulate(seed, round_trip_ms, period_ms);

        assert_eq!(report.terms.len(), 1, "RTT {round_trip_ms} ms: the leader changed: {:?}", report.terms);
        assert!(report.failed.is_empty(), "RTT {round_trip_ms} ms: {:#?}", report.failed);
        assert!(report.succeeded > 200, "too few requests succeeded: {report:?}");
        assert!(report.slowest < Duration::from_secs(2), "a request took {:?}", report.slowest);
    }
}
