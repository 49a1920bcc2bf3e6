//! The space and the speed of the file systems that hold this member's data.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tenure_data::data_dir::LOG_DIR;
use tenure_disk::usage;
use tenure_proto::internal::{DiskSpace, MemberFacts};

use crate::config::Config;
use crate::metrics::{Meters, Registry};

pub struct DiskMetrics {
    registry: Arc<Registry>,
    meters: Arc<Meters>,
    /// One directory on each file system, with the value of its `disk` label.
    directories: Vec<(&'static str, PathBuf)>,
    log_dir: PathBuf,
}

/// Selects the data directory, and the log directory if it is on another file system. Both must exist.
fn directories(config: &Config) -> Vec<(&'static str, PathBuf)> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let separate_log = config.wal_dir.clone().filter(|path| device(path) != device(&config.data_dir));

    let mut directories = vec![("store", config.data_dir.clone())];
    directories.extend(separate_log.map(|path| ("wal", path)));
    directories
}

/// Returns the available and the total bytes of a directory's file system.
fn space(directory: &Path) -> Option<(u64, u64)> {
    let stats = rustix::fs::statvfs(directory).ok()?;
    Some((stats.f_bavail.saturating_mul(stats.f_frsize), stats.f_blocks.saturating_mul(stats.f_frsize)))
}

impl DiskMetrics {
    pub fn new(config: &Config, registry: Arc<Registry>, meters: Arc<Meters>) -> DiskMetrics {
        let log_dir = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join(LOG_DIR));
        DiskMetrics { registry, meters, directories: directories(config), log_dir }
    }

    /// Sets the size and speed of the log, and the series of each file system that reports its size.
    pub fn update(&self, facts: &mut MemberFacts) {
        let Meters { disk, leaders, .. } = &*self.meters;
        facts.log_file_bytes = usage::used_bytes(&self.log_dir);
        facts.fsync_s = disk.recent_sync().as_secs_f64();
        facts.disk_wait_s = leaders.disk_wait_s();
        facts.is_reclaim_failing = disk.reclaim_failing.get() > 0.0;

        let log = ("tenure_log_disk_bytes", "Disk space of the Raft log's files, as `du` reports it.");
        self.registry.gauge(log, &[]).set(facts.log_file_bytes as f64);

        let recent = (
            "tenure_disk_recent_fsync_seconds",
            "Average duration of the log's fsyncs in the last 20 s, in which each second counts once; 0 if \
             there were too few.",
        );
        self.registry.gauge(recent, &[]).set(facts.fsync_s);

        let available = (
            "tenure_disk_available_bytes",
            "Space available to unprivileged users on the file system of the data directory (`store`), and \
             on that of --wal-dir (`wal`) if it is another one.",
        );
        let capacity = ("tenure_disk_capacity_bytes", "Total size of the same file systems.");

        for (disk, directory) in &self.directories {
            let Some((free, total)) = space(directory) else { continue };
            for (descriptor, bytes) in [(available, free), (capacity, total)] {
                self.registry.gauge(descriptor, &[("disk", disk)]).set(bytes as f64);
            }
            let directory = if *disk == "wal" { "log" } else { "data" }.to_owned();
            facts.disks.push(DiskSpace { directory, free_bytes: free, capacity_bytes: total });
        }
        facts.lacks_a_disk = facts.disks.len() < self.directories.len();
    }
}
