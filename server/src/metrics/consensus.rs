//! Metrics of consensus: leaders, applied entries, and the other members' responses to heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tenure_problems::prefixes::prefix_text;
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;

use super::{Counter, Histogram, Readable, Registry, SlowLog};

pub const BATCH_ENTRIES: &str = "tenure_apply_batch_entries";

/// Leaders as this member sees them, and the failures that make one hand over.
#[derive(Clone)]
pub struct Leaders {
    pub changes_seen: Counter,
    pub failovers: Counter,
    pub handovers: Counter,
    pub unreachable: Readable,
    pub log_wait: Readable,
    pub store_wait: Readable,
}

impl Leaders {
    pub fn new(registry: &Registry) -> Leaders {
        let changes_seen = registry
            .counter(("etcd_server_leader_changes_seen_total", "Leader changes seen by this member."), &[]);
        let failovers = (
            "tenure_leader_failovers_total",
            "Elections that this member has won without a transfer from the previous leader.",
        );
        let handovers = (
            "tenure_leader_handovers_total",
            "Leadership transfers by this member because its disk stalled or a quorum could not connect to it.",
        );
        let unreachable = (
            "tenure_leader_unreachable",
            "Whether this member receives the leader's heartbeats but cannot connect to it.",
        );
        let wait = (
            "tenure_disk_write_wait_seconds",
            "Time that the current write, or read of the store, has been waiting for the disk.",
        );

        Leaders {
            changes_seen,
            failovers: registry.counter(failovers, &[]),
            handovers: registry.counter(handovers, &[]),
            unreachable: registry.gauge(unreachable, &[]).into(),
            log_wait: registry.gauge(wait, &[("disk", "wal")]).into(),
            store_wait: registry.gauge(wait, &[("disk", "store")]).into(),
        }
    }

    /// Returns the longer one of the current waits for the log and the store, in seconds.
    pub fn disk_wait_s(&self) -> f64 {
        self.log_wait.get().max(self.store_wait.get())
    }
}

/// Committed entries being applied.
pub struct Apply {
    duration: Histogram,
    entries: Histogram,
    slow: SlowLog,
    slow_count: Counter,
    /// Total duration of all batches.
    busy_us: AtomicU64,
}

impl Apply {
    pub fn new(registry: &Registry, slow_threshold: Duration) -> Apply {
        Apply {
            duration: registry.histogram(
                (
                    "tenure_apply_duration_seconds",
                    "Time to apply a batch of entries, including notifications and responses.",
                ),
                &[],
            ),
            entries: registry.histogram((BATCH_ENTRIES, "Entries per applied batch."), &[]),
            slow: SlowLog::new(slow_threshold),
            busy_us: AtomicU64::new(0),
            slow_count: registry.counter(
                (
                    "etcd_server_slow_apply_total",
                    "Batches that took longer than --warning-apply-duration to apply.",
                ),
                &[],
            ),
        }
    }

    /// Returns the time that this member has spent on applying entries.
    pub fn busy_time(&self) -> Duration {
        Duration::from_micros(self.busy_us.load(Ordering::Relaxed))
    }

    /// Records an applied batch, and logs a rate-limited warning if it was slow. That names the author and
    /// the keys of its `costliest` command.
    pub fn record_batch(
        &self,
        entries: usize,
        elapsed: Duration,
        costliest: impl FnOnce() -> Option<Command>,
    ) {
        self.busy_us.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
        self.duration.record(elapsed);
        self.entries.record(entries as f64);
        if !self.slow.is_slow(elapsed) {
            return;
        }

        self.slow_count.increment(1);
        if let Some(suppressed) = self.slow.try_log() {
            let Command { author, operation, .. } = costliest().unwrap_or_default();
            let key = match operation {
                Some(Operation::Put(put)) => put.key,
                Some(Operation::DeleteRange(delete)) => delete.key,
                Some(Operation::Txn(txn)) => super::callers::first_key(&txn),
                _ => bytes::Bytes::new(),
            };

            // The message matches etcd's, because operators search their logs for it.
            tracing::warn!(
                took = ?elapsed,
                "expected-duration" = ?self.slow.threshold(),
                entries,
                user = author.unwrap_or_default().user,
                prefix = prefix_text(&key),
                passed_over = suppressed,
                "apply request took too long"
            );
        }
    }
}

/// Metrics per other member. Members become known over time.
pub struct PeerFamily {
    registry: Arc<Registry>,
    total_failures: Counter,
}

/// Metrics of one other member.
#[derive(Clone)]
pub struct Peer {
    round_trip: Histogram,
    failures: Counter,
    total_failures: Counter,
}

impl PeerFamily {
    pub fn new(registry: Arc<Registry>) -> PeerFamily {
        let total_failures = registry.counter(
            (
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats to any peer that received no response.",
            ),
            &[],
        );
        PeerFamily { registry, total_failures }
    }

    pub fn for_member(&self, member: u64) -> Peer {
        let name = format!("{member:x}");
        let labels = [("To", name.as_str())];

        Peer {
            round_trip: self.registry.histogram(
                (
                    "etcd_network_peer_round_trip_time_seconds",
                    "Round-trip time of heartbeats to the peer; measured only on the leader.",
                ),
                &labels,
            ),
            failures: self.registry.counter(
                (
                    "etcd_network_peer_sent_failures_total",
                    "Heartbeats to the peer that received no response.",
                ),
                &labels,
            ),
            total_failures: self.total_failures.clone(),
        }
    }
}

impl Peer {
    pub fn record_response(&self, elapsed: Duration) {
        self.round_trip.record(elapsed);
    }

    pub fn record_failure(&self) {
        self.failures.increment(1);
        self.total_failures.increment(1);
    }
}
