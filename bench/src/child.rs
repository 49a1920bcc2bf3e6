//! Starts servers as child processes and makes sure that they do not outlive this program. They are
//! killed when dropped, on a panic (the release build aborts then, so nothing is dropped), and on a
//! second Ctrl-C. Only this program's own children are signalled, by process ID, and only until
//! they are reaped. Afterwards the ID may belong to another process.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::command::Command;
use crate::failure::Failure;

/// Process IDs of children that are not reaped yet. Children are reaped only under this lock, so an
/// ID in this list is still valid.
static RUNNING: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Time that a server has to end after a signal before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running server.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
}

impl Process {
    /// Starts the command and appends its output to `log`. The child runs in a separate process
    /// group, so that it does not receive Ctrl-C from the terminal.
    pub(crate) fn start(command: &Command, log: &Path) -> Result<Self, Failure> {
        let setup_error =
            |action: &str, error: std::io::Error| Failure::setup(format!("cannot {action}: {error}"));
        let stdout = File::options().create(true).append(true).open(log);
        let stdout = stdout.map_err(|error| setup_error(&format!("write {}", log.display()), error))?;
        let stderr =
            stdout.try_clone().map_err(|error| setup_error("duplicate the log file handle", error))?;

        let mut running = RUNNING.lock();
        let child = std::process::Command::new(&command.program)
            .args(&command.arguments)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .process_group(0)
            .spawn()
            .map_err(|error| setup_error(&format!("start {}", command.program), error))?;

        running.push(child.id());
        Ok(Self { child })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status if the process has ended.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        let mut running = RUNNING.lock();
        let status = self.child.try_wait().ok().flatten()?;
        running.retain(|id| *id != self.child.id());
        Some(status)
    }

    /// Sends a signal and waits for the process to exit. Kills the process after [`STOP_TIMEOUT`].
    pub(crate) async fn stop(&mut self, signal: Signal) {
        if self.exit_status().is_some() {
            return;
        }

        send_signal(self.child.id(), signal);
        let start = Instant::now();
        while self.exit_status().is_none() {
            if start.elapsed() > STOP_TIMEOUT {
                return self.kill();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills and reaps the process, unless it has been reaped already.
    fn kill(&mut self) {
        let mut running = RUNNING.lock();
        if running.contains(&self.child.id()) {
            self.child.kill().ok();
            self.child.wait().ok();
            running.retain(|id| *id != self.child.id());
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Kills all running children.
pub(crate) fn kill_all() {
    // The thread that panics may hold the lock itself, so the wait needs a limit.
    let Some(running) = RUNNING.try_lock_for(LOCK_TIMEOUT) else { return };
    for id in running.iter() {
        send_signal(*id, Signal::KILL);
    }
}

/// Installs a panic hook that kills all children before the panic is reported.
pub(crate) fn kill_all_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        kill_all();
        previous_hook(panic);
    }));
}

fn send_signal(id: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(id).ok().and_then(Pid::from_raw) {
        kill_process(pid, signal).ok();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sleeper(log: &Path) -> Process {
        let command = Command { program: "sleep".into(), arguments: vec!["600".into()] };
        Process::start(&command, log).unwrap()
    }

    /// Returns whether the process has ended, even if it is not reaped yet.
    fn is_gone(id: u32) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat"));
        stat.map_or(true, |stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z')))
    }

    #[tokio::test]
    async fn children_exit_on_signal_drop_and_panic() {
        let log = std::env::temp_dir().join(format!("tenure-bench-child-{}", std::process::id()));
        let mut signalled = sleeper(&log);
        assert!(signalled.exit_status().is_none());
        signalled.stop(Signal::TERM).await;
        assert!(signalled.exit_status().is_some() && is_gone(signalled.id()));

        let dropped = sleeper(&log);
        let id = dropped.id();
        assert!(!is_gone(id));
        drop(dropped);
        assert!(is_gone(id));
        assert!(!RUNNING.lock().contains(&id));

        let mut orphan = sleeper(&log);
        kill_all_on_panic();
        std::panic::catch_unwind(|| panic!("on purpose")).unwrap_err();
        while orphan.exit_status().is_none() {
            tokio::task::yield_now().await;
        }
        std::fs::remove_file(&log).unwrap();
    }

    #[test]
    fn start_error_names_the_missing_program() {
        let command = Command { program: "/no/such/server".into(), arguments: Vec::new() };
        let failure = Process::start(&command, Path::new("/dev/null")).unwrap_err();
        assert!(failure.message.contains("/no/such/server"), "{failure}");
    }
}
