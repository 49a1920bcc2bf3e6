//! Runs the `--rank-command` of `tenure elect`.

use std::io;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Pid;
use tenure_client::Decline;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::child::descendants::ProcessGroupGuard;
use crate::output::{escape, warn};

/// Number of bytes that are kept from the start of each output stream.
const OUTPUT_MAX: u64 = 512;
/// Time limit of a final reading. Like the other one, it is shorter than the library's.
const FINAL_TIMEOUT: Duration = tenure_client::FINAL_READING_MAX.saturating_sub(Duration::from_secs(5));
/// Starts the output of a command that declines, and publishes the rest as its reason.
const DECLINE: &str = "decline:";
const ENDED_EPOCH: &str = "TENURE_ENDED_EPOCH";

pub struct RankCommand {
    script: String,
    /// Shorter than the library's limit, so that this module can report a command that hangs.
    timeout: Duration,
    is_failing: AtomicBool,
}

impl RankCommand {
    pub fn new(script: String, ttl: Duration) -> RankCommand {
        RankCommand { script, timeout: ttl / 4, is_failing: AtomicBool::default() }
    }

    /// Returns the rank, or `None` if the command fails. Reports each change of the eligibility.
    /// `ended_epoch` makes the reading a final one.
    pub async fn read(&self, ended_epoch: Option<i64>) -> Result<Option<i64>, Decline> {
        let timeout = if ended_epoch.is_some() { FINAL_TIMEOUT } else { self.timeout };
        let result = match tokio::time::timeout(timeout, run(&self.script, ended_epoch)).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(NoRank::Failed(format!("cannot be run: {error}"))),
            Err(_) => Err(NoRank::Failed(format!("did not finish within {timeout:?}"))),
        };

        match (&result, self.is_failing.swap(result.is_err(), Ordering::Relaxed)) {
            (Err(NoRank::Failed(reason)), false) => {
                warn(&format!("this candidate is ineligible: --rank-command {reason}"))
            }
            (Err(NoRank::Declined(reason)), false) => {
                warn(&format!("this candidate declines: {}", escape(reason)))
            }
            (Ok(rank), true) => warn(&format!("this candidate is eligible again, with rank {rank}")),
            _ => {}
        }
        match result {
            Err(NoRank::Declined(reason)) => Err(Decline(reason)),
            result => Ok(result.ok()),
        }
    }
}

#[derive(Debug, PartialEq)]
enum NoRank {
    /// What the command did. It stays in this process's log, because it may contain secrets.
    Failed(String),
    Declined(String),
}

/// Returns the number that a script prints, or what it did instead. Leaves no process behind.
async fn run(script: &str, ended_epoch: Option<i64>) -> io::Result<Result<i64, NoRank>> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env_remove(ENDED_EPOCH).envs(ended_epoch.map(|epoch| (ENDED_EPOCH, epoch.to_string())));
    let mut child = command.process_group(0).spawn()?;
    let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).map(ProcessGroupGuard);

    let stdout = read_start(child.stdout.take());
    let stderr = read_start(child.stderr.take());
    let status = async {
        // Processes in the background would keep the pipes open.
        let _group = group;
        child.wait().await
    };
    let (stdout, stderr, status) = tokio::try_join!(stdout, stderr, status)?;

    if let Some(reason) = stdout.strip_prefix(DECLINE) {
        return Ok(Err(NoRank::Declined(reason.trim().lines().next().unwrap_or_default().to_owned())));
    }
    let stderr = if stderr.is_empty() { stderr } else { format!(": {}", escape(&stderr)) };
    if !status.success() {
        return Ok(Err(NoRank::Failed(format!("failed ({status}){stderr}"))));
    }
    Ok(stdout
        .parse()
        .map_err(|_| NoRank::Failed(format!("printed {stdout:?} instead of a 64-bit integer{stderr}"))))
}

/// Reads a stream to its end, and returns its start without surrounding whitespace.
async fn read_start(stream: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut start = Vec::new();
    if let Some(mut stream) = stream {
        (&mut stream).take(OUTPUT_MAX).read_to_end(&mut start).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    }
    Ok(String::from_utf8_lossy(&start).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_number_from_a_successful_command_is_a_rank() {
        let rank = async |script: &str| run(script, None).await.unwrap();
        assert_eq!(rank("echo ' -42'; yes | head -c 1000000 >&2").await, Ok(-42));
        assert_eq!(rank("sleep 600 & echo 7").await, Ok(7));

        let failed = |text: &str| Err(NoRank::Failed(text.to_owned()));
        assert_eq!(
            rank("echo decline: no data; echo 7; exit 2").await,
            Err(NoRank::Declined("no data".to_owned()))
        );
        assert_eq!(rank("echo 7; echo down >&2; exit 2").await, failed("failed (exit status: 2): down"));
        assert_eq!(rank("echo 0/3000").await, failed("printed \"0/3000\" instead of a 64-bit integer"));
        assert_eq!(rank("true").await, failed("printed \"\" instead of a 64-bit integer"));
    }
}
