//! The process between `tenure` and the command that it runs while it holds something. It ends the
//! command with all its descendants, even if `tenure` is killed, stopped or hangs: nothing may
//! still run once other clients can be granted the lock.
//!
//! ```text
//! tenure lock ...             holds the session, makes the decisions, receives the signals
//!   job-supervisor            this process: adopts orphans, watches the deadline, ends the tree
//!     the command             started through `exec`, which ties it to this process
//!       its descendants
//! ```
//!
//! If this process is killed, `tenure` adopts its descendants and ends them.
//!
//! Where descendants cannot be listed, as on macOS, the command runs in a session of its own, and
//! its process group stands in for the tree. A process that leaves that group escapes.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, getpid, kill_process};

use super::cgroup::Cgroup;
use super::control::{Control, Instruction, Report, now, receive_fd};
use super::descendants::{
    Children, ExitedProcess, Process, ProcessGroup, can_list_descendants, descendants, format_processes,
    signal_all, survivor_warning,
};
use super::exec;
use super::options::{KillMode, StopOptions};
use crate::failure::Failure;
use crate::output::warn;
use crate::signals::{self, Signals};

/// Hidden subcommand by which `tenure` starts itself as the supervisor.
pub const SUBCOMMAND: &str = "__supervise";

/// Name of this process in process lists. It does not contain `tenure`, so that `pkill tenure` does
/// not match it.
pub const NAME: &std::ffi::CStr = c"job-supervisor";

/// Time that other processes may continue after the command has ended. It lets those at the end of
/// a pipe write their remaining output.
const BACKGROUND_WAIT: Duration = Duration::from_secs(2);
/// Time that they then have to stop before they are killed, without `--stop-timeout`.
const BACKGROUND_STOP: Duration = Duration::from_secs(5);
/// Time that a command has to stop after `--timeout`, without `--stop-timeout`.
const TIMED_OUT_STOP: Duration = Duration::from_secs(10);
/// Bounds of the interval between searches for processes that could not be killed. It grows with
/// the command's age, because each search reads all of `/proc`.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(500);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_mins(1);
/// Interval between two rounds of killing. Each round also reaches processes that were started or
/// orphaned since the last one.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest wait for a killed process group to become empty. Its members run no more code, but stay
/// in it as zombies if the system's init process does not reap them.
const KILLED_GROUP_WAIT: Duration = Duration::from_secs(1);
/// Longest sleep before the clock is read again, because timers do not advance while the machine is
/// suspended.
const SLEEP_MAX: Duration = Duration::from_millis(500);

#[derive(Args)]
pub struct Supervise {
    /// Process group for the command; 0 for a new one
    group: i32,
    #[command(flatten)]
    options: StopOptions,
    /// Start the command only after receiving an unexpired deadline
    #[arg(long)]
    await_deadline: bool,
    /// Command to run
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Supervise {
    /// Runs the command. Returns its exit code once no descendant is left. With `keep_background`,
    /// returns as soon as the command exits, unless it was killed or its grant expired. If the
    /// first deadline has already passed, reports the expiry and returns 1 without starting the
    /// command.
    pub async fn run(self) -> Result<u8, Failure> {
        // This name is only for process lists, so a failure does not matter.
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::set_name(NAME);
        // Ignore signals in the supervisor. The parent process forwards them to the command.
        let _signals = Signals::all()?;
        let children = Children::adopt()?;

        let (mut control, stdin) = connect_to_parent()
            .map_err(|error| Failure::failed(format!("cannot connect to the parent process: {error}")))?;

        // Receive the first deadline before starting the command. Otherwise the command could run
        // without a limit if the parent process were paused now.
        let mut grant = Deadlines::NONE;
        if self.await_deadline {
            match control.next().await {
                Some(Instruction::Deadline { stop, kill }) if now() < stop => {
                    grant = Deadlines { stop, kill, ..grant }
                }
                // The deadline has passed or the parent is gone, so the command must not start.
                _ => {
                    control.send(&Report::Expired);
                    return Ok(1);
                }
            }
        }

        let mut command = self.exec_command(stdin)?;
        let child = command.spawn().map_err(exec::spawn_failure)?;
        let pid = Pid::from_child(&child);
        control.send(&Report::Started(pid));

        let supervisor = Supervisor {
            control,
            connected: true,
            children,
            command: pid,
            group: (self.group == 0).then_some(ProcessGroup(pid)),
            cgroup: Cgroup::of_supervisor(getpid()),
            options: self.options,
            started_at: now(),
            search_at: if self.await_deadline { now() + SEARCH_INTERVAL_MIN } else { Duration::MAX },
            asked: Asked::Nobody,
            was_signalled: false,
            stop_limit: Duration::MAX,
            code: None,
            grant,
            background: Deadlines::NONE,
            killing_since: None,
        };
        Ok(supervisor.run().await)
    }

    /// Builds the invocation of this binary's `exec` subcommand that starts the user's command.
    fn exec_command(&self, stdin: Stdio) -> Result<Command, Failure> {
        let mut command = Command::new(exec::current_executable()?);
        command.arg(exec::SUBCOMMAND).arg(getpid().as_raw_nonzero().to_string());
        if can_list_descendants() {
            std::os::unix::process::CommandExt::process_group(&mut command, self.group);
        } else {
            // Unlike a background group of the same session, a new session may read the terminal.
            command.arg("--new-session");
        }
        command.arg("--").args(&self.command).stdin(stdin);
        Ok(command)
    }
}

/// Opens the control connection, which is this process's standard input. Also returns the standard
/// input for the command, which the parent process sends over that connection.
fn connect_to_parent() -> std::io::Result<(Control, Stdio)> {
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let stdin = receive_fd(&socket)?;
    Ok((Control::new(socket)?, Stdio::from(stdin)))
}

/// The times at which processes are asked to stop and are killed.
#[derive(Clone, Copy)]
struct Deadlines {
    stop: Duration,
    kill: Duration,
    stopped: bool,
}

impl Deadlines {
    const NONE: Deadlines = Deadlines { stop: Duration::MAX, kill: Duration::MAX, stopped: false };

    /// Returns the earliest deadline that has not been acted on.
    fn next(&self) -> Duration {
        if self.stopped { self.kill } else { self.stop.min(self.kill) }
    }

    /// Returns whether the processes must be asked to stop now. Returns true only once.
    fn take_stop_due(&mut self, now: Duration) -> bool {
        let due = !self.stopped && now >= self.stop;
        self.stopped |= due;
        due
    }
}

/// The processes that were asked to stop and are not asked again, because many commands abort on a
/// second SIGTERM.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Asked {
    Nobody,
    /// The command's process group.
    Group,
    /// All processes, or the main process on their behalf.
    All,
}

struct Supervisor {
    control: Control,
    /// False once `tenure` is gone.
    connected: bool,
    children: Children,
    command: Pid,
    /// The command's own process group, while its ID cannot have been reused.
    group: Option<ProcessGroup>,
    cgroup: Cgroup,
    options: StopOptions,
    started_at: Duration,
    /// Time of the next search for processes that could not be killed.
    search_at: Duration,
    asked: Asked,
    /// True once a stop signal was forwarded. Processes that outlive the command are then no daemon.
    was_signalled: bool,
    /// Time at which the stop timeout ends, or `Duration::MAX` if none is running.
    stop_limit: Duration,
    /// The command's exit code, or `None` while it runs.
    code: Option<u8>,
    /// Limit of the grant: the times until which the command may run.
    grant: Deadlines,
    /// Limit for background processes, set once the command has ended.
    background: Deadlines,
    /// Time at which killing began.
    killing_since: Option<Duration>,
}

impl Supervisor {
    /// Supervises the command and its descendants, and returns the command's exit code.
    async fn run(mut self) -> u8 {
        loop {
            // Check here too, because a steady stream of exiting orphans would starve the timer
            // below.
            if self.next_check() <= now() {
                self.enforce_deadlines();
            }

            let pause = self.next_check().saturating_sub(now()).min(SLEEP_MAX);
            tokio::select! {
                biased;
                instruction = self.control.next(), if self.connected => match instruction {
                    Some(instruction) => self.handle(instruction),
                    None => {
                        // `tenure` has died, so the grant is no longer renewed.
                        self.connected = false;
                        self.kill();
                    }
                },
                exited = next_exit(&mut self.children, self.group, self.killing_since) => match exited {
                    Some(exited) if exited.pid == self.command => {
                        self.record_exit(exited.code());
                        if self.may_keep_background() {
                            return exited.code();
                        }
                        self.schedule_background_stop();
                    }
                    // An orphan that this process adopted.
                    Some(_) => {}
                    // No process is left to wait for.
                    None => return self.code.unwrap_or(1),
                },
                () = tokio::time::sleep(pause) => self.enforce_deadlines(),
            }
        }
    }

    /// Records that the command has exited with `code`.
    fn record_exit(&mut self, code: u8) {
        self.code = Some(code);
        self.control.send(&Report::Exited);
        // From now on, the group is needed only if descendants cannot be listed.
        self.group = self.group.filter(|_| !can_list_descendants());
    }

    /// Returns whether background processes may outlive the command. They never do after all
    /// processes were killed or asked to stop.
    fn may_keep_background(&self) -> bool {
        self.options.keep_background && self.killing_since.is_none() && self.asked != Asked::All
    }

    /// Sets the deadlines of the background processes, which first get time to exit by themselves.
    fn schedule_background_stop(&mut self) {
        let stop = now() + BACKGROUND_WAIT;
        let kill = match self.stop_limit {
            Duration::MAX => stop.saturating_add(self.options.stop_timeout.unwrap_or(BACKGROUND_STOP)),
            limit => limit,
        };
        self.background = Deadlines { stop, kill, stopped: false };
    }

    fn handle(&mut self, instruction: Instruction) {
        match instruction {
            Instruction::Signal(signal) if signals::is_stop(signal) => self.forward_stop(signal),
            Instruction::Signal(signal) => self.forward_signal(signal),
            Instruction::Deadline { stop, kill } => {
                self.grant = Deadlines { stop, kill, stopped: self.grant.stopped };
                self.enforce_deadlines();
            }
            Instruction::TimeOut => {
                self.limit_stop(TIMED_OUT_STOP);
                self.stop_all();
            }
            Instruction::Kill => self.kill(),
        }
    }

    /// Starts the stop timeout, unless it already runs. Without `--stop-timeout`, it is `default`.
    fn limit_stop(&mut self, default: Duration) {
        let timeout = self.options.stop_timeout.unwrap_or(default);
        self.stop_limit = self.stop_limit.min(now().saturating_add(timeout));
    }

    /// Returns whether signals go only to the command's own process.
    fn signals_only_command(&self) -> bool {
        self.options.kill_mode == KillMode::Mixed && self.code.is_none()
    }

    /// Passes on a signal that asks the command to stop.
    fn forward_stop(&mut self, signal: Signal) {
        self.was_signalled = true;
        self.limit_stop(Duration::MAX);
        self.forward_signal(signal);

        if self.signals_only_command() {
            self.signal_command(Signal::CONT);
            self.asked = Asked::All;
        } else if self.group.is_some() && self.options.stop_timeout.is_some() {
            self.asked = self.asked.max(Asked::Group);
        }

        if self.main_process().is_some_and(|process| process.refuses_signals()) {
            self.warn(format!(
                "cannot send {} to the command, which runs as another user",
                signals::name(signal)
            ));
        }
    }

    /// Signals the command, or its process group if it has its own and the kill mode allows that.
    /// Once the command has ended, signals the remaining descendants.
    fn forward_signal(&self, signal: Signal) {
        if self.signals_only_command() {
            return self.signal_command(signal);
        }

        // A new session's group does not exist until the command has created it.
        let is_delivered = self.group.is_some_and(|group| group.signal(signal));
        if is_delivered {
            return;
        }

        if self.code.is_none() {
            self.signal_command(signal);
        } else {
            signal_all(signal);
        }
    }

    /// Signals the command's own process, unless it was reaped and its PID may have been reused.
    fn signal_command(&self, signal: Signal) {
        if self.code.is_none() {
            // It may have just exited.
            let _ = kill_process(self.command, signal);
        }
    }

    /// Asks all processes to stop that were not asked before: sends SIGTERM, then SIGCONT so that
    /// suspended processes can handle it.
    fn stop_all(&mut self) {
        const SIGNALS: [Signal; 2] = [Signal::TERM, Signal::CONT];

        let asked = std::mem::replace(&mut self.asked, Asked::All);
        if asked == Asked::Nobody && (self.signals_only_command() || !can_list_descendants()) {
            for signal in SIGNALS {
                self.forward_signal(signal);
            }
            return;
        }

        let is_unasked = |process: &Process| match asked {
            Asked::Nobody => true,
            Asked::Group => !ProcessGroup(self.command).contains(process),
            Asked::All => false,
        };
        for process in descendants().into_iter().filter(is_unasked) {
            for signal in SIGNALS {
                process.signal(signal);
            }
        }
    }

    /// Returns the time at which [`Self::enforce_deadlines`] must run next.
    fn next_check(&self) -> Duration {
        match self.killing_since {
            Some(_) => now() + KILL_INTERVAL,
            None => self.grant.next().min(self.background.next()).min(self.stop_limit).min(self.search_at),
        }
    }

    /// Stops or kills the processes if a deadline has passed. Reports the grant's expiry to the
    /// parent process. Once killing has begun, every call kills again.
    fn enforce_deadlines(&mut self) {
        let now = now();
        let grant_expired = self.grant.take_stop_due(now);
        if grant_expired {
            self.control.send(&Report::Expired);
        }

        if self.killing_since.is_none() && now >= self.stop_limit {
            self.kill();
            return self.warn("the command did not stop in time: killing it; see --stop-timeout".into());
        }
        if self.killing_since.is_some() || now >= self.grant.kill || now >= self.background.kill {
            return self.kill();
        }

        if grant_expired {
            self.limit_stop(Duration::MAX);
            self.stop_all();
        }
        if self.background.take_stop_due(now) {
            let remaining = match self.group {
                Some(group) => format!("process group {}", group.0.as_raw_nonzero()),
                None => format_processes(&descendants()),
            };
            let (action, advice) = match self.asked {
                Asked::Nobody => {
                    self.control.send(&Report::Abandoned);
                    (
                        "stopping",
                        if self.was_signalled { "" } else { "; a server must stay in the foreground" },
                    )
                }
                Asked::Group | Asked::All => ("waiting for", ""),
            };
            self.warn(format!(
                "the command has exited; {action} its background processes: {remaining}{advice}"
            ));
            self.stop_all();
        }
        if now >= self.search_at {
            self.search_unkillable(now);
        }
    }

    /// Warns once if the command has processes that could not be killed after a loss of the grant.
    fn search_unkillable(&mut self, now: Duration) {
        let foreign: Vec<_> = self.processes().into_iter().filter(Process::refuses_signals).collect();
        if foreign.is_empty() {
            let age = now.saturating_sub(self.started_at);
            self.search_at = now + age.clamp(SEARCH_INTERVAL_MIN, SEARCH_INTERVAL_MAX);
            return;
        }

        self.search_at = Duration::MAX;
        if !self.cgroup.is_available() {
            self.warn(format!(
                "processes of another user cannot be killed if the lock or leadership is lost: {}; run tenure \
                 as that user, as in `sudo tenure ...`",
                format_processes(&foreign)
            ));
        }
    }

    /// Returns the command's own process, unless it was reaped.
    fn main_process(&self) -> Option<Process> {
        self.code.is_none().then(|| Process::child(self.command, "the command"))
    }

    /// Returns all descendants. Includes the command even if `/proc` is missing or hides it.
    fn processes(&self) -> Vec<Process> {
        let mut processes = descendants();
        if processes.iter().all(|process| process.pid != self.command) {
            processes.extend(self.main_process());
        }
        processes
    }

    /// Prints a warning. While `tenure` lives it does the writing, because that may block.
    fn warn(&self, text: String) {
        if self.connected {
            self.control.send(&Report::Warning(text));
        } else {
            warn(&text);
        }
    }

    /// Kills all descendants, and reports those that cannot be killed. Called repeatedly until none
    /// is left.
    fn kill(&mut self) {
        // Kill the command and its group first: listing processes can fail for lack of memory or
        // file descriptors.
        self.signal_command(Signal::KILL);
        if let Some(group) = self.group {
            group.signal(Signal::KILL);
        }

        let survivors = self.cgroup.kill(self.processes());
        if self.killing_since.is_none()
            && let Some(text) = survivor_warning(&survivors)
        {
            self.warn(text);
        }
        self.killing_since.get_or_insert_with(now);
    }
}

/// Reaps the next child that ends. Once no child is left, returns `None` as soon as `group` is
/// empty, or [`KILLED_GROUP_WAIT`] after `killing_since` even if it is not. Cancel-safe.
async fn next_exit(
    children: &mut Children,
    group: Option<ProcessGroup>,
    killing_since: Option<Duration>,
) -> Option<ExitedProcess> {
    if let Some(exited) = children.next().await {
        return Some(exited);
    }

    // Orphans that were not adopted cause no SIGCHLD, so poll their group.
    let is_overdue = || killing_since.is_some_and(|since| now() >= since + KILLED_GROUP_WAIT);
    while group.is_some_and(|group| !group.is_empty()) && !is_overdue() {
        tokio::time::sleep(KILL_INTERVAL).await;
    }
    None
}
