//! The servers of one side of a comparison: one or more members on free loopback ports, with data
//! in a temporary directory.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use rustls::ClientConfig;
use tokio::time::{sleep, timeout};

use crate::access::Access;
use crate::child::Process;
use crate::command::Command;
use crate::failure::Failure;
use crate::grpc::Endpoint;
use crate::report::print_stderr;
use crate::status;
use crate::stop::Stop;
use crate::users;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of attempts to start. Another process may take a port between its selection and its use.
const START_ATTEMPTS: usize = 3;
const LOG_TAIL_BYTES: usize = 1500;

/// Settings for starting servers.
#[derive(Clone)]
pub(crate) struct ClusterOptions {
    pub(crate) members: usize,
    /// Parent of the data directories.
    pub(crate) dir: PathBuf,
    pub(crate) ready_timeout: Duration,
    /// Settings for servers with TLS.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    pub(crate) stop: Stop,
}

/// Running members. Dropping them kills them and removes their data.
pub(crate) struct Cluster {
    // Declared before `_scratch`, because processes must have ended before their directory is
    // removed.
    members: Vec<Member>,
    options: ClusterOptions,
    _scratch: ScratchDir,
}

struct Member {
    process: Process,
    command: Command,
    endpoint: Endpoint,
    log: PathBuf,
}

/// The name, directory and addresses of one member.
struct MemberConfig {
    name: String,
    dir: String,
    client: String,
    peer: String,
    /// All members as `name=peer,name=peer`.
    cluster: String,
}

impl MemberConfig {
    /// Returns the flags that etcd and Tenure share.
    fn flags(&self) -> [String; 7] {
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.dir),
            format!("--listen-client-urls={}", self.client),
            format!("--advertise-client-urls={}", self.client),
            format!("--listen-peer-urls={}", self.peer),
            format!("--initial-advertise-peer-urls={}", self.peer),
            format!("--initial-cluster={}", self.cluster),
        ]
    }
}

impl Cluster {
    /// Starts the members and waits until each of them knows a leader and serves reads.
    pub(crate) async fn start(server: &Command, options: &ClusterOptions) -> Result<Self, Failure> {
        let mut attempt = 1;
        loop {
            match Self::start_once(server, options).await {
                // Another process took one of the ports. The next attempt chooses new ones.
                Err(failure) if attempt < START_ATTEMPTS && failure.message.contains("in use") => {
                    attempt += 1
                }
                result => return result,
            }
        }
    }

    /// Starts the members on free ports and with empty data directories, and waits until they are
    /// ready.
    async fn start_once(server: &Command, options: &ClusterOptions) -> Result<Self, Failure> {
        let scratch = ScratchDir::new(&options.dir)?;
        let mut members = Vec::with_capacity(options.members);
        let access = Arc::new(Access::new(options.tls.clone(), None));
        let client_scheme = if server.is_tls() { "https" } else { "http" };

        for config in member_configs(options.members, &scratch.path, client_scheme)? {
            let endpoint = config.client.parse::<Endpoint>().map_err(Failure::setup)?.with_access(&access);
            let command = server.with_arguments(config.flags());
            let log = scratch.path.join(format!("{}.log", config.name));
            let process = Process::start(&command, &log)?;
            members.push(Member { process, command, endpoint, log });
        }

        let mut cluster = Self { members, options: options.clone(), _scratch: scratch };
        cluster.wait_until_ready().await?;
        warn_if_unoptimised(&cluster.members[0]).await;
        Ok(cluster)
    }

    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.members.iter().map(|member| member.endpoint.clone()).collect()
    }

    /// Enables authentication, and makes new connections log in as a user with access to all keys.
    pub(crate) async fn enable_auth(&mut self) -> Result<(), Failure> {
        let first = self.members[0].endpoint.clone();
        let user = self.retry(POLL_INTERVAL, async || users::set_up(&first).await).await?;

        let access = Arc::new(Access::new(self.options.tls.clone(), Some(user)));
        for member in &mut self.members {
            member.endpoint = member.endpoint.with_access(&access);
        }
        self.wait_until_ready().await
    }

    pub(crate) fn process_ids(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.process.id()).collect()
    }

    /// Stops one member with `signal`.
    pub(crate) async fn stop_member(&mut self, number: usize, signal: Signal) {
        self.members[number].process.stop(signal).await;
        self.members[number].endpoint.access.forget_token().await;
    }

    /// Starts a stopped member again on the same data and ports. Returns the time of the start.
    pub(crate) fn restart_member(&mut self, number: usize) -> Result<Instant, Failure> {
        let started = Instant::now();
        let member = &mut self.members[number];
        member.process = Process::start(&member.command, &member.log)?;
        Ok(started)
    }

    /// Repeats `operation` every `interval` until it succeeds. Returns an error if a member exits,
    /// the time limit passes, or the run is stopped.
    pub(crate) async fn retry<T>(
        &mut self,
        interval: Duration,
        mut operation: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let start = Instant::now();
        loop {
            let failure = match timeout(RESPONSE_TIMEOUT, operation()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(failure)) => failure,
                Err(_) => Failure::timed_out(format!("no response within {RESPONSE_TIMEOUT:?}")),
            };

            // Retrying is pointless once a member has exited.
            for member in &mut self.members {
                if let Some(status) = member.process.exit_status() {
                    return Err(Failure::setup(format!(
                        "{} exited ({status}){}",
                        member.command.program,
                        tail(&member.log)
                    )));
                }
            }

            if start.elapsed() > self.options.ready_timeout || self.options.stop.is_set() {
                let program = &self.members[0].command.program;
                let log = tail(&self.members[0].log);
                return Err(Failure::setup(format!("timed out waiting for {program}: {failure}{log}")));
            }
            sleep(interval).await;
        }
    }

    pub(crate) async fn wait_until_ready(&mut self) -> Result<(), Failure> {
        for endpoint in self.endpoints() {
            self.retry(POLL_INTERVAL, async || status::check_ready(&endpoint).await).await?;
        }
        Ok(())
    }
}

/// Warns if the data directory is on an in-memory file system. Syncing is free there, so the
/// results would not be realistic.
pub(crate) fn warn_if_tmpfs(dir: &Path) {
    const TMPFS: rustix::fs::FsWord = 0x0102_1994;
    if rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == TMPFS) {
        print_stderr(&format!(
            "tenure-bench: {} is on tmpfs, so results omit the cost of fsync; set --dir to a disk",
            dir.display()
        ));
    }
}

/// Warns, once per program, of a server that was built without optimisation. The log reveals it
/// behind a wrapper such as `taskset`, and `--version` at every log level.
async fn warn_if_unoptimised(member: &Member) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let program = &member.command.program;

    let mut text = std::fs::read(&member.log).unwrap_or_default();
    let version = tokio::process::Command::new(program).arg("--version").kill_on_drop(true).output();
    if let Ok(Ok(output)) = timeout(RESPONSE_TIMEOUT, version).await {
        text.extend(output.stdout);
    }

    let is_unoptimised = String::from_utf8_lossy(&text).contains("unoptimised build");
    if is_unoptimised && WARNED.lock().unwrap_or_else(PoisonError::into_inner).insert(program.clone()) {
        print_stderr(&format!(
            "tenure-bench: {program} is an unoptimised build; measure one from `cargo build --release`"
        ));
    }
}

/// Chooses ports, names and directories for `count` members. Peer URLs never use TLS.
fn member_configs(count: usize, scratch: &Path, client_scheme: &str) -> Result<Vec<MemberConfig>, Failure> {
    let ports = free_ports(count * 2)
        .map_err(|error| Failure::setup(format!("cannot find free ports on 127.0.0.1: {error}")))?;

    let peer_url = |port: &u16| format!("http://127.0.0.1:{port}");
    let name = |number| if count == 1 { "default".to_owned() } else { format!("m{number}") };
    let (client_ports, peer_ports) = ports.split_at(count);
    let peers =
        peer_ports.iter().enumerate().map(|(number, port)| format!("{}={}", name(number), peer_url(port)));
    let initial_cluster = peers.collect::<Vec<_>>().join(",");

    let config = |number: usize| MemberConfig {
        dir: scratch.join(name(number)).to_string_lossy().into_owned(),
        client: format!("{client_scheme}://127.0.0.1:{}", client_ports[number]),
        peer: peer_url(&peer_ports[number]),
        name: name(number),
        cluster: initial_cluster.clone(),
    };
    Ok((0..count).map(config).collect())
}

/// Returns `count` free ports. Binding all of them at once ensures that they are distinct.
fn free_ports(count: usize) -> std::io::Result<Vec<u16>> {
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Returns the end of a log for an error message.
pub(crate) fn tail(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text[text.len().saturating_sub(LOG_TAIL_BYTES)..]).trim().to_owned();
    if text.is_empty() { String::new() } else { format!("; its log ends with:\n{text}") }
}

/// A temporary directory that is removed with its contents on drop.
struct ScratchDir {
    path: PathBuf,
}

impl ScratchDir {
    fn new(parent: &Path) -> Result<Self, Failure> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("tenure-bench-{}-{number}", std::process::id()));

        // Fail if the directory already exists, because `drop` would delete its contents.
        std::fs::create_dir(&path).map_err(|error| {
            Failure::setup(format!("cannot create directory {}: {error}", path.display()))
        })?;
        Ok(Self { path })
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.path).ok();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn member_configs_have_unique_ports_and_one_peer_list() {
        let single = member_configs(1, Path::new("/s"), "https").unwrap();
        assert_eq!((single[0].name.as_str(), single[0].dir.as_str()), ("default", "/s/default"));
        assert_eq!(single[0].cluster, format!("default={}", single[0].peer));
        assert!(single[0].client.starts_with("https:") && single[0].peer.starts_with("http:"));

        let three = member_configs(3, Path::new("/s"), "http").unwrap();
        let ports: BTreeSet<_> = three.iter().flat_map(|config| [&config.client, &config.peer]).collect();
        assert_eq!(ports.len(), 6);
        let cluster: Vec<_> = three.iter().map(|config| format!("{}={}", config.name, config.peer)).collect();
        assert!(three.iter().all(|config| config.cluster == cluster.join(",")));
        assert_eq!(three[2].name, "m2");
    }

    #[test]
    fn scratch_directories_are_removed_with_their_content() {
        let scratch = ScratchDir::new(&std::env::temp_dir()).unwrap();
        let path = scratch.path.clone();
        std::fs::write(path.join("file"), "x").unwrap();

        drop(scratch);
        assert!(!path.exists());
        assert!(ScratchDir::new(Path::new("/no/such/parent")).is_err());
    }
}
