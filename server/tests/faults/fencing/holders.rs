//! Runs the holder processes. They are stopped with SIGSTOP for longer than a session lasts and
//! resumed, or killed with SIGKILL and restarted, mostly while they hold a lock.

use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::sleep;

use super::HOLDERS;
use super::checker::{ElementState, Entry};
use super::holder::{self, HolderConfig};
use crate::cluster::Cluster;

/// Interval at which a holder may be disturbed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Probability of disturbing a holder in each interval: about one per second.
const DISTURBANCE_PROBABILITY: f64 = 0.12;
/// Maximum number of holders stopped at the same time.
const STOPPED_MAX: usize = 2;
/// Longer than a session of 2 s lasts, even if a new leader extends it. `SHORT_MS` is shorter than
/// a session.
const LONG_MS: std::ops::Range<u64> = 3_500..7_000;
const SHORT_MS: std::ops::Range<u64> = 100..1_500;
/// Time limit for all holders to finish their current element and end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum length of a journal line in bytes.
const LINE_MAX: i64 = 200;

pub struct Holders {
    holders: Vec<Holder>,
    disturbances: Disturbances,
    _home: TempDir,
}

/// Number of disturbances of each kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disturbances {
    stopped_long: usize,
    stopped_briefly: usize,
    killed: usize,
    /// Number of disturbances, of all kinds, that hit a holder with a lock.
    while_holding: usize,
}

struct Holder {
    config: HolderConfig,
    namespace: Option<String>,
    log: PathBuf,
    child: Child,
    stopped_until: Option<Instant>,
}

impl Holders {
    /// Starts the holders, each in its own network namespace if the cluster has a network.
    pub fn start(cluster: &Cluster, guarded: bool, seed: u64) -> Holders {
        let home = tempfile::tempdir().expect("a temporary directory");
        let holders = (0..HOLDERS).map(|number| {
            let journal = home.path().join(format!("journal{number}"));
            File::create(&journal).expect("the test directory is accessible");
            let journal = journal.to_str().expect("temporary directories have plain names").to_owned();
            let endpoints = cluster.endpoints();
            let config = HolderConfig { number, restarts: 0, seed, guarded, journal, endpoints };

            let network = cluster.network.as_ref();
            let namespace = network.map(|network| network.namespace(cluster.members.len() + number));
            let log = home.path().join(format!("log{number}"));
            let child = start(&config, namespace.as_deref(), &log);
            Holder { config, namespace, log, child, stopped_until: None }
        });
        Holders { holders: holders.collect(), disturbances: Disturbances::default(), _home: home }
    }

    /// Stops and kills holders until `stop` is set, then resumes all of them.
    pub async fn disturb(mut self, stop: Arc<AtomicBool>, mut rng: StdRng) -> Holders {
        while !stop.load(Ordering::Relaxed) {
            sleep(POLL_INTERVAL).await;
            let now = Instant::now();
            for holder in &mut self.holders {
                if holder.stopped_until.is_some_and(|until| until <= now) {
                    holder.resume();
                }
            }

            let stopped = self.holders.iter().filter(|holder| holder.stopped_until.is_some()).count();
            if stopped < STOPPED_MAX && rng.random_bool(DISTURBANCE_PROBABILITY) {
                self.disturb_one(&mut rng);
            }
        }

        self.holders.iter_mut().for_each(Holder::resume);
        self
    }

    fn disturb_one(&mut self, rng: &mut StdRng) {
        let running = |number: &usize| self.holders[*number].stopped_until.is_none();
        let running: Vec<usize> = (0..HOLDERS).filter(running).collect();
        let holding: Vec<usize> =
            running.iter().copied().filter(|number| self.holders[*number].holds_lock()).collect();
        let candidates = if holding.is_empty() { &running } else { &holding };
        let holder = &mut self.holders[*candidates.choose(rng).expect("not all are stopped")];

        let Disturbances { stopped_long, stopped_briefly, killed, while_holding } = &mut self.disturbances;
        match rng.random_range(0..10) {
            0..7 => {
                *stopped_long += 1;
                holder.pause(Duration::from_millis(rng.random_range(LONG_MS)));
            }
            7..9 => {
                *stopped_briefly += 1;
                holder.pause(Duration::from_millis(rng.random_range(SHORT_MS)));
            }
            _ => {
                *killed += 1;
                holder.kill();
            }
        }

        // Checked again, because the holder may have continued until the signal arrived.
        *while_holding += usize::from(holder.holds_lock());
        if holder.stopped_until.is_none() {
            holder.restart();
        }
    }

    /// Lets the holders finish and waits for their end. Returns their journals and the number of
    /// disturbances.
    pub async fn finish(mut self) -> (Vec<Entry>, Disturbances) {
        for holder in &mut self.holders {
            holder.child.stdin = None;
        }

        let deadline = Instant::now() + EXIT_TIMEOUT;
        let mut entries = Vec::new();
        for holder in &mut self.holders {
            let status = loop {
                if let Some(status) = holder.child.try_wait().expect("the child can be waited for") {
                    break status;
                }
                assert!(Instant::now() < deadline, "a holder did not exit");
                sleep(POLL_INTERVAL).await;
            };

            let log = std::fs::read_to_string(&holder.log).unwrap_or_default();
            assert!(status.success(), "holder {} failed:\n{log}", holder.config.number);
            let journal =
                std::fs::read_to_string(&holder.config.journal).expect("the test directory is accessible");
            entries.extend(journal.lines().map(|line| Entry::parse(line).expect("whole lines")));
        }
        (entries, self.disturbances)
    }
}

impl Holder {
    fn pause(&mut self, duration: Duration) {
        self.signal(Signal::STOP);
        self.stopped_until = Some(Instant::now() + duration);
    }

    fn resume(&mut self) {
        if self.stopped_until.take().is_some() {
            self.signal(Signal::CONT);
        }
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        self.child.wait().expect("the child can be waited for");
    }

    /// Restarts the holder after it was killed.
    fn restart(&mut self) {
        self.config.restarts += 1;
        self.child = start(&self.config, self.namespace.as_deref(), &self.log);
    }

    fn signal(&mut self, signal: Signal) {
        // Once `try_wait` has seen the exit, the process ID may belong to another process.
        if self.child.try_wait().expect("the child can be waited for").is_none() {
            kill_process(Pid::from_child(&self.child), signal).expect("the child has not been reaped");
        }
    }

    /// Returns true if the holder has a lock, according to the last line of its journal.
    fn holds_lock(&self) -> bool {
        let mut file = File::open(&self.config.journal).expect("the test directory is accessible");
        // The seek fails if the journal is shorter, which is then read from the start.
        let _ = file.seek(SeekFrom::End(-LINE_MAX));
        let mut tail = String::new();
        file.read_to_string(&mut tail).expect("plain text");
        tail.lines().last().and_then(Entry::parse).is_some_and(|entry| entry.state == ElementState::Holds)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn start(config: &HolderConfig, namespace: Option<&str>, log: &Path) -> Child {
    let log = File::options().create(true).append(true).open(log).expect("the test directory is accessible");
    let program = std::env::current_exe().expect("the test binary has a path");

    // Each of these programs replaces itself with the next, so that the child's process ID is the
    // holder's.
    let mut command = match namespace {
        Some(namespace) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace]).arg(program);
            command
        }
        None => Command::new(program),
    };
    command.args(["--exact", holder::TEST_NAME, "--include-ignored", "--nocapture"]);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env(holder::CONFIG_VARIABLE, config.encode());

    let stderr = log.try_clone().expect("an open file");
    let child = command.stdin(Stdio::piped()).stdout(log).stderr(stderr).spawn();
    child.expect("this program can be started")
}

impl fmt::Display for Disturbances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Disturbances { stopped_long, stopped_briefly, killed, while_holding } = self;
        write!(
            f,
            "holders were stopped {stopped_long} times for longer than a session and {stopped_briefly} times for less, and \
             killed {killed} times; {while_holding} times one that held a lock"
        )
    }
}
