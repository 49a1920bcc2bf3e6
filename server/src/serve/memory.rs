//! Divides a member's memory among the caches, the budgets for requests and responses, the watchers
//! and the data. Each takes memory only as it is used.

use std::path::Path;

use crate::budget::{Budget, RequestBudget};
use crate::config::{Config, Limits};
use crate::metrics::{Requests, Responses};

const BUDGET_BYTES_MAX: u64 = 256 << 20;
const VALUE_CACHE_BYTES: u64 = 128 << 20;
/// Memory of an idle member, and of the writes that wait for its store.
const BASE_BYTES: u64 = 64 << 20;
/// The memory of each class of watchers is the member's divided by this, up to a maximum.
const WATCH_DIVISOR: u64 = 16;
const WATCH_BYTES_MAX: u64 = 2 << 30;

/// The upper limits of a member's memory, in bytes.
pub struct MemoryPlan {
    pub caches: CacheSizes,
    requests: u64,
    responses: u64,
    single_response: u64,
    /// Keys, their history and leases.
    pub data: u64,
    /// Each class of watchers.
    pub watches: usize,
}

impl MemoryPlan {
    pub fn of(config: &Config) -> MemoryPlan {
        let read = |path: &Path| std::fs::read_to_string(path).ok();
        let memory = config.memory_bytes.or_else(|| available_memory(read)).unwrap_or(u64::MAX);
        let limits = &config.limits;

        let values = config.value_cache_bytes.unwrap_or((memory / 16).min(VALUE_CACHE_BYTES));
        let caches = CacheSizes::with_values(values);
        let budget = (memory / 8).min(BUDGET_BYTES_MAX);
        let requests_min = Limits::request_budget_min(limits.request_bytes_max as u64);
        let requests = limits.request_budget_bytes.unwrap_or(budget.max(requests_min));
        let responses = limits.response_budget_bytes.unwrap_or(budget);

        // A quarter of the rest is left to watchers, connections and the history of the server's own keys.
        let others = [BASE_BYTES, values, caches.changes as u64, caches.blocks, requests, responses];
        let rest = others.into_iter().fold(memory, u64::saturating_sub);
        MemoryPlan {
            caches,
            requests,
            responses,
            single_response: limits
                .response_bytes_max
                .unwrap_or((memory / 4).min(Limits::RESPONSE_BYTES_LIMIT)),
            data: if memory == u64::MAX { memory } else { (rest / 4 * 3).max(memory / 8) },
            watches: size((memory / WATCH_DIVISOR).min(WATCH_BYTES_MAX)),
        }
    }

    pub fn request_budget(&self, meters: Requests) -> RequestBudget {
        RequestBudget::new(size(self.requests), meters)
    }

    pub fn response_budget(&self, meters: Responses) -> Budget {
        Budget::new(size(self.responses), size(self.single_response), meters)
    }
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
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
        /// Below this, watchers that are slightly behind would wait for the disk.
        const BYTES_MIN: u64 = 4 << 20;

        let share = |divisor: u64| (bytes.min(VALUE_CACHE_BYTES) / divisor).max(BYTES_MIN);
        CacheSizes { values: size(bytes), changes: size(share(8)), log_entries: 1 << 20, blocks: share(4) }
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
