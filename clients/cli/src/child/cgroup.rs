//! Kills descendants that run as another user, as after `sudo`, and so refuse this user's signals.
//! Linux 5.14 lets the owner of a cgroup (version 2) kill all its members. A process is moved there
//! only to be killed, so commands run in the cgroup in which they were started.

use std::fs;
use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal};

use super::descendants::Process;

/// Mount points of cgroup version 2: alone, and beside version 1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// A cgroup below that of this process. It is created at its first use, and removed on drop.
pub struct Cgroup {
    /// `None` if this process is in no visible cgroup of version 2.
    path: Option<PathBuf>,
}

impl Cgroup {
    /// Names the cgroup. `tenure` and its supervisor use the same one, so either can remove it.
    pub fn of_supervisor(supervisor: Pid) -> Cgroup {
        let name = format!("tenure-{}", supervisor.as_raw_nonzero());
        Cgroup { path: own_cgroup().map(|parent| parent.join(name)) }
    }

    /// Returns whether this process may create the cgroup and the kernel can kill its members.
    pub fn is_available(&self) -> bool {
        self.create().is_ok()
    }

    /// Kills the processes by SIGKILL or, failing that, through the cgroup. Returns the survivors.
    pub fn kill(&self, mut processes: Vec<Process>) -> Vec<Process> {
        processes.retain(|process| !process.signal(Signal::KILL));
        // The second signal tells a survivor from a process that has exited meanwhile.
        processes
            .retain(|process| self.kill_as_member(process.pid).is_err() && !process.signal(Signal::KILL));
        processes
    }

    fn kill_as_member(&self, pid: Pid) -> Result<()> {
        let path = self.create()?;
        fs::write(path.join("cgroup.procs"), pid.as_raw_nonzero().to_string())?;
        fs::write(path.join("cgroup.kill"), "1")
    }

    fn create(&self) -> Result<&Path> {
        let path = self.path.as_deref().ok_or(ErrorKind::Unsupported)?;
        fs::create_dir_all(path)?;
        fs::metadata(path.join("cgroup.kill")).map(|_| path)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // Usually it was never created.
            let _ = fs::remove_dir(path);
        }
    }
}

/// Returns the directory of this process's cgroup.
fn own_cgroup() -> Option<PathBuf> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let name = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;

    // In a container, the name and the mount may be relative to different roots.
    let own_pid = std::process::id().to_string();
    MOUNTS.iter().map(|mount| Path::new(mount).join(name)).find(|path| {
        fs::read_to_string(path.join("cgroup.procs")).is_ok_and(|pids| pids.lines().any(|pid| pid == own_pid))
    })
}
