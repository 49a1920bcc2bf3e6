//! The harness's cluster with a network address, a disk and a wall clock for each member. This
//! module knows where servers run, but neither the clients' requests nor the faults.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tenure_harness::{Launch, Server};

use crate::network::{Network, run};
use crate::volume::Volume;

const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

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
    /// Additional environment variables of the members, as `NAME=value`.
    pub environment: Vec<String>,
}

pub struct Cluster {
    pub members: Vec<Member>,
    /// The virtual network, or `None` if the members listen on loopback.
    pub network: Option<Network>,
    _home: TempDir,
}

pub struct Member {
    /// Declared before `volume`, so that the process ends before its disk is unmounted.
    pub server: Server,
    pub volume: Option<Volume>,
    clock: PathBuf,
    /// The member may end by itself before its next start, because of a fault.
    pub may_exit: bool,
}

impl Cluster {
    /// Creates the network and the disks, and starts all members without waiting for them.
    ///
    /// # Panics
    /// Panics if this machine lacks one of `facilities`, so that no fault is silently left out.
    pub fn start(config: &ClusterConfig, facilities: &[Facility]) -> Cluster {
        let home = tempfile::tempdir().expect("a temporary directory");
        let network = facilities.contains(&Facility::Network).then(|| require(Network::new(config.members)));
        let clocks = facilities.contains(&Facility::Clocks);
        if clocks {
            require(try_faketime(home.path()));
        }

        let mut disks_and_clocks = Vec::new();
        let servers = tenure_harness::Cluster::configured(config.members, |number, launch| {
            let member_dir = home.path().join(&launch.name);
            std::fs::create_dir(&member_dir).expect("the test directory is writable");
            let volume = facilities.contains(&Facility::Volumes).then(|| require(Volume::new(&member_dir)));
            let clock = member_dir.join("clock");
            std::fs::write(&clock, "+0\n").expect("the test directory is writable");

            if let Some(network) = &network {
                launch.host = network.address(number);
                launch.wrapper = ["ip", "netns", "exec", &network.namespace(number)].map(String::from).into();
            }
            if let Some(volume) = &volume {
                launch.data_dir = volume.path().join("data");
            }
            configure(launch, config);
            if clocks {
                launch.wrapper.extend(faketime(&clock));
            }
            disks_and_clocks.push((volume, clock));
        });

        let member = |(server, (volume, clock))| Member { server, volume, clock, may_exit: false };
        let members = servers.members.into_iter().zip(disks_and_clocks).map(member).collect();
        let mut cluster = Cluster { members, network, _home: home };
        cluster.members.iter_mut().for_each(Member::spawn);
        cluster
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.server.endpoint()).collect()
    }

    /// Starts all members that are not running, and returns their number.
    pub fn restart_stopped(&mut self) -> usize {
        let mut restarted = 0;
        for member in &mut self.members {
            if !member.server.is_running() {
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
            let _ = std::fs::write(saved_dir.join(format!("m{number}.log")), member.server.log());
        }
        eprintln!("  the members' logs are kept in {}", saved_dir.display());
    }
}

impl Member {
    pub fn spawn(&mut self) {
        self.server.spawn();
        self.may_exit = false;
    }

    /// Sets the member's time of day to `seconds` away from the real one.
    pub fn shift_clock(&self, seconds: i64) {
        let new = self.clock.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}\n")).expect("the test directory is writable");
        std::fs::rename(&new, &self.clock).expect("the test directory is writable");
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // A process that waits for a frozen disk cannot be killed.
        if let Some(volume) = &self.volume {
            volume.thaw();
        }
    }
}

fn require<T>(facility: Result<T, String>) -> T {
    facility.unwrap_or_else(|error| {
        panic!("{error}\nthis test needs root and the tools that server/tests/faults/setup.sh installs")
    })
}

/// Sets the program and its flags, and ends the wrapper with `env`, so that variables can be added.
fn configure(launch: &mut Launch, config: &ClusterConfig) {
    launch.program.clone_from(&config.program);

    // The caller's environment must not change the member's behaviour.
    let path = format!("PATH={}", std::env::var("PATH").unwrap_or_default());
    launch.wrapper.extend(["env", "-i", &path].map(String::from));
    launch.wrapper.extend(config.environment.iter().cloned());

    // The count is low enough that members that were away for long receive snapshots.
    let mut flags = vec!["--heartbeat-interval=100", "--election-timeout=1000", "--snapshot-count=2000"];
    if !config.program.ends_with("etcd") {
        flags.extend(["--snapshot-catchup-entries=500", "--log-segment-bytes=4MiB"]);
    }
    launch.extra_flags = flags.into_iter().map(String::from).collect();
}

/// Returns the environment variables that make a process read its time of day from `clock`.
fn faketime(clock: &Path) -> [String; 4] {
    [
        format!("LD_PRELOAD={FAKETIME}"),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        // Only the time of day jumps. The monotonic clock never does, on any machine.
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ]
}

/// Checks that libfaketime works here: runs `date` with a shifted clock and compares the result.
fn try_faketime(home: &Path) -> Result<(), String> {
    if !Path::new(FAKETIME).is_file() {
        return Err("libfaketime is not installed".to_owned());
    }

    let clock = home.join("clock");
    std::fs::write(&clock, "+1000000000\n").expect("the test directory is writable");
    let settings = faketime(&clock);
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
