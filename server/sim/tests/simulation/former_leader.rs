//! Reads at leaders that were replaced and do not know it yet.

use std::thread;

use tenure_sim::read_at_former_leaders;

#[test]
#[ignore = "takes too long for the default run"]
fn former_leader_returns_no_stale_read() {
    for seed in [4, 5] {
        // On a separate thread, because libraries keep state per thread.
        let reads = thread::spawn(move || read_at_former_leaders(seed, 20)).join().unwrap().unwrap();
        assert!(reads.stale.is_empty(), "seed {seed}: {:#?}", reads.stale);
        assert!(reads.succeeded >= 15, "seed {seed}: only {} of 20 reads succeeded", reads.succeeded);
    }
}
