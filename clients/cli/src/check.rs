//! Health checks for a command under `tenure register`. They run locally, so the registry needs no
//! connection to the instance and a check may be a script.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, kill_process_group};
use tenure_client::{CheckResult, CheckTimes, Instance};
use tenure_health::Verdict;
use tenure_proto::tenure::v1::Health;
use tenure_proto::tenure::v1::health_check::Question;
use tokio::io::AsyncReadExt;
use tokio::net::lookup_host;
use tokio::net::unix::pipe;

use crate::duration;

/// Number of bytes kept from the end of a script's output.
const OUTPUT_MAX: usize = 64 << 10;
/// Runs the first argument as a script and prints its exit code after its output. The process
/// itself may be reaped elsewhere, see `running/descendants.rs`.
const SCRIPT: &str = r#"(eval "$0") 2>&1; printf '\n%s' "$?""#;

/// Health check flags.
#[derive(Args)]
pub struct Checks {
    /// Health check to pass before receiving traffic: http:/PATH, tcp, grpc, grpc:SERVICE or
    /// exec:SCRIPT
    #[arg(long, value_name = "CHECK")]
    check: Option<Check>,
    /// Interval between health checks
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse, requires = "check")]
    every: Duration,
    /// Timeout of a health check
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration::parse, requires = "check")]
    check_timeout: Duration,
    /// Consecutive failed checks after which the instance stops receiving traffic
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..), requires = "check")]
    check_failures: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Check {
    /// Probes the command's address.
    Probe(Question),
    /// Exit code 0 passes, and 1 is a warning, as in Consul.
    Exec { script: String },
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> Result<Check, String> {
        match text.strip_prefix("exec:") {
            Some(script) if !script.trim().is_empty() => Ok(Check::Exec { script: script.to_owned() }),
            _ => tenure_health::parse(text)
                .map(Check::Probe)
                .ok_or_else(|| "expected http:/healthz, tcp, grpc, grpc:SERVICE or exec:SCRIPT".into()),
        }
    }
}

impl Checks {
    /// Attaches the configured health check, if any, to the instance.
    pub fn apply(&self, instance: Instance, host: &str, port: u16) -> Instance {
        let Some(check) = self.check.clone() else { return instance };
        let times =
            CheckTimes { every: self.every, timeout: self.check_timeout, failures: self.check_failures };
        let host = host.to_owned();

        instance.check(times, move || {
            let check = check.clone();
            let host = host.clone();
            async move {
                let Verdict { health, reason } = check.run(&host, port).await;
                CheckResult { health, note: reason }
            }
        })
    }
}

impl Check {
    async fn run(&self, host: &str, port: u16) -> Verdict {
        let result = match self {
            Check::Probe(probe) => match lookup_host((host, port)).await {
                Ok(resolved) => {
                    let addresses: Vec<SocketAddr> = resolved.collect();
                    Ok(tenure_health::probe(probe, host, &addresses).await)
                }
                Err(error) => Err(error),
            },
            Check::Exec { script } => run_script(script).await,
        };
        result.unwrap_or_else(Verdict::critical)
    }
}

/// Runs a health check script and interprets its exit code. Reads the output until EOF, and so also
/// waits for child processes that inherited the pipe.
async fn run_script(script: &str) -> io::Result<Verdict> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SCRIPT, script]).stdin(Stdio::null()).stdout(writer).process_group(0);
    let _group = ProcessGroupGuard(Pid::from_child(&command.spawn()?));
    // `command` owns the write end of the pipe, which must be closed for the reader to see EOF.
    drop(command);

    let mut output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let mut text = Vec::new();
    let mut chunk = [0; 4 << 10];
    loop {
        match output.read(&mut chunk).await? {
            0 => return Ok(script_verdict(&String::from_utf8_lossy(&text))),
            count => text.extend_from_slice(&chunk[..count]),
        }
        // Keep only the tail, which contains the exit code.
        text.drain(..text.len().saturating_sub(OUTPUT_MAX));
    }
}

/// A script's process group, which is killed when the check is over.
struct ProcessGroupGuard(Pid);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // Normally fails, because the group has already exited.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

/// Interprets the output of [`SCRIPT`], whose last line is the exit code.
fn script_verdict(output: &str) -> Verdict {
    let (printed, code) = output.rsplit_once('\n').unwrap_or_default();
    let last_line = printed.trim_end().lines().last().unwrap_or_default();
    let reason = if last_line.is_empty() { format!("exit code {code}") } else { last_line.to_owned() };

    match code {
        "0" => Verdict::PASSING,
        "1" => Verdict { health: Health::Warning, reason },
        _ => Verdict::critical(reason),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn documented_check_syntax_parses() {
        assert_eq!("tcp".parse(), Ok(Check::Probe(Question::Tcp(true))));
        assert_eq!("exec:a: b".parse(), Ok(Check::Exec { script: "a: b".into() }));
        for invalid in ["", "http", "http:healthz", "tcp:80", "exec:", "exec: ", "ping"] {
            assert!(invalid.parse::<Check>().is_err(), "{invalid}");
        }
    }

    #[tokio::test]
    async fn script_exit_code_and_output_set_the_health() {
        let verdict = async |script: &str| run_script(script).await.unwrap();
        assert_eq!(verdict("exit 0").await, Verdict::PASSING);
        let warning = Verdict { health: Health::Warning, reason: "disk 91 %".into() };
        assert_eq!(verdict("echo checking; echo 'disk 91 %' >&2; exit 1").await, warning);
        assert_eq!(verdict("exit 7").await, Verdict::critical("exit code 7"));
        assert_eq!(verdict("kill -9 $$").await.health, Health::Critical);
        assert_eq!(verdict("yes | head -c 1000000; exit 3").await, Verdict::critical("y"));
    }
}
