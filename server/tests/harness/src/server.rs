//! A server process with its own ports and directory. It can be stopped with SIGTERM, killed,
//! and restarted on the same directory. Its log is printed if the test fails.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::ports::free_port;
use super::wait::Deadline;

const READY: &str = "ready to serve client requests";
const START_TIMEOUT: Duration = Duration::from_mins(1);
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// Number of bytes of a server's log that a failed test prints.
const LOG_TAIL_BYTES: usize = 6 * 1024;

/// Program, directory, ports and flags of a server.
#[derive(Clone)]
pub struct Launch {
    pub program: PathBuf,
    /// Command line that precedes the program's, such as `env NAME=value`. It must replace itself
    /// with the program, so that signals reach the server.
    pub wrapper: Vec<String>,
    pub data_dir: PathBuf,
    pub host: Ipv4Addr,
    pub client_port: u16,
    pub peer_port: u16,
    pub name: String,
    /// Initial members as comma-separated `name=peer URL` pairs. `None` stands for this server
    /// only.
    pub initial_cluster: Option<String>,
    /// Flags added after the default ones.
    pub extra_flags: Vec<String>,
}

/// A server, running or stopped.
pub struct Server {
    pub launch: Launch,
    log: PathBuf,
    /// Length of the log in bytes when the server was last started.
    log_offset: usize,
    child: Option<Child>,
    /// Removes the directory when the server is dropped.
    _dir: TempDir,
}

impl Launch {
    /// Returns the server under test: the `tenured` that was built beside the tests, or the program
    /// that `TENURE_SERVER` names. The latter runs the same tests against etcd.
    pub fn program_under_test() -> PathBuf {
        if let Some(program) = std::env::var_os("TENURE_SERVER") {
            return program.into();
        }

        let test = std::env::current_exe().expect("cannot locate the test executable");
        test.ancestors()
            .map(|folder| folder.join("tenured"))
            .find(|path| path.is_file())
            .expect("the server does not exist; build it with `cargo build --bin tenured`")
    }

    /// Describes a one-member cluster in `dir`, on free ports.
    pub fn single_member(program: PathBuf, dir: &Path) -> Launch {
        let client_port = free_port();
        let peer_port = free_port();
        Launch {
            program,
            wrapper: Vec::new(),
            data_dir: dir.join("data"),
            host: Ipv4Addr::LOCALHOST,
            client_port,
            peer_port,
            name: "default".to_owned(),
            initial_cluster: None,
            extra_flags: Vec::new(),
        }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}:{}", self.host, self.client_port)
    }

    pub fn peer_url(&self) -> String {
        format!("http://{}:{}", self.host, self.peer_port)
    }

    pub fn arguments(&self) -> Vec<String> {
        let data_dir = self.data_dir.to_str().expect("the data directory's path must be UTF-8");
        let single_member = format!("{}={}", self.name, self.peer_url());

        let mut arguments: Vec<String> = [
            ("--name", self.name.as_str()),
            ("--data-dir", data_dir),
            ("--listen-client-urls", &self.endpoint()),
            ("--advertise-client-urls", &self.endpoint()),
            ("--listen-peer-urls", &self.peer_url()),
            ("--initial-advertise-peer-urls", &self.peer_url()),
            ("--initial-cluster", self.initial_cluster.as_ref().unwrap_or(&single_member)),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()])
        .collect();
        arguments.extend(self.extra_flags.iter().cloned());
        arguments
    }

    fn command(&self) -> Command {
        let mut words = self.wrapper.iter().map(OsStr::new).chain([self.program.as_os_str()]);
        let mut command = Command::new(words.next().expect("there is at least the program"));
        command.args(words).args(self.arguments());
        // Most tests have no former peers and no former holders. The flags override this.
        command.env("TENURE_INITIAL_PEER_WAIT", "0s").env("TENURE_RECOVERY_WAIT", "0s");

        // A new member fills its next segment with zeros. As a variable, the setting does not disturb
        // etcd. It must be at least twice the size of a request.
        if !self.extra_flags.iter().any(|flag| flag.starts_with("--max-request-bytes")) {
            command.env("TENURE_LOG_SEGMENT_BYTES", "3MiB");
        }
        command
    }
}

impl Server {
    /// Starts the server under test and waits until it is ready.
    pub fn start() -> Server {
        Server::start_with(&[])
    }

    /// Like [`start`](Server::start), with additional flags.
    pub fn start_with(extra_flags: &[&str]) -> Server {
        Server::start_configured(|launch| {
            launch.extra_flags = extra_flags.iter().map(ToString::to_string).collect();
        })
    }

    /// Like [`start`](Server::start), but lets `configure` change the settings first.
    pub fn start_configured(configure: impl FnOnce(&mut Launch)) -> Server {
        let dir = tempfile::tempdir().expect("cannot create a temporary directory");
        let mut launch = Launch::single_member(Launch::program_under_test(), dir.path());
        configure(&mut launch);
        Server::start_as(launch, dir)
    }

    pub fn start_program(program: PathBuf) -> Server {
        let dir = tempfile::tempdir().expect("cannot create a temporary directory");
        let launch = Launch::single_member(program, dir.path());
        Server::start_as(launch, dir)
    }

    pub fn start_as(launch: Launch, dir: TempDir) -> Server {
        let mut server = Server::prepared(launch, dir);
        server.restart();
        server
    }

    /// Creates a server without starting it.
    pub fn prepared(launch: Launch, dir: TempDir) -> Server {
        let log = dir.path().join("server.log");
        Server { launch, log, log_offset: 0, child: None, _dir: dir }
    }

    pub fn endpoint(&self) -> String {
        self.launch.endpoint()
    }

    /// Starts the stopped server on its directory and waits until it is ready.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
    }

    /// Starts the stopped server without waiting.
    pub fn spawn(&mut self) {
        assert!(!self.is_running(), "the server is already running");

        let log =
            File::options().create(true).append(true).open(&self.log).expect("cannot open the server log");
        self.log_offset = log.metadata().expect("cannot read the size of the server log").len() as usize;
        let stdout = log.try_clone().expect("cannot duplicate the log's file descriptor");

        let child = self
            .launch
            .command()
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", self.launch.program.display()));
        self.child = Some(child);
    }

    /// Stops the server with SIGTERM. Panics if it does not end in time or ends with an error.
    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("the server is not running");
        kill_process(Pid::from_child(&child), Signal::TERM).expect("cannot signal the server");

        let deadline = Deadline::after(STOP_TIMEOUT);
        let status = loop {
            if let Some(status) = child.try_wait().expect("cannot wait for the server") {
                break status;
            }
            if !deadline.pause() {
                self.child = Some(child);
                panic!("the server was still running {STOP_TIMEOUT:?} after SIGTERM");
            }
        };

        // etcd ends by the signal that it received; other servers may exit with success.
        let by_signal = status.signal() == Some(Signal::TERM.as_raw());
        assert!(status.success() || by_signal, "after SIGTERM the server ended with {status}");
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the server is not running");
        child.kill().expect("cannot kill the server");
        child.wait().expect("cannot wait for the server");
    }

    /// Waits until the server has ended by itself, and returns its exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let child = self.child.as_mut().expect("the server is not running");
        let deadline = Deadline::after(STOP_TIMEOUT);

        loop {
            if let Some(status) = child.try_wait().expect("cannot wait for the server") {
                self.child = None;
                return status.code();
            }
            assert!(deadline.pause(), "the server has not ended within {STOP_TIMEOUT:?}");
        }
    }

    /// Returns the log since the last start.
    pub fn latest_log(&self) -> String {
        self.log_from(self.log_offset)
    }

    pub fn is_running(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| child.try_wait().expect("cannot wait for the server").is_none())
    }

    /// Stops the process with SIGSTOP until [`Server::resume`] is called. It keeps its memory and
    /// connections.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends a signal to the running server.
    pub fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().expect("the server is not running");
        kill_process(Pid::from_child(child), signal).expect("cannot signal the server");
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the server is not running").id()
    }

    /// Returns the most memory that the running server has had resident, in bytes. Mapped files do not
    /// count, since a debug build's program is large. Returns `None` on systems other than Linux.
    pub fn peak_memory(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let kib = |name| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
        Some(kib("VmHWM:")?.saturating_sub(kib("RssFile:")?) << 10)
    }

    /// Returns the whole log, across all restarts.
    pub fn log(&self) -> String {
        self.log_from(0)
    }

    fn log_from(&self, offset: usize) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(offset..).unwrap_or_default()).into_owned()
    }

    /// Waits until a server that was started is ready.
    pub fn wait_until_ready(&mut self) {
        let deadline = Deadline::after(START_TIMEOUT);
        while !self.log_from(self.log_offset).contains(READY) {
            let child = self.child.as_mut().expect("the server is not running");
            if let Some(status) = child.try_wait().expect("cannot wait for the server") {
                panic!("the server exited with {status} before it was ready");
            }
            assert!(deadline.pause(), "no line with '{READY}' from the server within {START_TIMEOUT:?}");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }

        if std::thread::panicking() {
            let log = self.log();
            let mut from = log.len().saturating_sub(LOG_TAIL_BYTES);
            while !log.is_char_boundary(from) {
                from += 1;
            }

            // The lock keeps the output of two failing tests apart. `eprintln!` would be subject to
            // output capture.
            let _ = writeln!(
                std::io::stderr().lock(),
                "--- the end of the log of {} ---\n{}\n---",
                self.launch.program.display(),
                &log[from..]
            );
        }
    }
}
