//! Tests that a server killed at any moment keeps its guarantees. In each round clients write,
//! read, hold leases and watch while the process is killed (`kill -9`) and restarted on the same
//! directory. Then the history since the last round is read back and checked, mostly by the
//! harness. Each revision in it must be exactly what one client requested:
//!
//! - Every acknowledged write is complete and at the revision in its response. No revision
//!   is used twice or left out.
//! - A write without a response is there completely or not at all.
//! - Every read returned the true state at its revision.
//! - Acknowledged leases exist with their TTL and keys, and revoked leases do not.
//! - A watch that resumes after the last revision it saw misses nothing and repeats nothing.
//!
//! The test runs 20 rounds, or 200 with `TENURE_LONG=1`, or the number in `TENURE_ROUNDS`.
//! `TENURE_SEED` repeats the random choices of a run, but not its timing.

pub mod audit;
mod leases;
pub mod load;
pub mod watcher;

use std::time::Duration;

use audit::Audit;
use load::Worker;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_harness::Server;
use tenure_harness::history::Recorder;
use watcher::Watcher;

const WORKERS: usize = 8;
/// Time limit for anything that a running server does at once.
pub const TIMEOUT: Duration = Duration::from_mins(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_few_kills() {
    check_kills(tenure_harness::size(2, 5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn acknowledged_writes_survive_repeated_kills() {
    check_kills(rounds()).await;
}

async fn check_kills(rounds: usize) {
    let seed = tenure_harness::seed();
    eprintln!("TENURE_SEED={seed} TENURE_ROUNDS={rounds}");

    let mut rng = StdRng::seed_from_u64(seed);
    let mut server = tokio::task::block_in_place(start_with_frequent_snapshots);
    let mut workers: Vec<Worker> = (0..WORKERS).map(|number| Worker::new(number, rng.random())).collect();
    let recorder = Recorder::with_system_clock();
    let mut watchers = Watcher::all_and_shared_keys(&recorder);
    let mut audit = Audit::new();

    for round in 1..=rounds {
        for watcher in &mut watchers {
            watcher.resume(&server.endpoint()).await;
        }
        let load: Vec<_> = workers
            .drain(..)
            .map(|worker| tokio::spawn(worker.run(server.endpoint(), recorder.clone())))
            .collect();

        let delay = Duration::from_millis(rng.random_range(0..1500));
        tokio::time::sleep(delay).await;
        tokio::task::block_in_place(|| kill_or_stop(&mut server, &mut rng));
        for worker in load {
            let result = tokio::time::timeout(TIMEOUT, worker).await.expect("a request outlived its server");
            workers.push(result.expect("a worker found a fault; see above"));
        }
        for watcher in &mut watchers {
            watcher.wait_for_disconnect().await;
        }

        tokio::task::block_in_place(|| restart(&mut server, &mut rng));
        for watcher in &mut watchers {
            watcher.resume(&server.endpoint()).await;
        }

        let stats = audit.run(&server.endpoint(), &recorder, &mut watchers).await;
        eprintln!("round {round}, after {delay:?}: {stats}");
        if rng.random_bool(0.3) {
            audit.compact(&server.endpoint()).await;
        }
    }
}

fn rounds() -> usize {
    match std::env::var("TENURE_ROUNDS") {
        Ok(text) => text.parse().expect("TENURE_ROUNDS must be a whole number"),
        Err(_) if tenure_harness::long() => 200,
        Err(_) => 20,
    }
}

/// Starts a server that takes snapshots so often that the log is truncated constantly, and some
/// kills interrupt that.
fn start_with_frequent_snapshots() -> Server {
    Server::start_with(&["--snapshot-count", "500"])
}

/// Kills the server, or in about one of ten rounds stops it with SIGTERM, which must keep the same
/// guarantees.
fn kill_or_stop(server: &mut Server, rng: &mut StdRng) {
    if rng.random_bool(0.1) {
        server.stop();
    } else {
        server.kill();
    }
}

/// Restarts the server. In some rounds it is first killed during recovery, possibly several times.
fn restart(server: &mut Server, rng: &mut StdRng) {
    while rng.random_bool(0.2) {
        server.spawn();
        std::thread::sleep(Duration::from_millis(rng.random_range(0..400)));
        server.kill();
    }
    server.restart();
}
