//! Tests that a server keeps its guarantees when the power fails at any moment. As in the test
//! `kill`, clients write, read, hold leases and watch. Then the process is killed, and each file
//! loses any of its unsynced pages. The server must start on what is left, and the whole history
//! must match what the clients observed.
//!
//! `recorder.c` is loaded into the server and records every write and sync; it needs a C compiler.
//! `files.rs` chooses from the seed what is lost.
//!
//! The test runs 50 rounds, or 1000 with `TENURE_LONG=1`, or the number in `TENURE_ROUNDS`.
//! `TENURE_SEED` repeats the random choices of a run, but not its timing. A failed round keeps the
//! data directory as the power cut left it, and prints its path.

mod files;
mod survivor;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use files::RecordedFiles;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_disk::Loss;
use tenure_harness::history::{Operation, Recorder};
use tenure_harness::{Launch, Server};
use tokio::task::{JoinHandle, block_in_place};

use crate::durability::kill::TIMEOUT;
use crate::durability::kill::audit::Audit;
use crate::durability::kill::load::Worker;
use crate::durability::kill::watcher::Watcher;

const WORKERS: usize = 6;
/// Rounds before a new member replaces the old one, so that first starts are tested repeatedly.
const ROUNDS_PER_MEMBER: usize = 20;

/// A server under the recorder.
struct Member {
    server: Server,
    files: RecordedFiles,
    /// File that tells the recorder which sync to fail.
    trigger: PathBuf,
}

impl Member {
    /// Prepares a member without starting it. Snapshots are so frequent that the log is truncated
    /// constantly.
    fn new() -> Member {
        let home = tempfile::tempdir().unwrap();
        let library = home.path().join("recorder.so");
        let record = home.path().join("record");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/durability/power_cut/recorder.c");
        let built =
            Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(source).status();
        assert!(built.expect("this test needs a C compiler, `cc`").success(), "recorder.c does not compile");

        let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
        launch.wrapper = vec![
            "env".to_owned(),
            format!("RECORDER_FILE={}", record.display()),
            format!("LD_PRELOAD={}", library.display()),
        ];
        let flags = ["--snapshot-count=300", "--snapshot-catchup-entries=20", "--log-segment-bytes=4MiB"];
        launch.extra_flags.extend(flags.map(str::to_owned));
        let files = RecordedFiles::new(&launch.data_dir, &record);
        Member { server: Server::prepared(launch, home), files, trigger: record.with_extension("fail") }
    }

    /// Cuts the power. In some rounds this happens again while the server is recovering.
    fn cut_power(&mut self, rng: &mut StdRng) {
        self.server.kill();
        self.drop_unsynced_data(rng);

        while rng.random_bool(0.2) {
            self.server.spawn();
            std::thread::sleep(Duration::from_millis(rng.random_range(0..400)));
            self.server.kill();
            self.drop_unsynced_data(rng);
        }
    }

    fn drop_unsynced_data(&mut self, rng: &mut StdRng) {
        let loss = match rng.random_range(0..10) {
            0 => Loss::Everything,
            1 => Loss::Nothing,
            2..4 => Loss::Sectors(rng.random()),
            _ => Loss::Pages(rng.random()),
        };

        self.files.replay();
        self.files.cut_power(loss);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let saved_dir =
                Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("power-cut-{}", std::process::id()));
            self.files.write_to(&saved_dir);
            eprintln!("the data directory as the last power cut left it is in {}", saved_dir.display());
        }
    }
}

fn start_load(workers: &mut Vec<Worker>, endpoint: &str, history: &Recorder) -> Vec<JoinHandle<Worker>> {
    workers.drain(..).map(|worker| tokio::spawn(worker.run(endpoint.to_owned(), history.clone()))).collect()
}

async fn join_load(load: Vec<JoinHandle<Worker>>, workers: &mut Vec<Worker>) {
    for worker in load {
        let result = tokio::time::timeout(TIMEOUT, worker).await.expect("a request outlived its server");
        workers.push(result.expect("a worker found a fault; see above"));
    }
}

fn acknowledged_writes(history: &Recorder) -> usize {
    history.read(|operations| operations.iter().filter_map(Operation::acknowledged_revision).count())
}

fn new_workers(rng: &mut StdRng) -> Vec<Worker> {
    (0..WORKERS).map(|number| Worker::new(number, rng.random())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_few_power_cuts() {
    check_power_cuts(6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn acknowledged_writes_survive_power_cuts() {
    check_power_cuts(rounds()).await;
}

async fn check_power_cuts(rounds: usize) {
    let seed = tenure_harness::seed();
    eprintln!("TENURE_SEED={seed} TENURE_ROUNDS={rounds}");

    let mut rng = StdRng::seed_from_u64(seed);
    let mut repaired = 0;
    for first in (0..rounds).step_by(ROUNDS_PER_MEMBER) {
        let mut member = block_in_place(Member::new);
        let mut workers = new_workers(&mut rng);
        let history = Recorder::with_system_clock();
        let mut watchers = Watcher::all_and_shared_keys(&history);
        let mut audit = Audit::new();

        // Half of the members lose power during their first start.
        block_in_place(|| member.server.spawn());
        if rng.random_bool(0.5) {
            std::thread::sleep(Duration::from_millis(rng.random_range(0..500)));
            block_in_place(|| member.cut_power(&mut rng));
            block_in_place(|| member.server.spawn());
        }
        block_in_place(|| member.server.wait_until_ready());

        for round in first + 1..=rounds.min(first + ROUNDS_PER_MEMBER) {
            let endpoint = member.server.endpoint();
            for watcher in &mut watchers {
                watcher.resume(&endpoint).await;
            }
            let load = start_load(&mut workers, &endpoint, &history);

            tokio::time::sleep(Duration::from_millis(rng.random_range(0..1000))).await;
            block_in_place(|| member.cut_power(&mut rng));
            join_load(load, &mut workers).await;
            for watcher in &mut watchers {
                watcher.wait_for_disconnect().await;
            }

            block_in_place(|| member.server.restart());
            for watcher in &mut watchers {
                watcher.resume(&endpoint).await;
            }

            let stats = audit.run(&endpoint, &history, &mut watchers).await;
            eprintln!("round {round}: {stats}");
            if rng.random_bool(0.3) {
                audit.compact(&endpoint).await;
            }
        }
        repaired += member.server.log().matches("damaged the end of the store's journal").count();
    }
    eprintln!("{repaired} damaged journals were repaired");
}

fn rounds() -> usize {
    match std::env::var("TENURE_ROUNDS") {
        Ok(text) => text.parse().expect("TENURE_ROUNDS must be a whole number"),
        Err(_) if tenure_harness::long() => 1000,
        Err(_) => 50,
    }
}

/// Fails a sync of the store's journal. The kernel then marks the pages as clean although they are
/// not on disk, and still returns their contents. The server stops, restarts, and truncates its
/// log. The next power cut loses those pages for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn pages_of_failed_sync_are_not_trusted_after_restart() {
    let mut rng = StdRng::seed_from_u64(tenure_harness::seed());
    let mut member = block_in_place(Member::new);
    let mut workers = new_workers(&mut rng);
    let mut audit = Audit::new();
    let endpoint = member.server.endpoint();
    let history = Recorder::with_system_clock();
    block_in_place(|| member.server.restart());

    let load = start_load(&mut workers, &endpoint, &history);
    while acknowledged_writes(&history) < 200 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    std::fs::write(&member.trigger, ".jnl").unwrap();
    let code = block_in_place(|| member.server.wait_for_exit());
    assert_ne!(code, Some(0), "a server whose store failed exits with an error");
    assert!(!member.trigger.exists(), "it ended for another reason");
    join_load(load, &mut workers).await;
    member.files.replay();

    block_in_place(|| member.server.restart());
    let before = acknowledged_writes(&history);
    let load = start_load(&mut workers, &endpoint, &history);
    // The log is purged in steps of 1000 entries.
    while acknowledged_writes(&history) < before + 4000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    member.server.kill();
    join_load(load, &mut workers).await;
    member.files.replay();
    member.files.cut_power(Loss::Everything);

    block_in_place(|| member.server.restart());
    eprintln!("{}", audit.run(&endpoint, &history, &mut []).await);
}

/// Checks that the recorder sees everything that the server writes. The other tests depend on it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorder_captures_every_write() {
    let mut rng = StdRng::seed_from_u64(tenure_harness::seed());
    let mut member = block_in_place(Member::new);
    let mut workers = new_workers(&mut rng);
    let history = Recorder::with_system_clock();

    for _ in 0..2 {
        block_in_place(|| member.server.restart());
        let load = start_load(&mut workers, &member.server.endpoint(), &history);
        tokio::time::sleep(Duration::from_secs(2)).await;
        block_in_place(|| member.server.stop());
        join_load(load, &mut workers).await;

        member.files.replay();
        assert_eq!(member.files.differences(), Vec::<PathBuf>::new());
    }
}
