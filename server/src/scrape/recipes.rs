//! Counts sessions, locks, elections and instances by reading their keys. The lock on the state is
//! released every few hundred keys. A new count starts only after a multiple of the time that the
//! last one took, so counting uses a small share of one core whatever the number of keys.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::Root;
use tenure_recipes::census::{Census, CensusBuilder, State};
use tenure_state::{Interval, Key, RecordId, Records};

use crate::metrics::{Gauge, Registry, Stopwatch};
use crate::node::{Node, View};

/// Number of keys to read while holding the lock.
const KEYS_PER_STEP: usize = 512;
/// A count stays valid for this multiple of the time it took.
const CACHE_FACTOR: u32 = 30;

pub struct RecipeMetrics {
    view: Arc<View>,
    last: Option<LastCount>,
    gauges: Gauges,
}

#[derive(Clone, Copy)]
struct LastCount {
    age: Stopwatch,
    duration: std::time::Duration,
}

struct Gauges {
    sessions: Gauge,
    locks: Gauge,
    lock_holders: Gauge,
    lock_waiters: Gauge,
    contended_locks: Gauge,
    longest_lock_queue: Gauge,
    elections: Gauge,
    led_elections: Gauge,
    candidates: Gauge,
    services: Gauge,
    protected_services: Gauge,
    /// Indexed like [`State::ALL`].
    instances: [Gauge; State::ALL.len()],
}

impl RecipeMetrics {
    pub fn new(node: &Node, registry: &Registry) -> RecipeMetrics {
        RecipeMetrics { view: node.view.clone(), last: None, gauges: Gauges::new(registry) }
    }

    /// Counts the keys again, unless the last count is still valid (see [`CACHE_FACTOR`]).
    pub fn update(&mut self) {
        if self.last.is_some_and(|last| last.age.elapsed() < last.duration * CACHE_FACTOR) {
            return;
        }

        let stopwatch = Stopwatch::start();
        self.gauges.set(&count_keys(&self.view));
        self.last = Some(LastCount { age: stopwatch, duration: stopwatch.elapsed() });
    }
}

/// A key, the id of its record, and the record itself if it is cached.
type KeyRecord = (Key, RecordId, Option<Bytes>);

/// Counts sessions, locks, elections and service instances by scanning their keys in batches.
fn count_keys(view: &View) -> Census {
    let root = Root::server();
    let (start, end) = root.below(&[]);
    let interval = Interval::new(&start, &end);

    let mut builder = CensusBuilder::new(root);
    let mut after: Option<Key> = None;
    loop {
        let (records, last) = read_batch(view, &interval, after.as_ref());
        for (key, record_id, record) in records {
            builder.add_key(&key, || {
                // The record may have been compacted since the batch was read.
                let record = record.or_else(|| view.store().record(record_id).ok().flatten())?;
                Some(KeyValue::decode(record).ok()?.value)
            });
        }

        match last {
            Some(last) => after = Some(last),
            None => return builder.finish(),
        }
    }
}

/// Scans up to [`KEYS_PER_STEP`] keys after `after`. Returns the live keys, and the key to resume
/// after if the scan may be incomplete.
fn read_batch(view: &View, interval: &Interval, after: Option<&Key>) -> (Vec<KeyRecord>, Option<Key>) {
    let machine = view.machine();
    let mut records = Vec::new();
    let mut last = None;
    let mut scanned = 0;

    for (key, history) in machine.index().range_after(interval, after).take(KEYS_PER_STEP) {
        scanned += 1;
        last = Some(key);
        let Some(record_id) = history.at(machine.revision()) else { continue };
        // Only the newest record is cached, and it may belong to a partly applied entry.
        let newest = Some(history.newest()).filter(|newest| newest.record_id() == record_id);
        records.push((key.clone(), record_id, newest.and_then(|newest| newest.record.get().cloned())));
    }

    let may_have_more = scanned == KEYS_PER_STEP;
    let resume_after = if may_have_more { last.cloned() } else { None };
    (records, resume_after)
}

impl Gauges {
    fn new(registry: &Registry) -> Gauges {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        let state = |state: State| {
            let help = "Registered instances by state: lost, stale, maintenance or draining (in that order \
             of precedence), otherwise the reported health.";
            registry.gauge(("tenure_registry_instances", help), &[("state", state.as_str())])
        };

        Gauges {
            sessions: gauge("tenure_sessions", "Open sessions."),
            locks: gauge("tenure_locks", "Locks that have holders or waiters, or are in their lock delay."),
            lock_holders: gauge(
                "tenure_lock_holders",
                "Current lock holders; each shared holder counts once.",
            ),
            lock_waiters: gauge("tenure_lock_waiters", "Waiters in all lock queues."),
            contended_locks: gauge("tenure_locks_contended", "Locks with at least one waiter."),
            longest_lock_queue: gauge("tenure_lock_queue_length_max", "Length of the longest lock queue."),
            elections: gauge("tenure_elections", "Elections that have had at least one leader."),
            led_elections: gauge("tenure_elections_led", "Elections that currently have a leader."),
            candidates: gauge("tenure_election_candidates", "Candidates in all elections."),
            services: gauge("tenure_registry_services", "Services that have instances or a policy."),
            protected_services: gauge(
                "tenure_registry_protected_services",
                "Services in protection mode, which keeps instances from being marked as lost after a mass failure.",
            ),
            instances: State::ALL.map(state),
        }
    }

    fn set(&self, census: &Census) {
        let Census { sessions, locks, elections, registry } = census;
        self.sessions.set(*sessions as f64);

        self.locks.set(locks.known as f64);
        self.lock_holders.set(locks.holders as f64);
        self.lock_waiters.set(locks.waiters as f64);
        self.contended_locks.set(locks.contended as f64);
        self.longest_lock_queue.set(locks.longest_queue as f64);

        self.elections.set(elections.known as f64);
        self.led_elections.set(elections.led as f64);
        self.candidates.set(elections.candidates as f64);

        self.services.set(registry.services as f64);
        self.protected_services.set(registry.protected as f64);
        for (gauge, count) in self.instances.iter().zip(registry.instances) {
            gauge.set(count as f64);
        }
    }
}
