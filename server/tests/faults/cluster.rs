//! A cluster of real processes, each with its own address, log file and disk, that can be killed,
//! stopped and started one by one. This module knows how servers are run, but neither the clients'
//! requests nor the faults.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::network::{Network, run};
use crate::volume::Volume;
use tenure_harness::{Deadline, Launch};

const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// A feature of the machine that only some faults need.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Facility {
    /// A network namespace for each member. Needs root.
    Network,
    /// A file system for each member. Needs root.
    Volumes,
    /// A wall clock for each member. Needs libfaketime.
    Clocks,
}

/// Parameters of a cluster.
#[derive(Clone)]
pub struct ClusterConfig {
    pub program: PathBuf,
    pub members: usize,
    /// Number of further addresses in the network, numbered after the members'.
    pub extra_hosts: usize,
    /// Additional environment variables of the members.
    pub environment: Vec<(String, String)>,
}

pub struct Cluster {
    pub members: Vec<Member>,
    /// The virtual network, or `None` if the members listen on loopback.
    pub network: Option<Network>,
    _home: TempDir,
}

pub struct Member {
    pub endpoint: String,
    pub volume: Option<Volume>,
    program: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    namespace: Option<String>,
    clock: PathBuf,
    log: PathBuf,
    /// The member may end by itself before its next start, because of a fault.
    pub may_exit: bool,
    child: Option<Child>,
}

impl Cluster {
    /// Creates the network and the disks, and starts all members without waiting for them.
    ///
    /// # Panics
    /// Panics if this machine lacks one of `facilities`, so that no fault is silently left out.
    pub fn start(config: &ClusterConfig, facilities: &[Facility]) -> Cluster {
        let home = tempfile::tempdir().expect("a temporary directory");
        let hosts = config.members + config.extra_hosts;
        let network = facilities.contains(&Facility::Network).then(|| require(Network::new(hosts)));
        let clocks = facilities.contains(&Facility::Clocks);
        if clocks {
            require(try_faketime(home.path()));
        }

        let addresses: Vec<(String, String)> = (0..config.members)
            .map(|number| match &network {
                Some(network) => {
                    let address = network.address(number);
                    (format!("http://{address}:{CLIENT_PORT}"), format!("http://{address}:{PEER_PORT}"))
                }
                None => {
                    let ports = Launch::single_member(config.program.clone(), home.path());
                    (ports.endpoint(), ports.peer_url())
                }
            })
            .collect();
        let initial_cluster: Vec<String> =
            addresses.iter().enumerate().map(|(number, (_, peer))| format!("m{number}={peer}")).collect();
        let initial_cluster = initial_cluster.join(",");

        let mut members = Vec::new();
        for (number, (client, peer)) in addresses.iter().enumerate() {
            let member_dir = home.path().join(format!("m{number}"));
            std::fs::create_dir(&member_dir).expect("the test directory is writable");
            let volume = facilities.contains(&Facility::Volumes).then(|| require(Volume::new(&member_dir)));
            let data = volume.as_ref().map_or(&*member_dir, Volume::path).join("data");
            let clock = member_dir.join("clock");
            std::fs::write(&clock, "+0\n").expect("the test directory is writable");
            let mut environment = config.environment.clone();
            if clocks {
                environment.extend(faketime(&clock));
            }

            members.push(Member {
                endpoint: client.clone(),
                volume,
                program: config.program.clone(),
                arguments: arguments(&config.program, number, &data, client, peer, &initial_cluster),
                environment,
                namespace: network.as_ref().map(|network| network.namespace(number)),
                clock,
                log: member_dir.join("log"),
                may_exit: false,
                child: None,
            });
        }

        let mut cluster = Cluster { members, network, _home: home };
        cluster.members.iter_mut().for_each(Member::spawn);
        cluster
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.endpoint.clone()).collect()
    }

    /// Starts all members that are not running, and returns their number.
    pub fn restart_stopped(&mut self) -> usize {
        let mut restarted = 0;
        for member in &mut self.members {
            if !member.is_running() {
                restarted += 1;
                member.spawn();
            }
        }
        restarted
    }

    /// Copies the members' logs to a directory that outlives the test, and prints its path.
    pub fn keep_logs(&self, seed: u64) {
        let saved_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("faults-{seed}"));
        let _ = std::fs::create_dir_all(&saved_dir);
        for (number, member) in self.members.iter().enumerate() {
            let _ = std::fs::copy(&member.log, saved_dir.join(format!("m{number}.log")));
        }
        eprintln!("  the members' logs are kept in {}", saved_dir.display());
    }
}

impl Member {
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the member is already running");
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .expect("the test directory is writable");
        let stderr = log.try_clone().expect("an open file");

        // Each of these programs replaces itself with the next, so that the child's process ID is
        // the member's.
        let mut command = match &self.namespace {
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace, "env"]);
                command
            }
            None => Command::new("env"),
        };
        command.args(self.environment.iter().map(|(name, value)| format!("{name}={value}")));
        command.arg(&self.program).args(&self.arguments);
        // Only `PATH` is passed on, so that the caller's environment cannot change the member's
        // behaviour.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());

        let child = command.stdin(Stdio::null()).stdout(log).stderr(stderr).spawn();
        self.child = Some(child.expect("ip and env are installed"));
        self.may_exit = false;
    }

    pub fn is_running(&mut self) -> bool {
        let running = self
            .child
            .as_mut()
            .is_some_and(|child| child.try_wait().expect("the child can be waited for").is_none());
        if !running {
            self.child = None;
        }
        running
    }

    /// Kills the member with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            child.wait().expect("the child can be waited for");
        }
    }

    /// Stops the member with SIGTERM, or kills it after 10 seconds. Returns true if SIGTERM was
    /// enough.
    pub fn stop(&mut self) -> bool {
        self.signal(Signal::TERM);

        let deadline = Deadline::after(Duration::from_secs(10));
        while self.is_running() {
            if !deadline.pause() {
                self.kill();
                return false;
            }
        }
        true
    }

    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
    }

    /// Sets the member's time of day to `seconds` away from the real one.
    pub fn shift_clock(&self, seconds: i64) {
        let new = self.clock.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}\n")).expect("the test directory is writable");
        std::fs::rename(&new, &self.clock).expect("the test directory is writable");
    }

    fn signal(&mut self, signal: Signal) {
        if self.is_running()
            && let Some(child) = &self.child
        {
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(volume) = &self.volume {
            volume.thaw();
        }
        self.resume();
        self.kill();
    }
}

fn require<T>(facility: Result<T, String>) -> T {
    facility.unwrap_or_else(|error| {
        panic!("{error}\nthis test needs root and the tools that server/tests/faults/setup.sh installs")
    })
}

fn arguments(
    program: &Path,
    number: usize,
    data: &Path,
    client: &str,
    peer: &str,
    initial_cluster: &str,
) -> Vec<String> {
    let name = format!("m{number}");
    let data = data.to_str().expect("temporary directories have plain names");
    let common_flags = [
        ("--name", &*name),
        ("--data-dir", data),
        ("--listen-client-urls", client),
        ("--advertise-client-urls", client),
        ("--listen-peer-urls", peer),
        ("--initial-advertise-peer-urls", peer),
        ("--initial-cluster", initial_cluster),
        ("--heartbeat-interval", "100"),
        ("--election-timeout", "1000"),
        // Low enough that members that were away for long receive snapshots.
        ("--snapshot-count", "2000"),
    ];

    let tenure_flags = [("--snapshot-catchup-entries", "500"), ("--log-segment-bytes", "4MiB")];
    let is_etcd = program.file_name().is_some_and(|name| name == "etcd");
    let tenure_flags = tenure_flags.into_iter().filter(|_| !is_etcd);
    common_flags
        .into_iter()
        .chain(tenure_flags)
        .flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()])
        .collect()
}

fn faketime(clock: &Path) -> [(String, String); 4] {
    [
        ("LD_PRELOAD", FAKETIME),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().expect("temporary directories have plain names")),
        ("FAKETIME_NO_CACHE", "1"),
        // Only the time of day jumps. The monotonic clock never does, on any machine.
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// Checks that libfaketime works here: runs `date` with a shifted clock and compares the result.
fn try_faketime(home: &Path) -> Result<(), String> {
    if !Path::new(FAKETIME).is_file() {
        return Err("libfaketime is not installed".to_owned());
    }

    let clock = home.join("clock");
    std::fs::write(&clock, "+1000000000\n").expect("the test directory is writable");
    let settings = faketime(&clock).map(|(name, value)| format!("{name}={value}"));
    let mut args: Vec<&str> = settings.iter().map(String::as_str).collect();
    args.extend(["date", "+%s"]);
    let shifted: i64 = run("env", &args)?.parse().map_err(|_| "date printed no number".to_owned())?;

    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |now| now.as_secs());
    if shifted - (now as i64) < 900_000_000 {
        return Err("libfaketime has no effect here".to_owned());
    }
    Ok(())
}
