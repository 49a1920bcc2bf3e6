//! Runs members in different regions, with the server's default flags.

use std::thread;
use std::time::Duration;

use tenure_sim::{Seen, live_apart};

/// Runs on a separate thread, because libraries keep state per thread.
fn apart(seed: u64, round_trip_ms: u64, period_ms: u64) -> Seen {
    let report = thread::spawn(move || live_apart(seed, round_trip_ms, period_ms)).join().unwrap();
    let report = report.unwrap_or_else(|reason| panic!("RTT {round_trip_ms} ms: {reason}"));
    eprintln!(
        "RTT {round_trip_ms} ms: {} requests succeeded, max latency {:?}",
        report.answered, report.slowest
    );
    report
}

#[test]
fn leader_is_stable_under_high_latency() {
    for (seed, round_trip_ms, period_ms) in [(1, 100, 40_000), (2, 200, 15_000)] {
        let report = apart(seed, round_trip_ms, period_ms);

        assert_eq!(report.terms.len(), 1, "RTT {round_trip_ms} ms: the leader changed: {:?}", report.terms);
        assert!(report.failed.is_empty(), "RTT {round_trip_ms} ms: {:#?}", report.failed);
        assert!(report.answered > 200, "too few requests succeeded: {report:?}");
        assert!(report.slowest < Duration::from_secs(2), "a request took {:?}", report.slowest);
    }
}
