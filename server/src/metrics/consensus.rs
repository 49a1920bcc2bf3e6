//! Metrics of consensus: leaders, applied entries, and the other members' responses to heartbeats.

use std::sync::Arc;
use std::time::Duration;

use super::{Counter, Gauge, Histogram, Registry, Slow};

pub const BATCH_ENTRIES: &str = "tenure_apply_batch_entries";

/// Leaders as this member sees them, and the failures that make one hand over.
#[derive(Clone)]
pub struct Leaders {
    pub changes_seen: Counter,
    pub handovers: Counter,
    pub unreachable: Gauge,
    pub log_wait: Gauge,
    pub store_wait: Gauge,
}

impl Leaders {
    pub fn new(registry: &Registry) -> Leaders {
        let changes_seen = registry
            .counter(("etcd_server_leader_changes_seen_total", "Leader changes seen by this member."), &[]);
        let handovers = (
            "tenure_leader_handovers_total",
            "Leadership transfers by this member because its disk stalled or a quorum could not connect to it.",
        );
        let unreachable = (
            "tenure_leader_unreachable",
            "Whether this member receives the leader's heartbeats but cannot connect to it.",
        );
        let wait =
            ("tenure_disk_write_wait_seconds", "Time that the current write has been waiting for the disk.");

        Leaders {
            changes_seen,
            handovers: registry.counter(handovers, &[]),
            unreachable: registry.gauge(unreachable, &[]),
            log_wait: registry.gauge(wait, &[("disk", "wal")]),
            store_wait: registry.gauge(wait, &[("disk", "store")]),
        }
    }
}

/// Committed entries being applied.
pub struct Apply {
    took: Histogram,
    entries: Histogram,
    slow: Slow,
    slow_count: Counter,
}

impl Apply {
    pub fn new(registry: &Registry, slow_threshold: Duration) -> Apply {
        Apply {
            took: registry.histogram(
                (
                    "tenure_apply_duration_seconds",
                    "Time to apply a batch of entries, including effects and responses.",
                ),
                &[],
            ),
            entries: registry.histogram((BATCH_ENTRIES, "Entries per applied batch."), &[]),
            slow: Slow::new(slow_threshold),
            slow_count: registry.counter(
                (
                    "etcd_server_slow_apply_total",
                    "Batches that took longer than --warning-apply-duration to apply.",
                ),
                &[],
            ),
        }
    }

    pub fn applied(&self, entries: usize, elapsed: Duration) {
        self.took.record(elapsed);
        self.entries.record(entries as f64);
        if !self.slow.is_slow(elapsed) {
            return;
        }

        self.slow_count.increment(1);
        if let Some(suppressed) = self.slow.turn() {
            // Uses etcd's text, which people search for.
            tracing::warn!(
                took = ?elapsed,
                "expected-duration" = ?self.slow.bound(),
                entries,
                passed_over = suppressed,
                "apply request took too long"
            );
        }
    }
}

/// Metrics per other member. Members become known over time.
pub struct PeerFamily {
    registry: Arc<Registry>,
    unsent_heartbeats: Counter,
}

/// Metrics of one other member.
#[derive(Clone)]
pub struct Peer {
    round_trip: Histogram,
    unanswered: Counter,
    unsent_heartbeats: Counter,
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
        PeerFamily { registry, unsent_heartbeats: total_failures }
    }

    pub fn of(&self, member: u64) -> Peer {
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
            unanswered: self.registry.counter(
                (
                    "etcd_network_peer_sent_failures_total",
                    "Heartbeats to the peer that received no response.",
                ),
                &labels,
            ),
            unsent_heartbeats: self.unsent_heartbeats.clone(),
        }
    }
}

impl Peer {
    pub fn answered(&self, elapsed: Duration) {
        self.round_trip.record(elapsed);
    }

    pub fn silent(&self) {
        self.unanswered.increment(1);
        self.unsent_heartbeats.increment(1);
    }
}
