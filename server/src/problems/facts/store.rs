//! Metrics of what this member stores: keys and their history, leases, watches, and their size.

use std::sync::Arc;

use tenure_proto::internal::{MemberFacts, MemoryFacts};
use tenure_state::{Machine, Revision};

use crate::metrics::{Gauge, Registry};
use crate::node::{DatabaseSize, EventClass, Node, View, Watches};

pub struct StoreMetrics {
    view: Arc<View>,
    watches: Watches,
    quota_bytes: u64,
    compacts_when_full: bool,
    own_memory_bytes: u64,
    memory_bytes: Gauge,
    memory_limit_bytes: Gauge,
    keys: Gauge,
    revision: Gauge,
    compacted: Gauge,
    bytes: Gauge,
    in_use_bytes: Gauge,
    live_bytes: Gauge,
    disk_bytes: Gauge,
    pending_bytes: Gauge,
    leases: Gauge,
    streams: Gauge,
    watchers: Gauge,
    slow: Gauge,
    pending: Gauge,
    lag: Gauge,
    /// The number and the size of the entries of each class.
    events: [(EventClass, Gauge, Gauge); EventClass::ALL.len()],
}

impl StoreMetrics {
    pub fn new(node: &Node, registry: &Registry) -> StoreMetrics {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        gauge("etcd_server_quota_backend_bytes", "Data size at which writes are rejected; 0 means no limit.")
            .set(node.quota.bytes_max().unwrap_or(0) as f64);
        gauge("tenure_history_limit_bytes", "Size limit of each class of the event history.")
            .set(node.recorder.class_bytes_max() as f64);
        let events = EventClass::ALL.map(|class| {
            let gauge = |name, help| registry.gauge((name, help), &[("class", class.name())]);
            let entries = gauge("tenure_history_entries", "Number of entries in the event history.");
            (class, entries, gauge("tenure_history_bytes", "Size of the event history."))
        });

        StoreMetrics {
            events,
            view: node.view.clone(),
            watches: node.watches.clone(),
            quota_bytes: node.quota.bytes_max().unwrap_or(0),
            compacts_when_full: node.quota.compacts_when_full(),
            own_memory_bytes: node.quota.own_memory_bytes(),
            memory_bytes: gauge(
                "tenure_data_memory_bytes",
                "Memory that keys, their history and leases count for.",
            ),
            memory_limit_bytes: gauge(
                "tenure_data_memory_limit_bytes",
                "Memory of the data at which writes are rejected; 0 means no limit.",
            ),
            keys: gauge("etcd_debugging_mvcc_keys_total", "Number of keys."),
            revision: gauge("etcd_debugging_mvcc_current_revision", "Current revision of the store."),
            compacted: gauge(
                "etcd_debugging_mvcc_compact_revision",
                "The revision up to which history was compacted.",
            ),
            bytes: gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Size of all records, including history. The quota applies to this size.",
            ),
            in_use_bytes: gauge(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Equals the total size, which has no free space that a defragmentation could remove.",
            ),
            live_bytes: gauge("tenure_store_live_bytes", "Size of the current records, excluding history."),
            disk_bytes: gauge(
                "tenure_store_disk_bytes",
                "Disk space of the store's files, as `du` reports it.",
            ),
            pending_bytes: gauge(
                "tenure_store_pending_bytes",
                "Size of logged changes not yet written to the store.",
            ),
            leases: gauge("tenure_leases", "Number of leases."),
            streams: gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams on this member."),
            watchers: gauge("etcd_debugging_mvcc_watcher_total", "Watchers on this member."),
            slow: gauge(
                "etcd_debugging_mvcc_slow_watcher_total",
                "Watchers catching up from history because they fell behind or started at a past revision.",
            ),
            pending: gauge(
                "etcd_debugging_mvcc_pending_events_total",
                "Revisions waiting to be sent to watchers.",
            ),
            lag: gauge("tenure_watch_lag_revisions", "Lag of the slowest watcher in revisions."),
        }
    }

    fn memory(&self, machine: &Machine) -> MemoryFacts {
        let memory = machine.memory_use();
        self.memory_bytes.set(memory.total() as f64);
        self.memory_limit_bytes.set(machine.members().memory_bytes_max().unwrap_or(0) as f64);
        MemoryFacts {
            key_bytes: memory.keys,
            history_bytes: memory.history,
            lease_bytes: memory.leases,
            own_limit_bytes: self.own_memory_bytes,
            cluster_limit_bytes: machine.members().memory_limit().unwrap_or(0),
        }
    }

    /// Sets the metrics of the store, the state machine and the watchers. Holds the machine's lock
    /// only to read counters.
    pub fn update(&self, facts: &mut MemberFacts) {
        facts.quota_bytes = self.quota_bytes;
        facts.compacts_when_full = self.compacts_when_full;

        let stats = self.view.store().stats();
        facts.store_file_bytes = stats.size_on_disk;
        self.disk_bytes.set(stats.size_on_disk as f64);
        self.pending_bytes.set(stats.pending_bytes as f64);

        {
            let machine = self.view.machine();
            let size = DatabaseSize::of(&machine);
            facts.data_bytes = size.total;
            facts.live_bytes = size.live;
            facts.memory = Some(self.memory(&machine));
            self.bytes.set(size.total as f64);
            self.in_use_bytes.set(size.total as f64);
            self.live_bytes.set(size.live as f64);
            self.keys.set(machine.index().live_keys() as f64);
            self.revision.set(machine.revision().0 as f64);
            self.compacted.set(machine.compacted().0 as f64);
            self.leases.set(machine.leases().len() as f64);
            for (class, entries, bytes) in &self.events {
                let (count, size) = machine.events().size(*class as u32);
                entries.set(count as f64);
                bytes.set(size as f64);
            }
        }

        let watches = self.watches.stats();
        self.streams.set(watches.streams as f64);
        self.watchers.set(watches.watchers as f64);
        self.slow.set(watches.slow as f64);
        self.pending.set(watches.pending as f64);

        // Count changes instead of revisions, so that a raise of the revision does not appear as lag.
        let machine = self.view.machine();
        let delivered = Revision(machine.revision().0 - watches.lag.cast_signed());
        self.lag.set(machine.changes_after(delivered) as f64);
    }
}
