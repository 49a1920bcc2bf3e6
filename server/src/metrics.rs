//! Metrics that are counted as things happen, and their names. Names are etcd's where it has them,
//! so that existing dashboards and alerts work, and start with `tenure_` otherwise. All metrics
//! exist from the start with the value 0, so that rates are always defined.
//!
//! Each module above receives its own family of metrics. Counting is an addition, without a lookup
//! by name. Values that can be computed on request are not kept here; see `scrape`. No label has a
//! value that a client chooses.
//!
//! | file        | content                                                       |
//! |-------------|---------------------------------------------------------------|
//! | `registry`  | all metrics by name, and the page for Prometheus              |
//! | `grpc`      | RPCs: started, finished by code, messages, duration           |
//! | `callers`   | the clients that cause load, for logs and for `root`          |
//! | `disk`      | writes of the log and the store                               |
//! | `consensus` | leaders, applied entries, responses of other members          |
//! | `changes`   | changes of keys, and the events that they stand for           |
//! | `leases`    | grants, renewals, ends, delays                                |
//! | `requests`  | the memory budget for requests                                |
//! | `responses` | the memory budget for responses                               |
//! | `backups`   | the time of the last backup                                   |
//! | `quota`     | compactions that keep the data within the quota               |
//! | `duties`    | background tasks that keep failing                            |
//! | `process`   | figures of the operating system about this process            |
//! | `slow`      | limits the log lines about slow operations                    |

mod backups;
mod callers;
mod changes;
mod consensus;
mod disk;
mod duties;
mod grpc;
mod leases;
mod process;
mod quota;
mod readable;
mod recent_calls;
mod recent_syncs;
mod registry;
mod requests;
mod responses;
mod slow;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use ::metrics::{Counter, Gauge, Histogram};

pub use backups::Backups;
pub use callers::{Callers, Origin};
pub use changes::Changes;
pub use consensus::{Apply, Leaders, Peer, PeerFamily};
pub use disk::Disk;
pub use duties::Duties;
pub use grpc::{Grpc, Measurement};
pub use leases::Leases;
pub use process::Process;
pub use quota::Quota;
pub use readable::Readable;
pub use recent_calls::{Calls, RecentCalls};
pub use registry::{CONTENT_TYPE, Descriptor, Labels, Registry};
pub use requests::Requests;
pub use responses::Responses;
use slow::SlowLog;

/// The metrics that the node counts.
pub struct Meters {
    pub disk: Disk,
    pub leaders: Leaders,
    pub apply: Apply,
    pub peers: PeerFamily,
    pub changes: Changes,
    pub leases: Leases,
    pub responses: Responses,
    pub backups: Backups,
    pub quota: Quota,
    pub duties: Duties,
}

impl Meters {
    /// Creates the metrics. Entries that take longer than `slow_apply` to apply cause a warning.
    pub fn new(registry: &Arc<Registry>, slow_apply: Duration) -> Meters {
        Meters {
            disk: Disk::new(registry),
            leaders: Leaders::new(registry),
            apply: Apply::new(registry, slow_apply),
            peers: PeerFamily::new(registry.clone()),
            changes: Changes::new(registry),
            leases: Leases::new(registry),
            responses: Responses::new(registry),
            backups: Backups::new(registry),
            quota: Quota::new(registry),
            duties: Duties::default(),
        }
    }

    /// Creates metrics that are not exported, for tests and simulations.
    pub fn unregistered() -> Arc<Meters> {
        Arc::new(Meters::new(&Arc::default(), Duration::MAX))
    }
}

/// Measures a duration by the machine's clock, also in simulations. For metrics only.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_start_at_zero() {
        let registry = Arc::new(Registry::default());
        let _meters = Meters::new(&registry, Duration::MAX);
        let page = registry.render();

        for line in [
            "# TYPE etcd_server_leader_changes_seen_total counter",
            "etcd_server_leader_changes_seen_total 0",
            "# TYPE etcd_disk_wal_fsync_duration_seconds histogram",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.5\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_count 0",
        ] {
            assert!(page.lines().any(|other| other == line), "{line} is missing in\n{page}");
        }
    }
}
