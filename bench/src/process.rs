//! CPU time and memory of processes, read from `/proc`. Linux only. Resident memory includes mapped
//! files, such as etcd's database.

use std::fs;
use std::time::Duration;

use crate::failure::Failure;

/// The CPU time and memory of one or more processes, summed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sample {
    /// User and system time of all threads, including ended ones. The resolution is 10 ms.
    pub(crate) cpu: Duration,
    pub(crate) rss_bytes: u64,
    /// Highest resident memory since the processes started.
    pub(crate) peak_rss_bytes: u64,
}

impl Sample {
    /// Returns the sum over the processes `pids`.
    pub(crate) fn of(pids: &[u32]) -> Result<Self, Failure> {
        pids.iter().try_fold(Self::default(), |sum, pid| {
            let sample = Self::of_process(&pid.to_string())?;
            Ok(Self {
                cpu: sum.cpu + sample.cpu,
                rss_bytes: sum.rss_bytes + sample.rss_bytes,
                peak_rss_bytes: sum.peak_rss_bytes + sample.peak_rss_bytes,
            })
        })
    }

    /// Returns the sample of the load generator itself.
    pub(crate) fn of_self() -> Result<Self, Failure> {
        Self::of_process("self")
    }

    fn of_process(pid: &str) -> Result<Self, Failure> {
        let read = |name: &str| {
            let path = format!("/proc/{pid}/{name}");
            fs::read_to_string(&path).map_err(|error| {
                Failure::setup(format!("cannot read {path}: {error}; is the process alive?"))
            })
        };
        let stat = read("stat")?;
        let status = read("status")?;

        let parse_error = |file: &str| Failure::setup(format!("cannot parse /proc/{pid}/{file}"));
        let ticks = parse_cpu_ticks(&stat).ok_or_else(|| parse_error("stat"))?;
        Ok(Self {
            cpu: ticks_to_duration(ticks),
            rss_bytes: parse_status_bytes(&status, "VmRSS:").ok_or_else(|| parse_error("status"))?,
            peak_rss_bytes: parse_status_bytes(&status, "VmHWM:").ok_or_else(|| parse_error("status"))?,
        })
    }
}

/// Returns the anonymous RSS of a process. Mapped files are excluded because they are reclaimable.
pub(crate) fn anonymous_bytes(pid: u32) -> Result<u64, Failure> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    parse_status_bytes(&status, "RssAnon:")
        .ok_or_else(|| Failure::setup(format!("server process {pid} has exited")))
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_micros(ticks * (1_000_000 / rustix::param::clock_ticks_per_second()))
}

/// Parses `/proc/PID/stat` and returns `utime + stime` (fields 14 and 15) in clock ticks.
fn parse_cpu_ticks(stat: &str) -> Option<u64> {
    // The process name (field 2) may contain spaces and parentheses, so count from the last `)`.
    let (_, after_name) = stat.rsplit_once(')')?;
    // `after_name` starts with field 3.
    let mut fields = after_name.split_ascii_whitespace().skip(11);

    let user_ticks: u64 = fields.next()?.parse().ok()?;
    let system_ticks: u64 = fields.next()?.parse().ok()?;
    Some(user_ticks + system_ticks)
}

/// Returns a field of `/proc/PID/status` in bytes. `name` includes the colon.
fn parse_status_bytes(status: &str, name: &str) -> Option<u64> {
    let kilobytes = status.lines().find_map(|line| line.strip_prefix(name))?.trim().strip_suffix(" kB")?;
    kilobytes.parse::<u64>().ok().map(|kb| kb * 1024)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpu_ticks_handles_parentheses_in_the_process_name() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194560 123 0 5 0 250 31 0 0 20 0 9 0 77 1000 200";
        assert_eq!(parse_cpu_ticks(stat), Some(281));
        assert_eq!(parse_cpu_ticks("7 (x) S 1"), None);
    }

    #[test]
    fn status_bytes_converts_kilobytes() {
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 1024 kB\n";
        assert_eq!(parse_status_bytes(status, "VmHWM:"), Some(2048 * 1024));
        assert_eq!(parse_status_bytes(status, "VmRSS:"), Some(1024 * 1024));
        assert_eq!(parse_status_bytes(status, "VmSwap:"), None);
    }

    #[test]
    fn sample_reads_live_processes_and_rejects_missing_ones() {
        let sample = Sample::of_self().unwrap();
        assert!(sample.rss_bytes > 0 && sample.peak_rss_bytes >= sample.rss_bytes / 2);
        let twice = Sample::of(&[std::process::id(), std::process::id()]).unwrap();
        assert!(twice.rss_bytes > sample.rss_bytes);
        assert!(Sample::of(&[u32::MAX]).is_err());
    }
}
