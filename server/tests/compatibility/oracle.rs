//! Runs the golden scripts of the state machine against servers. A real etcd 3.5.1 must give the
//! recorded output, including revisions, except for the differences that `scripts/differences.md`
//! lists with a reason. The scripts were written from documentation and memory, and this test
//! verifies them.
//!
//! Tenure's own server must give exactly the recorded output, which shows that the network layer
//! changes nothing. Scripts that control the clock or the store directly are left out.
//!
//! Random commands cover what no script contains. They are run against a server and the state
//! machine in memory.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use tokio::runtime::Runtime;

mod differences;
mod random;
mod remote;

use differences::Differences;
use remote::Remote;
use tenure_harness::script::{Script, scripts};
use tenure_harness::{Launch, NEW, Server};

/// Commands that control time or the store directly. Scripts that use them are not run against
/// servers.
const IN_MEMORY_ONLY: [&str; 6] = ["advance", "restart", "change_leader", "tick", "sweep", "remaining"];
/// Number of scripts that run at once. Each has its own server, because revisions only increase.
/// They spend most of their time waiting.
const PARALLELISM: usize = 6;
/// Time limit for one response. Scripts send few requests, so a server that needs longer is stuck.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcd_matches_golden_scripts() {
    let differences = Differences::read(&root().join("differences.md"));
    check_scripts(&NEW.server(), differences, 1);
}

#[test]
#[ignore = "takes too long for the default run"]
fn tenure_matches_golden_scripts() {
    check_scripts(&Launch::program_under_test(), Differences::default(), 1);
}

#[test]
fn tenure_matches_a_sample_of_the_golden_scripts() {
    check_scripts(&Launch::program_under_test(), Differences::default(), 24);
}

/// Runs every `step`th of the scripts that can run against `program`.
fn check_scripts(program: &Path, mut differences: Differences, step: usize) {
    let is_runnable =
        |(name, text): &(String, String)| !is_in_memory_only(text) && differences.is_runnable(name);
    let runnable: Vec<_> = scripts(&root()).into_iter().filter(is_runnable).collect();
    assert!(runnable.len() > 200, "only {} scripts can run against {}", runnable.len(), program.display());
    let runnable: Vec<_> = runnable.into_iter().step_by(step).collect();

    let mut failures = Vec::new();
    for ((name, golden), output) in
        map_parallel(&runnable, |runtime, (_, golden)| run_script(runtime, program, golden))
    {
        match output {
            Ok(output) => failures.extend(differences.check(name, golden, &output)),
            Err(error) => failures.push(format!("{name} failed to run: {error}")),
        }
    }

    failures.extend(differences.unused_entries());
    failures.sort();
    assert!(failures.is_empty(), "of {} scripts:\n\n{}", runnable.len(), failures.join("\n\n"));
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("state/tests/scripts")
}

fn is_in_memory_only(script: &str) -> bool {
    script.lines().any(|line| line.split(' ').next().is_some_and(|word| IN_MEMORY_ONLY.contains(&word)))
}

/// Starts a new server.
fn start(program: &Path) -> Server {
    let home = tempfile::tempdir().unwrap();
    let launch = Launch::single_member(program.to_path_buf(), home.path());
    Server::start_as(launch, home)
}

/// Returns the output of the script when run against a new server.
fn run_script(runtime: &Runtime, program: &Path, golden: &str) -> std::io::Result<String> {
    let server = start(program);
    let remote = runtime.block_on(Remote::connect(server.endpoint(), RESPONSE_TIMEOUT));
    goldenscript::generate(&mut Script::new(remote), golden)
}

/// Calls `work` for each item, several at once.
fn map_parallel<T: Sync, A: Send>(items: &[T], work: impl Fn(&Runtime, &T) -> A + Sync) -> Vec<(&T, A)> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let pending = Mutex::new(items.iter());
    let results = Mutex::new(Vec::new());

    std::thread::scope(|scope| {
        for _ in 0..PARALLELISM {
            scope.spawn(|| {
                loop {
                    // A separate statement, so that the lock is not held during the work.
                    let next = pending.lock().unwrap().next();
                    let Some(next) = next else { return };
                    let result = work(&runtime, next);
                    results.lock().unwrap().push((next, result));
                }
            });
        }
    });
    results.into_inner().unwrap()
}
