//! Reports the numbers of sessions, locks, elections and instances.

use tenure_problems::census::{Census, State};

use crate::metrics::{Gauge, Registry};

pub struct RecipeMetrics {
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
    pub fn new(registry: &Registry) -> RecipeMetrics {
        let gauge = |name, help| registry.gauge((name, help), &[]);
        let state = |state: State| {
            let help = "Registered instances by state: lost, stale, maintenance or draining (in that order \
             of precedence), otherwise the reported health.";
            registry.gauge(("tenure_registry_instances", help), &[("state", state.as_str())])
        };

        RecipeMetrics {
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

    pub fn set(&self, census: &Census) {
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
