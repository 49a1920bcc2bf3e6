//! Runs a command while a lock, a leadership or a registration is held. If that is lost, the
//! command is asked to stop, and it is killed with all its descendants before another client can be
//! granted the lock. This also holds if this process is killed, because a separate process
//! (`supervisor`) enforces it.
//!
//! If standard input is not a terminal, the command gets its own process group, and signals go to
//! the whole group. At a terminal it stays in this process's group, so that it can read from the
//! terminal and receives Ctrl-C and Ctrl-Z as usual. Where descendants cannot be listed, it always
//! gets its own group, because that is the only way to reach them. With `--kill-mode mixed`,
//! signals go only to the command's own process.

mod cgroup;
pub mod control;
pub mod descendants;
pub mod exec;
pub mod options;
pub mod runnable;
pub mod supervisor;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use tenure_client::{Held, Loss, State};

use self::cgroup::Cgroup;
use self::control::{Control, Instruction, Report, now, send_fd};
use self::descendants::{
    Children, ExitedProcess, Process, ProcessGroup, can_list_descendants, descendants, survivor_warning,
};
use self::options::StopOptions;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::warn;
use crate::signals::{self, Signals};

static WAS_ABANDONED: AtomicBool = AtomicBool::new(false);

/// Returns whether an exit code of 0 means that the work is complete. It does not after a signal, nor
/// if the command has left processes that had to be stopped, as a server does that makes itself a daemon.
pub fn has_ended_unaided() -> bool {
    !crate::signals::has_arrived() && !WAS_ABANDONED.load(Ordering::Relaxed)
}

/// Returns the failure of a server that has made itself a daemon, and so had to be stopped.
pub fn daemon_failure() -> Option<&'static str> {
    let note = "the command has left its server in the background; a server must stay in the foreground";
    (WAS_ABANDONED.load(Ordering::Relaxed) && !crate::signals::has_arrived()).then_some(note)
}

/// Variable with the sessions of all enclosing `tenure` processes, separated by commas.
const OUTER_SESSIONS: &str = "TENURE_OUTER_SESSIONS";
/// Time that a command has to stop after its grant was revoked. It is short because successors may
/// have been told not to wait.
const REVOKED_GRACE: Duration = Duration::from_secs(1);
/// Delay after the deadline before an unresponsive supervisor is killed.
const SUPERVISOR_GRACE: Duration = Duration::from_millis(200);
/// Bounds of the interval at which the supervisor receives the grant's new deadline.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const UPDATE_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// A command to run.
pub struct Job {
    pub command: Vec<OsString>,
    pub environment: Vec<(&'static str, String)>,
    /// The grant. `None` if the command may continue without one.
    pub held: Option<Held>,
    pub options: StopOptions,
}

/// Returns the environment variables that describe a held lock or leadership to the command.
pub fn environment(held: &Held, endpoints: &Endpoints) -> Vec<(&'static str, String)> {
    let sessions: Vec<_> =
        outer_sessions().into_iter().chain([held.session().id()]).map(|id| format!("{id:x}")).collect();
    let variables = [
        (OUTER_SESSIONS, sessions.join(",")),
        ("TENURE_NAME", held.name().to_owned()),
        ("TENURE_TOKEN", held.token().to_string()),
        ("TENURE_GUARD", held.guard().text.clone()),
        ("TENURE_SESSION", format!("{:x}", held.session().id())),
    ];
    variables.into_iter().chain(endpoints.environment()).collect()
}

/// Returns the session IDs of the enclosing `tenure lock` and `tenure elect` processes.
pub fn outer_sessions() -> Vec<i64> {
    let sessions = std::env::var(OUTER_SESSIONS).unwrap_or_default();
    sessions.split(',').filter_map(|id| i64::from_str_radix(id, 16).ok()).collect()
}

/// A running command. Dropping it kills the command and all its descendants.
pub struct Running {
    children: Children,
    signals: Signals,
    supervisor: Pid,
    control: Control,
    held: Option<Held>,
    /// The command has its own process group.
    has_own_group: bool,
    /// That group, if descendants cannot be listed and the supervisor has reported it.
    group: Option<ProcessGroup>,
    cgroup: Cgroup,
    options: StopOptions,
    /// Time at which the supervisor stops the command, unless the grant is extended.
    stop_at: Duration,
    /// Time at which the supervisor kills the command, unless the grant is extended.
    kill_at: Duration,
    /// Time at which the first signal to stop arrived.
    signalled_at: Option<Duration>,
    loss_reason: Option<String>,
    /// The command's own process has exited.
    has_exited: bool,
    has_timed_out: bool,
    /// The command was asked to stop while its own process ran.
    was_asked_to_stop: bool,
    /// The supervisor has ended.
    finished: bool,
}

/// The loss of a grant or a registration.
pub struct Lost {
    pub reason: String,
    /// Processes that still run after this time are killed, or earlier at the grant's deadline.
    /// `--stop-timeout` replaces it.
    pub grace: Duration,
}

/// Waits until the lock or leadership is lost. Returns the reason and the command's grace period.
pub async fn wait_for_loss(held: &Held) -> Lost {
    let reason = held.lost().await.to_string();
    let has_expired = held.session().state() == State::Lost(Loss::NotRenewed);
    // After an expiry, the grant's own deadline already limits the time to stop.
    Lost { reason, grace: if has_expired { Duration::MAX } else { REVOKED_GRACE } }
}

/// Returns the times at which the command must be stopped and killed unless the grant is extended,
/// or `None` if the grant is lost.
fn deadlines(held: &Held, options: &StopOptions) -> Option<(Duration, Duration)> {
    // Read the clock first: a pause after it makes the deadlines earlier, never later.
    let now = now();
    let limit = held.time_to_stop();
    let remaining = held.remaining();
    if remaining.is_zero() {
        return None;
    }

    // `margin` is the time between losing the lock locally and the earliest grant to another
    // client. Send SIGKILL after three quarters of the margin, and SIGTERM after one quarter or as
    // much earlier as the stop timeout needs.
    let margin = limit.saturating_sub(remaining);
    let kill_at = now + limit - margin / 4;
    let reserve = options.stop_timeout.unwrap_or_default().max(margin / 2);
    Some((kill_at.saturating_sub(reserve), kill_at))
}

/// Waits until the grant lasts longer than the stop timeout. A grant that was made just after an
/// outage may first need a renewal. Fails if the grant is lost or a termination signal arrives.
async fn wait_for_reserve(held: &Held, options: &StopOptions) -> Result<(), Failure> {
    let renewed = async {
        while deadlines(held, options).is_some_and(|(stop_at, _)| stop_at <= now()) {
            tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
        }
    };
    signals::unless_signalled(renewed).await?.map_err(|signal| {
        Failure::not_acquired(format!("received {} before the command was started", signals::name(signal)))
    })?;
    Ok(held.check()?)
}

/// Builds the command line of the supervisor that runs `job`.
fn supervisor_command(job: &Job, has_own_group: bool) -> Result<Command, Failure> {
    // Group 0 stands for a new process group.
    let group = if has_own_group { 0 } else { getpgrp().as_raw_nonzero().get() };

    let mut command = Command::new(exec::current_executable()?);
    command
        .arg0(supervisor::NAME.to_string_lossy().as_ref())
        .arg(supervisor::SUBCOMMAND)
        .arg(group.to_string());
    command.args(job.options.supervisor_flags());
    if job.held.is_some() {
        command.arg("--await-deadline");
    }
    command.arg("--").args(&job.command).envs(exec::file_limit_variable());
    Ok(command)
}

/// Creates the control connection, and returns this process's end and the supervisor's. The latter
/// becomes the supervisor's standard input, so the real one is sent over the connection.
fn connect_supervisor() -> std::io::Result<(Control, OwnedFd)> {
    let (parent_socket, child_socket) = UnixStream::pair()?;
    send_fd(&parent_socket, std::io::stdin())?;
    Ok((Control::new(parent_socket)?, OwnedFd::from(child_socket)))
}

impl Drop for Running {
    fn drop(&mut self) {
        // The caller may release the lock next, so kill the command without waiting for the
        // supervisor.
        if !self.finished
            && let Some(text) = survivor_warning(&self.kill_command())
        {
            warn(&text);
        }
    }
}

impl Running {
    /// Spawns the supervisor, which starts the command. Fails if the grant is already lost.
    pub async fn start(job: Job) -> Result<Running, Failure> {
        if let Some(held) = &job.held {
            wait_for_reserve(held, &job.options).await.map_err(Failure::before_command)?;
        }

        let children = Children::adopt().map_err(Failure::before_command)?;
        let signals = Signals::all().map_err(Failure::before_command)?;

        // The command gets its own process group, except at a terminal, where it must stay in the
        // foreground group. If descendants cannot be listed, only a group can reach them.
        let has_own_group = !std::io::stdin().is_terminal() || !can_list_descendants();
        let mut command = supervisor_command(&job, has_own_group)?;
        command.envs(job.environment);
        let (control, child_socket) = connect_supervisor().map_err(exec::spawn_failure)?;

        // Give the supervisor its own process group, so that it does not receive Ctrl-C or other
        // signals sent to the group of this process.
        let child =
            command.process_group(0).stdin(Stdio::from(child_socket)).spawn().map_err(exec::spawn_failure)?;

        let supervisor = Pid::from_child(&child);
        let held = job.held;
        // If a lock or leadership is held, `extend_deadline` replaces this initial deadline.
        let kill_at = if held.is_some() { Duration::ZERO } else { Duration::MAX };
        Ok(Running {
            children,
            signals,
            supervisor,
            control,
            held,
            has_own_group,
            group: None,
            cgroup: Cgroup::of_supervisor(supervisor),
            options: job.options,
            stop_at: kill_at,
            kill_at,
            signalled_at: None,
            loss_reason: None,
            has_exited: false,
            has_timed_out: false,
            was_asked_to_stop: false,
            finished: false,
        })
    }

    /// Waits for the command and its descendants to exit, and returns the command's exit code.
    ///
    /// When `request` completes, the command receives SIGTERM. When `loss` completes or `--timeout`
    /// has passed, it is also killed after a grace period, and an error is returned. Signals are
    /// forwarded to the command.
    pub async fn wait(
        &mut self,
        loss: impl Future<Output = Lost>,
        request: impl Future<Output = String>,
    ) -> Result<u8, Failure> {
        self.wait_delaying_stop(loss, request, async {}).await
    }

    pub fn was_asked_to_stop(&self) -> bool {
        self.was_asked_to_stop
    }

    /// Waits like [`Running::wait`], but runs `before_stop` before a termination signal or
    /// `--timeout` stops the command.
    pub async fn wait_delaying_stop(
        &mut self,
        loss: impl Future<Output = Lost>,
        request: impl Future<Output = String>,
        before_stop: impl Future<Output = ()>,
    ) -> Result<u8, Failure> {
        let mut before_stop = std::pin::pin!(before_stop);
        let mut loss = std::pin::pin!(loss.fuse());
        let mut request = std::pin::pin!(request.fuse());
        let timeout = self.options.timeout.unwrap_or(Duration::MAX);
        let mut time_limit = std::pin::pin!(tokio::time::sleep(timeout).fuse());

        // Instructions to stop, which are held back until `before_stop` has completed.
        let mut stops = Vec::new();
        let mut may_stop = false;
        let mut is_connected = true;

        loop {
            if self.loss_reason.is_some() {
                self.enforce_deadline();
            } else {
                self.extend_deadline();
            }
            if may_stop {
                stops.drain(..).for_each(|stop| self.control.send(&stop));
            }

            let interval = self.update_interval();
            tokio::select! {
                biased;
                report = self.control.next(), if is_connected => match report {
                    Some(report) => self.handle(report),
                    None => is_connected = false,
                },
                exited = self.children.next() => match exited {
                    Some(exited) if exited.pid == self.supervisor => {
                        // Take note of a signal that has reached the command and this process together.
                        self.signals.next_unmerged().now_or_never();
                        return self.finish(&exited).await;
                    }
                    // An orphan that this process adopted.
                    Some(_) => {}
                    None => return Err(Failure::lost("the command's supervisor exited unexpectedly")),
                },
                Lost { reason, grace } = &mut loss => {
                    self.stop_within(self.options.stop_timeout.unwrap_or(grace));
                    self.record_loss(reason);
                }
                reason = &mut request, if self.loss_reason.is_none() && !self.has_timed_out => {
                    self.was_asked_to_stop |= !self.has_exited;
                    self.control.send(&Instruction::Signal(Signal::TERM));
                    warn(&format!("{reason}: stopping the command"));
                }
                signal = self.signals.next_unmerged() => stops.extend(self.forward_signal(signal)),
                () = &mut time_limit, if !self.has_exited => {
                    self.has_timed_out = true;
                    stops.push(Instruction::TimeOut);
                }
                () = &mut before_stop, if !stops.is_empty() => may_stop = true,
                () = tokio::time::sleep(interval) => {}
            }
        }
    }

    fn handle(&mut self, report: Report) {
        match report {
            // The group is needed only if there is no other way to find the command's processes.
            Report::Started(command) => {
                self.group = (!can_list_descendants()).then_some(ProcessGroup(command))
            }
            Report::Exited => self.has_exited = true,
            Report::Abandoned => WAS_ABANDONED.store(true, Ordering::Relaxed),
            Report::Warning(text) => warn(&text),
            Report::Expired if self.loss_reason.is_none() => self.record_loss(self.expiry_reason().into()),
            Report::Expired => {}
        }
    }

    /// Returns the reason for a loss that the supervisor reported.
    fn expiry_reason(&self) -> &'static str {
        match self.options.stop_timeout {
            Some(_) => "lost: the session was not renewed before the time that --stop-timeout reserves",
            None => "lost: the session was not renewed in time, because tenure was paused or starved of CPU",
        }
    }

    /// Announces the first loss, and keeps the latest reason, which is the more precise one.
    fn record_loss(&mut self, reason: String) {
        if self.loss_reason.is_none() {
            warn(&format!("{reason}: stopping the command"));
        }
        self.loss_reason = Some(reason);
    }

    /// Cleans up after the supervisor has exited, and returns the command's exit code. Fails after
    /// a loss or a timeout, whatever that code is.
    async fn finish(&mut self, supervisor: &ExitedProcess) -> Result<u8, Failure> {
        while let Some(report) = self.control.next().await {
            self.handle(report);
        }
        self.kill_orphans(supervisor).await;
        self.finished = true;

        match (&self.loss_reason, self.options.timeout.filter(|_| self.has_timed_out)) {
            (Some(reason), _) => Err(Failure::lost(format!("{reason}; the command was stopped"))),
            (None, Some(timeout)) => {
                Err(Failure::timed_out(format!("the command timed out after {timeout:?} (--timeout)")))
            }
            // The supervisor exits with the command's exit code.
            (None, None) => Ok(supervisor.code()),
        }
    }

    /// Tells the supervisor to stop the command now, and to kill it after `grace` or at the current
    /// deadline, whichever comes first.
    fn stop_within(&mut self, grace: Duration) {
        self.stop_at = Duration::ZERO;
        self.kill_at = self.kill_at.min(now().saturating_add(grace));
        self.control.send(&Instruction::Deadline { stop: self.stop_at, kill: self.kill_at });
    }

    /// Kills the command at its deadline, in case the supervisor is paused. Also kills the
    /// supervisor once the deadline is [`SUPERVISOR_GRACE`] in the past.
    fn enforce_deadline(&self) {
        let Some(overdue) = now().checked_sub(self.kill_at) else { return };
        self.kill_command();
        if overdue >= SUPERVISOR_GRACE {
            let _ = kill_process(self.supervisor, Signal::KILL);
        }
    }

    /// Kills all descendants except the supervisor. The supervisor must survive to kill any
    /// processes that are forked during this call. Returns those that cannot be killed.
    fn kill_command(&self) -> Vec<Process> {
        if let Some(group) = self.group {
            group.signal(Signal::KILL);
        }

        self.cgroup.kill(descendants().into_iter().filter(|process| process.pid != self.supervisor).collect())
    }

    /// If a signal killed the supervisor, kills its orphans, and reaps those that this process has
    /// adopted.
    async fn kill_orphans(&mut self, supervisor: &ExitedProcess) {
        if !supervisor.status.signaled() {
            return;
        }

        if let Some(text) = survivor_warning(&self.kill_command()) {
            warn(&text);
        }

        // Repeat, because a process may fork before the signal reaches it.
        loop {
            self.cgroup.kill(descendants());
            tokio::select! {
                exited = self.children.next() => if exited.is_none() { return },
                () = tokio::time::sleep(UPDATE_INTERVAL_MIN) => {}
            }
        }
    }

    /// Returns the time until the deadline should be sent to the supervisor again.
    fn update_interval(&self) -> Duration {
        (self.stop_at.saturating_sub(now()) / 4).clamp(UPDATE_INTERVAL_MIN, UPDATE_INTERVAL_MAX)
    }

    /// Sends the supervisor updated deadlines for stopping and killing the command. The supervisor
    /// enforces them even if this process hangs.
    fn extend_deadline(&mut self) {
        // If the grant is lost, the deadlines that were sent last stay in force.
        if let Some((stop, kill)) = self.held.as_ref().and_then(|held| deadlines(held, &self.options)) {
            self.stop_at = stop;
            self.kill_at = kill;
            self.control.send(&Instruction::Deadline { stop, kill });
        }
    }

    /// Passes a signal on to the command. The first signal to stop is returned for the caller to
    /// send, and one that follows after [`signals::BURST`] kills the command. At a terminal, the
    /// command has already received Ctrl-C and Ctrl-\ itself.
    fn forward_signal(&mut self, signal: Signal) -> Option<Instruction> {
        self.was_asked_to_stop |= signals::is_stop(signal) && !self.has_exited;
        let from_keyboard = matches!(signal, Signal::INT | Signal::QUIT);
        if !self.has_own_group && from_keyboard {
            return None;
        }
        if !signals::is_stop(signal) {
            self.control.send(&Instruction::Signal(signal));
            return None;
        }

        let Some(first) = self.signalled_at else {
            self.signalled_at = Some(now());
            return Some(Instruction::Signal(signal));
        };
        if now() >= first + signals::BURST {
            self.control.send(&Instruction::Kill);
            warn(&format!("received {} again: killing the command", signals::name(signal)));
        }
        None
    }
}
