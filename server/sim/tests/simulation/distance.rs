//! Runs members in different regions, with the server's default flags.

use std::thread;
use std::time::Duration;

use tenure_sim::{Seen, live_apart};

/// Runs on a separate thread, because libraries keep state per thread.
fn apart(seed: u64, round_trip_ms: u64, part_ms: u64) -> Seen {
    let lived = thread::spawn(move || live_apart(seed, round_trip_ms, part_ms)).join().unwrap();
    let lived = lived.unwrap_or_else(|why| panic!("{round_trip_ms} ms apart: {why}"));
    eprintln!("{round_trip_ms} ms: {} answered, the slowest after {:?}", lived.answered, lived.slowest);
    lived
}

#[test]
fn members_that_are_far_apart_keep_their_leader() {
    for (seed, round_trip_ms, part_ms) in [(1, 100, 40_000), (2, 200, 15_000)] {
        let lived = apart(seed, round_trip_ms, part_ms);
        assert_eq!(lived.terms.len(), 1, "{round_trip_ms} ms apart the lead changed: {:?}", lived.terms);
        assert!(lived.failed.is_empty(), "{round_trip_ms} ms apart: {:#?}", lived.failed);
        assert!(lived.answered > 200, "hardly anything was answered: {lived:?}");
        assert!(lived.slowest < Duration::from_secs(2), "a request took {:?}", lived.slowest);
    }
}
