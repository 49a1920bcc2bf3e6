//! Sizes of the caches and of the budgets for requests and responses. The other caches shrink with
//! the one for values, so that one flag fits a member to a small machine. Each takes memory only as it
//! is used.

use std::path::Path;

use crate::budget::{Budget, RequestBudget};
use crate::config::Limits;
use crate::metrics::{Requests, Responses};

const BUDGET_BYTES_MAX: u64 = 256 << 20;

/// Creates the request budget. By default, it is an eighth of the available memory.
pub fn request_budget(limits: &Limits, meters: Requests) -> RequestBudget {
    let memory = available_memory(|path| std::fs::read_to_string(path).ok()).unwrap_or(u64::MAX);
    let default =
        (memory / 8).min(BUDGET_BYTES_MAX).max(Limits::request_budget_min(limits.request_bytes_max as u64));

    let bytes = limits.request_budget_bytes.unwrap_or(default);
    RequestBudget::new(usize::try_from(bytes).unwrap_or(usize::MAX), meters)
}

/// Creates the response budget. Limits that are not configured are derived from available memory.
pub fn response_budget(limits: &Limits, meters: Responses) -> Budget {
    // By default, all responses share an eighth of the memory, and a single one may use a quarter.
    let memory = available_memory(|path| std::fs::read_to_string(path).ok()).unwrap_or(u64::MAX);
    let shared = limits.response_budget_bytes.unwrap_or((memory / 8).min(BUDGET_BYTES_MAX));
    let single = limits.response_bytes_max.unwrap_or((memory / 4).min(Limits::RESPONSE_BYTES_LIMIT));

    let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    Budget::new(size(shared), size(single), meters)
}

/// Returns the smallest of the machine's memory and the limits of all enclosing cgroups, in bytes.
/// Returns `None` on systems other than Linux.
fn available_memory(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let (_, rest) = text.split_once("MemTotal:")?;
        let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
        kib.checked_mul(1024)
    });

    let mut limits = Vec::from_iter(machine);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        // Each line is `id:controllers:path`. With cgroup v2, the list of controllers is empty.
        let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(&Path::new(root).join(group).join(file));
            // An unlimited cgroup contains `max`, which is not a number and is skipped.
            limits.extend(limit.and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }

    limits.into_iter().min()
}

/// Upper limits in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheSizes {
    /// The newest values of keys.
    pub values: usize,
    /// The latest changes, from which watchers are served.
    pub changes: usize,
    /// The newest log entries. They are about to be applied, or needed by a follower that is
    /// slightly behind. Others are read from the log's files.
    pub log_entries: u64,
    /// Blocks of the database's files.
    pub blocks: u64,
}

impl CacheSizes {
    /// Derives all cache sizes from the size of the value cache. The other caches shrink with the
    /// value cache, but never exceed their defaults, because larger sizes gain little.
    pub fn with_values(bytes: u64) -> CacheSizes {
        const DEFAULT_BYTES: u64 = 128 << 20;
        /// Below this, watchers that are slightly behind would wait for the disk.
        const BYTES_MIN: u64 = 4 << 20;

        let share = |divisor: u64| (bytes.min(DEFAULT_BYTES) / divisor).max(BYTES_MIN);
        CacheSizes {
            values: usize::try_from(bytes).unwrap_or(usize::MAX),
            changes: usize::try_from(share(8)).unwrap_or(usize::MAX),
            log_entries: 1 << 20,
            blocks: share(4),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_the_lowest_limit() {
        let in_group = |group: &str| {
            available_memory(|path| {
                Some(String::from(match path.to_str()? {
                    "/proc/meminfo" => "MemTotal:   8 kB\nMemFree:   1 kB\n",
                    "/proc/self/cgroup" => group,
                    "/sys/fs/cgroup/pod/member/memory.max" => "max\n",
                    "/sys/fs/cgroup/pod/memory.max" => "5000\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "3000\n",
                    _ => return None,
                }))
            })
        };

        assert_eq!(in_group("0::/\n"), Some(8192));
        assert_eq!(in_group("0::/pod/member\n"), Some(5000));
        assert_eq!(in_group("5:cpu:/docker/a\n4:memory:/docker/a\n"), Some(3000));
        assert_eq!(available_memory(|_| None), None);
    }

    #[test]
    fn other_caches_shrink_with_the_value_cache_but_never_grow() {
        let sizes = |values: u64| {
            let sizes = CacheSizes::with_values(values << 20);
            assert_eq!(sizes.values as u64, values << 20);
            [sizes.changes as u64, sizes.log_entries, sizes.blocks].map(|bytes| bytes >> 20)
        };

        assert_eq!(sizes(128), [16, 1, 32]);
        assert_eq!(sizes(8_192), [16, 1, 32]);
        assert_eq!(sizes(64), [8, 1, 16]);
        assert_eq!(sizes(0), [4, 1, 4]);
    }
}
