//! The descendants of this process. It adopts orphans, reaps children, and can signal the whole
//! tree. On Linux no descendant can escape by `setsid` or a second fork, because an orphan's new
//! parent is the nearest ancestor that adopts.
//!
//! Listing descendants needs Linux's `/proc`. Without it, as on macOS, only the command's
//! [`ProcessGroup`] can be reached.

use std::sync::LazyLock;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgid, getpid, kill_process, kill_process_group,
    test_kill_process, test_kill_process_group, wait,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;

/// The direct children of this process, including adopted ones.
pub struct Children {
    sigchld: tokio::signal::unix::Signal,
}

/// A process that has ended, and its exit status.
pub struct ExitedProcess {
    pub pid: Pid,
    pub status: WaitStatus,
}

impl ExitedProcess {
    /// Returns the exit code as shells report it: 128 plus the signal's number if a signal ended
    /// the process.
    pub fn code(&self) -> u8 {
        let code = self.status.exit_status();
        let code = code.unwrap_or_else(|| 128 + self.status.terminating_signal().unwrap_or_default());
        u8::try_from(code).unwrap_or(1)
    }
}

impl Children {
    /// Makes this process a subreaper, so that it adopts orphaned descendants, provided that it can
    /// list and therefore kill them. The caller must reap them, through [`Children::next`] or
    /// [`Children::reap_during`].
    pub fn adopt() -> Result<Children, Failure> {
        #[cfg(target_os = "linux")]
        if can_list_descendants() {
            rustix::process::set_child_subreaper(Some(getpid())).map_err(|error| {
                Failure::failed(format!("cannot become a subreaper for orphaned processes: {error}"))
            })?;
        }

        let sigchld = signal(SignalKind::child());
        let sigchld = sigchld
            .map_err(|error| Failure::failed(format!("cannot install a handler for SIGCHLD: {error}")))?;
        Ok(Children { sigchld })
    }

    /// Runs `work`, and meanwhile reaps every child that ends. No other code may wait for a child
    /// during that time.
    pub async fn reap_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            tokio::select! {
                result = &mut work => return result,
                _ = self.sigchld.recv() => {}
            }
        }
    }

    /// Reaps the next child that ends. Returns `None` if there are no children.
    pub async fn next(&mut self) -> Option<ExitedProcess> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => return Some(ExitedProcess { pid, status }),
                Err(Errno::INTR) => {}
                Err(_) => return None,
                // The signal handler was installed before the first child started, so no exit is
                // missed.
                Ok(None) => drop(self.sigchld.recv().await),
            }
        }
    }
}

/// The process group that a command leads. Its ID can be reused once the command has been reaped
/// and the group is empty, so it must not be kept beyond that.
#[derive(Clone, Copy)]
pub struct ProcessGroup(pub Pid);

impl ProcessGroup {
    /// Sends a signal to all members. Returns false if none has received it.
    pub fn signal(self, signal: Signal) -> bool {
        kill_process_group(self.0, signal).is_ok()
    }

    pub fn contains(self, process: &Process) -> bool {
        getpgid(Some(process.pid)) == Ok(self.0)
    }

    /// Returns whether no member is left. Zombies count as members.
    pub fn is_empty(self) -> bool {
        test_kill_process_group(self.0) == Err(Errno::SRCH)
    }
}

/// Returns whether [`descendants`] works here. It does not if `/proc` is missing, or belongs to
/// another PID namespace, whose IDs would name unrelated processes in this one.
pub fn can_list_descendants() -> bool {
    static CAN_LIST: LazyLock<bool> = LazyLock::new(|| {
        let own_pid = getpid().as_raw_nonzero().to_string();
        let link = std::fs::read_link("/proc/self");
        cfg!(target_os = "linux") && link.is_ok_and(|pid| pid.as_os_str() == own_pid.as_str())
    });
    *CAN_LIST
}

/// A running process.
pub struct Process {
    pub pid: Pid,
    pub name: String,
    parent: i32,
}

impl Process {
    /// Describes a child of this process without reading `/proc`.
    pub fn child(pid: Pid, name: &str) -> Process {
        Process { pid, name: name.to_owned(), parent: getpid().as_raw_nonzero().get() }
    }

    /// Sends a signal. Returns false only if the permission is missing, not if the process is gone.
    pub fn signal(&self, signal: Signal) -> bool {
        kill_process(self.pid, signal) != Err(Errno::PERM)
    }

    pub fn refuses_signals(&self) -> bool {
        test_kill_process(self.pid) == Err(Errno::PERM)
    }
}

/// Sends a signal to every descendant that accepts signals from this process.
pub fn signal_all(signal: Signal) {
    for process in descendants() {
        process.signal(signal);
    }
}

/// Formats the names and IDs of the first five processes.
pub fn format_processes(processes: &[Process]) -> String {
    let name = |process: &Process| format!("{} ({})", process.name, process.pid.as_raw_nonzero());
    processes.iter().take(5).map(name).collect::<Vec<_>>().join(", ")
}

/// Returns the warning about processes that could not be killed, if there are any.
pub fn survivor_warning(survivors: &[Process]) -> Option<String> {
    (!survivors.is_empty()).then(|| {
        format!(
            "cannot kill processes of another user: {}; kill them as that user, or they may run beside a \
             successor",
            format_processes(survivors)
        )
    })
}

/// Returns all running descendants, parents before their children. The list is empty unless
/// [`can_list_descendants`] is true.
pub fn descendants() -> Vec<Process> {
    descendants_of(getpid())
}

/// Does [`descendants`] for another process.
pub fn descendants_of(ancestor: Pid) -> Vec<Process> {
    if !can_list_descendants() {
        return Vec::new();
    }

    let mut remaining = list_processes();
    let mut found: Vec<Process> = Vec::new();
    let mut parent = ancestor.as_raw_nonzero().get();

    // Search breadth-first, with `found` as the queue.
    for next in 0.. {
        found.extend(remaining.extract_if(.., |process| process.parent == parent));
        match found.get(next) {
            Some(process) => parent = process.pid.as_raw_nonzero().get(),
            None => break,
        }
    }
    found
}

fn list_processes() -> Vec<Process> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| parse_stat(pid, &std::fs::read(format!("/proc/{pid}/stat")).ok()?)).collect()
}

/// Parses `/proc/PID/stat`: `PID (NAME) STATE PARENT ...`, where the name may contain any
/// character. Returns `None` for a zombie or a malformed line.
fn parse_stat(pid: i32, stat: &[u8]) -> Option<Process> {
    let stat = String::from_utf8_lossy(stat);
    let (start, rest) = stat.rsplit_once(") ")?;
    let (_, name) = start.split_once(" (")?;

    let mut fields = rest.split(' ');
    let state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    // `num_threads` is field 20 in proc(5).
    let threads: u32 = fields.nth(15)?.parse().ok()?;

    // A process whose main thread has exited appears as a zombie while other threads still run.
    let running = !matches!(state, "Z" | "X") || threads > 1;
    running.then_some(Process { pid: Pid::from_raw(pid)?, name: name.to_owned(), parent })
}

/// A script's process group, which is killed when this value is dropped.
pub struct ProcessGroupGuard(pub Pid);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // Normally fails, because the group has already exited.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_accepts_any_process_name() {
        let stat = |name: &str, state: char, threads: u32| {
            format!("7 ({name}) {state} 3 7 7 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 {threads} 0 1 2\n")
                .into_bytes()
        };

        let process = parse_stat(7, &stat("a) Z 1 (b", 'S', 1)).unwrap();
        assert_eq!((process.name.as_str(), process.parent), ("a) Z 1 (b", 3));
        assert!(parse_stat(7, &stat("sh", 'Z', 1)).is_none(), "a zombie is not running");
        assert!(parse_stat(7, &stat("java", 'Z', 2)).is_some(), "other threads are still running");
        assert!(parse_stat(7, b"").is_none());
    }
}
