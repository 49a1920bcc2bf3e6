//! Metrics of the log's writes, which every write request waits for, and of the store's, which none
//! waits for.

use std::time::Duration;

use parking_lot::Mutex;

use super::recent_syncs::RecentSyncs;
use super::{Counter, Histogram, Readable, Registry, Stopwatch};

pub const LOG_BATCH_ENTRIES: &str = "tenure_log_batch_entries";

pub struct Disk {
    started: Stopwatch,
    recent_syncs: Mutex<RecentSyncs>,
    log_sync: Histogram,
    log_write: Histogram,
    log_bytes: Counter,
    log_batch: Histogram,
    commit: Histogram,
    store_sync: Histogram,
    stalled: Counter,
    reclaim: Histogram,
    pub reclaim_failing: Readable,
}

impl Disk {
    pub fn new(registry: &Registry) -> Disk {
        Disk {
            started: Stopwatch::start(),
            recent_syncs: Mutex::default(),
            log_sync: registry
                .histogram(("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsync calls."), &[]),
            log_write: registry.histogram(
                ("etcd_disk_wal_write_duration_seconds", "Latency of WAL writes, excluding fsync."),
                &[],
            ),
            log_bytes: registry
                .counter(("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL."), &[]),
            log_batch: registry.histogram((LOG_BATCH_ENTRIES, "Entries per WAL fsync."), &[]),
            commit: registry.histogram(
                (
                    "etcd_disk_backend_commit_duration_seconds",
                    "Latency of store commits. Requests do not wait for them.",
                ),
                &[],
            ),
            store_sync: registry.histogram(
                ("tenure_store_sync_duration_seconds", "Latency of the store's fsync before a snapshot."),
                &[],
            ),
            stalled: registry.counter(
                (
                    "tenure_store_stalls_total",
                    "Store commits that stalled because the disk could not keep up.",
                ),
                &[],
            ),
            reclaim_failing: registry.gauge(("tenure_store_reclaim_failing", "1 while the disk space of compacted records cannot be reclaimed, usually for lack of space."), &[]).into(),
            reclaim: registry.histogram(
                (
                    "etcd_disk_backend_defrag_duration_seconds",
                    "Time to reclaim the disk space of deleted records.",
                ),
                &[],
            ),
        }
    }

    /// Counts a batch that the log made durable.
    pub fn log_synced(&self, entries: u64, bytes: u64, write: Duration, sync: Duration) {
        self.log_sync.record(sync);
        self.log_write.record(write);
        self.log_bytes.increment(bytes);
        self.log_batch.record(entries as f64);
        self.recent_syncs.lock().record(self.started.elapsed().as_secs(), write + sync);
    }

    /// Returns the average duration of the log's recent syncs, or zero if there were too few.
    pub fn recent_sync(&self) -> Duration {
        self.recent_syncs.lock().average(self.started.elapsed().as_secs())
    }

    pub fn store_committed(&self, elapsed: Duration) {
        self.commit.record(elapsed);
    }

    pub fn store_synced(&self, elapsed: Duration) {
        self.store_sync.record(elapsed);
    }

    pub fn store_stalled(&self) {
        self.stalled.increment(1);
    }

    pub fn set_reclaim_failing(&self, is_failing: bool) {
        self.reclaim_failing.set(f64::from(is_failing));
    }

    pub fn space_reclaimed(&self, elapsed: Duration) {
        self.reclaim.record(elapsed);
    }
}
