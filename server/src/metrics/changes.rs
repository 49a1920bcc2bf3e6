//! Counts changes of keys, and the events of sessions, locks, elections and the registry that
//! follow from them. Every member applies, and so counts, all changes.

use std::sync::Arc;

use tenure_problems::census::KeyEvent;
use tenure_state::{Change, Previous};

use super::{Counter, Registry};

/// Maximum number of events that are counted on the caller's thread.
const INLINE_EVENTS_MAX: usize = 4_096;

#[derive(Clone)]
pub struct Changes {
    puts: Counter,
    deletions: Counter,
    /// Events sent to watchers.
    pub delivered: Counter,
    /// Indexed like [`KeyEvent::ALL`].
    key_events: [Counter; KeyEvent::ALL.len()],
}

impl Changes {
    pub fn new(registry: &Registry) -> Changes {
        let counter = |name, help| registry.counter((name, help), &[]);
        Changes {
            puts: counter("etcd_mvcc_put_total", "Keys written, including in transactions."),
            deletions: counter(
                "etcd_mvcc_delete_total",
                "Keys deleted, including by lease expiry or revocation.",
            ),
            delivered: counter("etcd_debugging_mvcc_events_total", "Events sent to watchers of this member."),
            key_events: KeyEvent::ALL.map(|key_event| {
                let (name, help) = name_and_help(key_event);
                counter(name, help)
            }),
        }
    }

    /// Counts the events of `change`. A large change is counted later, on a blocking thread.
    pub fn record(&self, change: &Arc<Change>) {
        if change.events.len() <= INLINE_EVENTS_MAX {
            return self.count(change);
        }

        let counters = self.clone();
        let change = change.clone();
        tokio::task::spawn_blocking(move || counters.count(&change));
    }

    /// Counts the puts and deletions of a change, and the [`KeyEvent`]s among them.
    fn count(&self, change: &Change) {
        let mut deletions = 0;
        for event in &change.events {
            let is_put = !event.record_id.tombstone;
            deletions += u64::from(!is_put);

            // Only the creation and the deletion of a key can be a `KeyEvent`.
            let is_update = is_put && event.previous != Previous::Nothing;
            if !is_update && let Some(key_event) = KeyEvent::classify(&event.key, is_put) {
                self.key_events[key_event as usize].increment(1);
            }
        }

        let puts = change.events.len() as u64 - deletions;
        if puts > 0 {
            self.puts.increment(puts);
        }
        if deletions > 0 {
            self.deletions.increment(deletions);
        }
    }
}

fn name_and_help(key_event: KeyEvent) -> (&'static str, &'static str) {
    match key_event {
        KeyEvent::SessionOpened => ("tenure_sessions_opened_total", "Sessions opened."),
        KeyEvent::SessionEnded => ("tenure_sessions_ended_total", "Sessions closed, killed or expired."),
        KeyEvent::LockGranted => ("tenure_lock_grants_total", "Lock grants; each shared holder counts once."),
        KeyEvent::LockEnded => ("tenure_lock_ends_total", "Lock grants ended, by release or otherwise."),
        KeyEvent::LockQueued => ("tenure_lock_queued_total", "Waiters added to lock queues."),
        KeyEvent::LeaderElected => ("tenure_election_terms_total", "Election terms started."),
        KeyEvent::LeaderEnded => ("tenure_election_terms_ended_total", "Election terms ended."),
        KeyEvent::InstanceRegistered => ("tenure_registry_registered_total", "New instances registered."),
        KeyEvent::InstanceLost => ("tenure_registry_lost_total", "Instances marked as lost."),
        KeyEvent::InstanceRemoved => {
            ("tenure_registry_removed_total", "Instances deregistered, or removed after being lost.")
        }
    }
}
