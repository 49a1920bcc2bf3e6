//! The flags that decide when and how a command is stopped. `lock`, `sem`, `elect`, `register` and
//! the supervisor share them.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::duration;
use crate::failure::Failure;

#[derive(Args, Clone, Copy)]
pub struct StopOptions {
    /// Signal the process group of CMD, or with `mixed` only its main process, as servers with
    /// workers need; SIGKILL always reaches all descendants
    #[arg(long, value_name = "MODE", value_enum, default_value = "group", requires = "command")]
    pub kill_mode: KillMode,
    /// Time between asking CMD to stop and killing it; a lock or leadership reserves it from --ttl,
    /// which must be at least twice as long
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, requires = "command")]
    pub stop_timeout: Option<Duration>,
    /// Stop CMD once it has run for this long, and exit with 124 [default: unlimited]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, requires = "command")]
    pub timeout: Option<Duration>,
    /// Do not stop the background processes of CMD, such as daemons, when it exits
    #[arg(long, requires = "command")]
    pub keep_background: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KillMode {
    Group,
    Mixed,
}

impl StopOptions {
    /// Checks that a session with this TTL can reserve the stop timeout. A renewal is sent after up
    /// to 37 % of the TTL, and the command is killed after about 94 %. With a reserve of more than
    /// half, the command would be stopped before a healthy cluster could respond.
    pub fn check_ttl(&self, ttl: Duration) -> Result<(), Failure> {
        match self.stop_timeout {
            Some(timeout) if timeout > ttl / 2 => Err(Failure::usage(format!(
                "--stop-timeout {timeout:?} is more than half of --ttl {ttl:?}, which leaves no time to renew \
                 the session; shorten it, or set --ttl to at least {}s",
                tenure_client::whole_seconds(timeout.saturating_mul(2))
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the flags for the supervisor. It does not count `--timeout`, because an instance
    /// must be deregistered before its command is stopped.
    pub fn supervisor_flags(&self) -> impl Iterator<Item = String> {
        let flags = [
            (self.kill_mode == KillMode::Mixed).then(|| "--kill-mode=mixed".to_owned()),
            self.stop_timeout.map(|timeout| format!("--stop-timeout={}ms", timeout.as_millis())),
            self.keep_background.then(|| "--keep-background".to_owned()),
        ];
        flags.into_iter().flatten()
    }
}

/// Parses a timeout. Refuses 0, which means "at once" to some tools and "never" to others.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text)?;
    if timeout < Duration::from_millis(1) {
        return Err("the timeout must be at least 1ms; omit the flag for the default".into());
    }
    Ok(timeout)
}
