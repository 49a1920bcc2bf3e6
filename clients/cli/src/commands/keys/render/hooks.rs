//! The user's commands: the check before a file is replaced, and the reload afterwards.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};

use super::target::Target;
use crate::child::descendants::descendants_of;
use crate::child::runnable;
use crate::duration::format_duration;
use crate::failure::Failure;

const TIMEOUT_DEFAULT: Duration = Duration::from_mins(1);

pub struct Hooks {
    /// A shell command.
    pub check: Option<String>,
    /// A program and its arguments, or nothing.
    pub reload: Vec<OsString>,
    pub timeout: Option<Duration>,
}

impl Hooks {
    pub fn has_reload(&self) -> bool {
        !self.reload.is_empty()
    }

    /// Runs the check, if there is one, on `staged`, which holds the new content of `target`.
    pub async fn check(&self, target: &Target, staged: &Path) -> Result<(), Failure> {
        let Some(check) = &self.check else { return Ok(()) };

        // The path is passed as an argument, so the shell never interprets it.
        let script = if uses_path(check) { check.clone() } else { format!("{} \"$1\"", check.trim_end()) };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &script, "sh"]).arg(staged).stdin(Stdio::null()).stdout(std::io::stderr());

        let result = self.run(command, "the check").await;
        result.map_err(|failure| Failure::failed(format!("{target} was not replaced: {failure}")))
    }

    pub async fn reload(&self) -> Result<(), Failure> {
        let [program, arguments @ ..] = &self.reload[..] else { return Ok(()) };
        let mut command = Command::new(program);
        command.args(arguments);
        self.run(command, &program.to_string_lossy()).await
    }

    /// Runs a command to its end, or kills it with its children after the timeout. Fails unless
    /// the command exits successfully.
    async fn run(&self, mut command: Command, name: &str) -> Result<(), Failure> {
        let cannot_run = |error: std::io::Error| Failure::failed(format!("cannot run {name}: {error}"));

        // By default the command stays in our process group, where Ctrl-C and the terminal reach it.
        if self.timeout.is_some() {
            command.process_group(0);
        }
        let spawned = command.kill_on_drop(true).spawn();
        let program = command.as_std().get_program();
        let mut child = spawned.map_err(|error| cannot_run(runnable::explain(program, error)))?;

        let limit = self.timeout.unwrap_or(TIMEOUT_DEFAULT);
        if tokio::time::timeout(limit, child.wait()).await.is_err() {
            self.kill(&child);
            let elapsed = format_duration(limit);
            return Err(Failure::failed(format!(
                "{name} did not finish within {elapsed}; --timeout sets this limit"
            )));
        }

        let status = child.wait().await.map_err(cannot_run)?;
        if status.success() { Ok(()) } else { Err(Failure::failed(format!("{name} failed: {status}"))) }
    }

    /// Kills `child` with its children. Ignores errors, because they may have ended.
    fn kill(&self, child: &Child) {
        let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) else { return };
        if self.timeout.is_some() {
            let _ = kill_process_group(pid, Signal::KILL);
        } else {
            let descendants = descendants_of(pid);
            let _ = kill_process(pid, Signal::KILL);
            descendants.iter().for_each(|process| _ = process.signal(Signal::KILL));
        }
    }
}

/// Returns whether a shell command expands its first argument. A `$1` in single quotes or after a
/// backslash, as in a program for awk, is not expanded.
fn uses_path(command: &str) -> bool {
    let mut quote = None;
    let mut characters = command.char_indices();
    while let Some((index, character)) = characters.next() {
        match (quote, character) {
            (Some(opening), _) if character == opening => quote = None,
            // The shell expands nothing between single quotes.
            (Some('\''), _) => {}
            (None, '\'' | '"') => quote = Some(character),
            // Skip the escaped character.
            (_, '\\') => drop(characters.next()),
            _ if ["$1", "${1", "$@"].iter().any(|name| command[index..].starts_with(name)) => return true,
            _ => {}
        }
    }
    false
}
