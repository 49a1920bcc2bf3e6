//! A member as a child process. Its output and its end are reported as `MemberEvent`. It has its own
//! process group, so that Ctrl-C reaches only `tenure cluster`, which then stops it. It is killed
//! when `tenure cluster` ends.

use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};

use crate::failure::Failure;

/// A line of a member's output, or its exit status.
pub enum MemberEvent {
    Line { member: String, line: String },
    Exited { member: String, status: String },
}

/// A running member.
pub struct Member {
    pid: Pid,
    /// Set to true to kill the member.
    kill: watch::Sender<bool>,
}

impl Member {
    /// Spawns the server, and tasks that send its output and exit status to `events`.
    pub fn start(
        program: &Path,
        name: &str,
        arguments: Vec<String>,
        events: mpsc::Sender<MemberEvent>,
    ) -> Result<Member, Failure> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.process_group(0).kill_on_drop(true).spawn().map_err(|error| {
            let hint = "build it with `cargo build --bin tenured`, or pass its path with --tenured";
            Failure::failed(format!("cannot start {}: {error}; {hint}", program.display()))
        })?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.ok_or_else(|| Failure::failed(format!("{name} exited immediately")))?;

        let stdout = child.stdout.take().map(|pipe| forward_lines(pipe, name.to_owned(), events.clone()));
        let stderr = child.stderr.take().map(|pipe| forward_lines(pipe, name.to_owned(), events.clone()));
        let forwarders = [stdout.map(tokio::spawn), stderr.map(tokio::spawn)];

        let (kill, killed) = watch::channel(false);
        let member = name.to_owned();
        tokio::spawn(async move {
            let status = wait(&mut child, killed).await;
            // Report the last lines of output before the exit.
            for forwarder in forwarders.into_iter().flatten() {
                let _ = forwarder.await;
            }
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            let _ = events.send(MemberEvent::Exited { member, status }).await;
        });

        Ok(Member { pid, kill })
    }

    pub fn terminate(&self) {
        // An error does not matter: the member has ended already.
        let _ = kill_process(self.pid, Signal::TERM);
    }

    pub fn kill(&self) {
        self.kill.send_replace(true);
    }
}

/// Waits for the child to exit, and kills it once `killed` becomes true.
async fn wait(child: &mut Child, mut killed: watch::Receiver<bool>) -> std::io::Result<ExitStatus> {
    tokio::select! {
        status = child.wait() => return status,
        Ok(_) = killed.wait_for(|killed| *killed) => {}
    }
    child.kill().await?;
    child.wait().await
}

/// Sends each line of a member's output to `events`. Returns when the output ends or fails, or when
/// the receiver is gone.
async fn forward_lines(output: impl AsyncRead + Unpin, member: String, events: mpsc::Sender<MemberEvent>) {
    let mut lines = BufReader::new(output).lines();

    loop {
        match lines.next_line().await {
            Ok(Some(line)) => {
                let sent = events.send(MemberEvent::Line { member: member.clone(), line }).await;
                if sent.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            // Skip lines that are not UTF-8.
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {}
            Err(_) => return,
        }
    }
}
