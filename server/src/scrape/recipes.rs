//! Counts sessions, locks, elections and instances by reading their keys. The lock on the state is
//! released every few hundred keys. A new count starts only after a multiple of the time that the
//! last one took, so counting uses a small share of one core whatever the number of keys.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::Root;
use tenure_recipes::census::{Census, CensusBuilder, State};
use tenure_state::{Interval, Key, Place, Records};

use crate::metrics::{Gauge, Registry, Stopwatch};
use crate::node::{Node, View};

/// Number of keys to read while holding the lock.
const KEYS_AT_ONCE: usize = 512;
/// A count stays valid for this multiple of the time it took.
const REST: u32 = 30;

pub struct Recipes {
    view: Arc<View>,
    last: Option<Last>,
    gauges: Gauges,
}

#[derive(Clone, Copy)]
struct Last {
    since: Stopwatch,
    took: std::time::Duration,
}

struct Gauges {
    sessions: Gauge,
    locks: [Gauge; 5],
    elections: [Gauge; 3],
    services: [Gauge; 2],
    /// Indexed like [`State::ALL`].
    instances: [Gauge; State::ALL.len()],
}

impl Recipes {
    pub fn new(node: &Node, registry: &Registry) -> Recipes {
        Recipes { view: node.view.clone(), last: None, gauges: Gauges::new(registry) }
    }

    pub fn read(&mut self) {
        if self.last.is_some_and(|last| last.since.read() < last.took * REST) {
            return;
        }

        let stopwatch = Stopwatch::start();
        self.gauges.show(&census(&self.view));
        self.last = Some(Last { since: stopwatch, took: stopwatch.read() });
    }
}

/// A key and the position of its record.
type Found = (Key, Place, Option<Bytes>);

fn census(view: &View) -> Census {
    let root = Root::server();
    let (start, end) = root.below(&[]);
    let interval = Interval::new(&start, &end);

    let mut builder = CensusBuilder::new(root);
    let mut after: Option<Key> = None;
    loop {
        let (records, last) = step(view, &interval, after.as_ref());
        for (key, record_id, record) in records {
            builder.take(&key, || {
                // A record that has been removed meanwhile counts as empty.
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

/// Returns some existing keys, and the key to continue after if there may be more.
fn step(view: &View, interval: &Interval, after: Option<&Key>) -> (Vec<Found>, Option<Key>) {
    let machine = view.machine();
    let mut records = Vec::new();
    let mut last = None;
    let mut scanned = 0;

    for (key, history) in machine.index().range_after(interval, after).take(KEYS_AT_ONCE) {
        scanned += 1;
        last = Some(key);
        let Some(record_id) = history.at(machine.revision()) else { continue };
        let newest = Some(history.newest()).filter(|newest| newest.place() == record_id);
        records.push((key.clone(), record_id, newest.and_then(|newest| newest.record.get().cloned())));
    }

    (records, last.filter(|_| scanned == KEYS_AT_ONCE).cloned())
}

impl Gauges {
    fn new(registry: &Registry) -> Gauges {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        let state = |state: State| {
            let help = "Registered instances by state: the first that applies of lost, stale, maintenance \
                        and draining, or else the reported health.";
            registry.gauge(("tenure_registry_instances", help), &[("state", state.word())])
        };

        Gauges {
            sessions: gauge("tenure_sessions", "Open sessions."),
            locks: [
                gauge("tenure_locks", "Locks that have holders or waiters, or are in their lock delay."),
                gauge("tenure_lock_holders", "Current lock holders; each shared holder counts once."),
                gauge("tenure_lock_waiters", "Waiters in all lock queues."),
                gauge("tenure_locks_contended", "Locks with at least one waiter."),
                gauge("tenure_lock_queue_length_max", "Length of the longest lock queue."),
            ],
            elections: [
                gauge("tenure_elections", "Elections that have or once had a leader."),
                gauge("tenure_elections_led", "Elections that currently have a leader."),
                gauge("tenure_election_candidates", "Candidates in all elections."),
            ],
            services: [
                gauge("tenure_registry_services", "Services that have instances or a policy."),
                gauge(
                    "tenure_registry_protected_services",
                    "Services in protection mode, which keeps instances from being marked as lost after a mass failure.",
                ),
            ],
            instances: State::ALL.map(state),
        }
    }

    fn show(&self, census: &Census) {
        let Census { sessions, locks, elections, registry } = census;
        let locks = [locks.known, locks.holders, locks.waiters, locks.contended, locks.longest_queue];
        let elections = [elections.known, elections.led, elections.candidates];
        let services = [registry.services, registry.protected];

        self.sessions.set(*sessions as f64);
        let rows: [(&[Gauge], &[u64]); 4] = [
            (&self.locks, &locks),
            (&self.elections, &elections),
            (&self.services, &services),
            (&self.instances, &registry.instances),
        ];
        for (gauges, values) in rows {
            for (gauge, value) in gauges.iter().zip(values) {
                gauge.set(*value as f64);
            }
        }
    }
}
