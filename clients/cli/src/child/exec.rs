//! The last step before a command runs. This process starts itself again, asks the kernel to kill
//! it when its parent dies, and then replaces itself with the command. That way no code has to run
//! between fork and exec. The supervisor ends the command's descendants; this mechanism ends the
//! command itself even if the supervisor and `tenure` are killed together. Only Linux has it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::OnceLock;

use clap::Args;
#[cfg(target_os = "linux")]
use rustix::process::Signal;
use rustix::process::{Pid, Resource, Rlimit, getppid, getrlimit, setrlimit, setsid};

use super::runnable;
use crate::failure::Failure;

/// Hidden subcommand by which `tenure` starts itself for this step.
pub const SUBCOMMAND: &str = "__leash";

/// The running program's file on Linux. It stays valid after an upgrade has replaced the file.
const SELF_EXE: &str = "/proc/self/exe";

/// Variable with the limit of open files that a command gets in place of the raised one.
const FILE_LIMIT: &str = "_TENURE_FILE_LIMIT";
static ORIGINAL_FILE_LIMIT: OnceLock<u64> = OnceLock::new();

#[derive(Args)]
pub struct Exec {
    /// PID of the parent process
    parent: i32,
    /// Start a new session, and with it a new process group
    #[arg(long)]
    new_session: bool,
    /// Command to execute
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Exec {
    /// Replaces this process with the command. Returns only if the command cannot be started.
    pub fn run(self) -> Failure {
        if let Err(failure) = bind(self.parent) {
            return failure;
        }
        if self.new_session
            && let Err(error) = setsid()
        {
            return Failure::not_runnable(format!("cannot start a session for the command: {error}"));
        }

        // Programs that use `select` fail with a high limit. Lowering a limit cannot fail.
        if let Some(current) = std::env::var(FILE_LIMIT).ok().and_then(|limit| limit.parse().ok()) {
            let _ =
                setrlimit(Resource::Nofile, Rlimit { current: Some(current), ..getrlimit(Resource::Nofile) });
        }

        let (program, arguments) = self.command.split_first().expect("clap requires at least one argument");
        let error = std::process::Command::new(program).args(arguments).env_remove(FILE_LIMIT).exec();
        Failure::from_exec_error(&program.to_string_lossy(), &runnable::explain(program, error))
    }
}

/// Raises this process's limit of open files towards `wanted`, and returns the limit.
pub fn raise_file_limit(wanted: u64) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let original = limit.current.unwrap_or(u64::MAX);
    let raised = wanted.min(limit.maximum.unwrap_or(u64::MAX));
    if raised <= original || setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit }).is_err() {
        return original;
    }
    ORIGINAL_FILE_LIMIT.get_or_init(|| original);
    raised
}

/// Returns the variable with which a command gets the limit from before [`raise_file_limit`].
pub fn file_limit_variable() -> Option<(&'static str, String)> {
    ORIGINAL_FILE_LIMIT.get().map(|limit| (FILE_LIMIT, limit.to_string()))
}

/// Returns the path of the running executable, for spawning it again as a child process.
pub fn current_executable() -> Result<PathBuf, Failure> {
    let link = PathBuf::from(SELF_EXE);
    if link.exists() {
        return Ok(link);
    }
    std::env::current_exe()
        .map_err(|error| Failure::not_runnable(format!("cannot locate the tenure executable: {error}")))
}

/// Returns the failure for a process that the system refused to start.
pub fn spawn_failure(error: std::io::Error) -> Failure {
    Failure::not_runnable(format!("cannot spawn a process for the command: {error}"))
}

/// Asks the kernel to kill this process when `parent` exits.
#[cfg(target_os = "linux")]
fn bind(parent: i32) -> Result<(), Failure> {
    let result = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    result.map_err(|error| {
        Failure::not_runnable(format!("cannot set the command's parent-death signal: {error}"))
    })?;
    check_parent_alive(parent)
}

/// Only checks that `parent` is alive, because the parent-death signal is specific to Linux.
#[cfg(not(target_os = "linux"))]
fn bind(parent: i32) -> Result<(), Failure> {
    check_parent_alive(parent)
}

/// Checks that `parent` is still the parent of this process. The parent-death signal is never sent
/// if the parent exited before the signal was configured.
fn check_parent_alive(parent: i32) -> Result<(), Failure> {
    match getppid().map(Pid::as_raw_nonzero) {
        Some(pid) if pid.get() == parent => Ok(()),
        _ => Err(Failure::not_runnable("the command was not run: its parent has exited")),
    }
}
