//! Counts changes of keys, and the events of sessions, locks, elections and the registry that
//! follow from them. Every member applies, and so counts, all changes.

use std::sync::Arc;

use tenure_recipes::Root;
use tenure_recipes::census::KeyEvent;
use tenure_state::{Change, Previous};

use super::{Counter, Registry};

/// Maximum number of events that are counted on the caller's thread.
const IN_PLACE_MAX: usize = 4_096;

#[derive(Clone)]
pub struct Changes {
    root: Root,
    puts: Counter,
    deletions: Counter,
    /// Events sent to watchers.
    pub delivered: Counter,
    /// Indexed like [`KeyEvent::ALL`].
    deeds: [Counter; KeyEvent::ALL.len()],
}

impl Changes {
    pub fn new(registry: &Registry) -> Changes {
        let counter = |name, help| registry.counter((name, help), &[]);
        Changes {
            root: Root::server(),
            puts: counter("etcd_mvcc_put_total", "Keys put, also within transactions."),
            deletions: counter("etcd_mvcc_delete_total", "Keys deleted, also by the end of a lease."),
            delivered: counter("etcd_debugging_mvcc_events_total", "Events sent to watchers of this member."),
            deeds: KeyEvent::ALL.map(|deed| {
                let (name, help) = named(deed);
                counter(name, help)
            }),
        }
    }

    /// Counts the events of a change. Those of a large one are counted later, on a blocking thread.
    pub fn follow(&self, change: &Arc<Change>) {
        if change.events.len() <= IN_PLACE_MAX {
            return self.count(change);
        }

        let counters = self.clone();
        let change = change.clone();
        tokio::task::spawn_blocking(move || counters.count(&change));
    }

    fn count(&self, change: &Change) {
        let mut deletions = 0;
        for event in &change.events {
            let came = !event.place.tombstone;
            deletions += u64::from(!came);
            // A new value of an existing key is not an event.
            if (!came || event.previous == Previous::Nothing)
                && let Some(deed) = KeyEvent::classify(&self.root, &event.key, came)
            {
                self.deeds[deed as usize].increment(1);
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

fn named(deed: KeyEvent) -> (&'static str, &'static str) {
    match deed {
        KeyEvent::SessionOpened => ("tenure_sessions_opened_total", "Sessions opened."),
        KeyEvent::SessionEnded => {
            ("tenure_sessions_ended_total", "Sessions that were closed, killed, or ran out.")
        }
        KeyEvent::LockGranted => ("tenure_lock_grants_total", "Grants of locks, shared ones each."),
        KeyEvent::LockEnded => {
            ("tenure_lock_ends_total", "Grants of locks that ended, by release or otherwise.")
        }
        KeyEvent::LockQueued => ("tenure_lock_queued_total", "Places taken in locks' queues."),
        KeyEvent::LeaderElected => ("tenure_election_terms_total", "Terms of elections begun."),
        KeyEvent::LeaderEnded => ("tenure_election_terms_ended_total", "Terms of elections ended."),
        KeyEvent::InstanceRegistered => {
            ("tenure_registry_registered_total", "Instances registered that were not before.")
        }
        KeyEvent::InstanceLost => ("tenure_registry_lost_total", "Instances taken for lost."),
        KeyEvent::InstanceRemoved => {
            ("tenure_registry_removed_total", "Instances deregistered, or removed after their loss.")
        }
    }
}
