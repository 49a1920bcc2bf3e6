//! Finds names that are used both through Tenure's locks or elections and through etcd's. The two APIs
//! have separate keys, so their holders do not exclude each other.
//!
//! etcd's holders and waiters have the key `NAME/<lease>`, on that lease. The history of the index shows
//! whether Tenure has granted `NAME` since such a key was created. It is consulted when the key is
//! deleted, and for each list of problems, so that a grant costs nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tenure_problems::{Code, Problem, REPEAT_WINDOW_MS};
use tenure_recipes::ROOT;
use tenure_recipes::lock::keys::Keys;
use tenure_state::{Change, Interval, Key, Previous, Revision};

use super::View;
use crate::runtime::clock::Clock;

/// Maximum number of etcd's keys that are followed, and of conflicts that are remembered.
const KEYS_MAX: usize = 10_000;
/// Number of keys of each lease that are examined at a start.
const KEYS_PER_LEASE_MAX: usize = 100;

pub struct ApiConflicts {
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    /// The keys of etcd's holders and waiters, each with the revision of its creation.
    keys: Mutex<BTreeMap<Key, Revision>>,
    /// The latest time at which each conflict was found, in milliseconds of the monotonic clock.
    found: Mutex<BTreeMap<(Code, String), u64>>,
}

/// Splits a key of the form `NAME/<lease>`.
fn parse(key: &[u8]) -> Option<(&str, i64)> {
    if key.starts_with(ROOT.as_bytes()) {
        return None;
    }
    let (name, lease) = str::from_utf8(key).ok()?.rsplit_once('/')?;
    Some((name, i64::from_str_radix(lease, 16).ok().filter(|lease| *lease != 0)?))
}

impl ApiConflicts {
    pub(super) fn new(view: Arc<View>, clock: Arc<dyn Clock>) -> ApiConflicts {
        let conflicts = ApiConflicts { view, clock, keys: Mutex::default(), found: Mutex::default() };
        conflicts.on_restored();
        conflicts
    }

    /// Reloads the keys from the state machine.
    pub(super) fn on_restored(&self) {
        let keys = {
            let machine = self.view.machine();
            let own_keys = machine.leases().iter().flat_map(|(id, lease)| {
                let keys = lease.keys.iter().take(KEYS_PER_LEASE_MAX);
                keys.filter(move |key| parse(key).is_some_and(|(_, lease)| lease == id.0))
            });
            let with_creation =
                |key: &Key| Some((key.clone(), Revision(machine.index().get(key)?.live()?.create)));
            own_keys.filter_map(with_creation).take(KEYS_MAX).collect()
        };
        *self.keys.lock() = keys;
    }

    pub(super) fn on_change(&self, change: &Change) {
        for event in &change.events {
            let Some((name, lease)) = parse(&event.key) else { continue };
            if event.record_id.tombstone {
                let created = self.keys.lock().remove(&event.key);
                created
                    .into_iter()
                    .for_each(|created| self.examine(name, created, Revision(change.revision.0 - 1)));
            } else if event.previous == Previous::Nothing && event.key_value().lease == lease {
                let mut keys = self.keys.lock();
                if keys.len() < KEYS_MAX {
                    keys.insert(event.key.clone(), change.revision);
                }
            }
        }
    }

    /// Records a conflict if Tenure has granted `name` at any revision from `first` to `last`.
    fn examine(&self, name: &str, first: Revision, last: Revision) {
        let machine = self.view.machine();
        let index = machine.index();
        let has_changed = |key: &[u8]| {
            index.get(key).is_some_and(|history| (first.0..=last.0).contains(&history.newest().main))
        };

        let state = Keys::new(name).state();
        let is_lock =
            has_changed(&state) || index.get(&state).is_some_and(|history| history.at(last).is_some());
        let (start, end) = ROOT.below(&["election", name, "term", "leader"]);
        let is_election = has_changed(&ROOT.key(&["election", name, "term", "now"]))
            || index.range(&Interval::new(&start, &end)).any(|(_, history)| history.at(last).is_some());
        drop(machine);

        let mut found = self.found.lock();
        for (code, is_found) in [(Code::LockApiConflict, is_lock), (Code::ElectionApiConflict, is_election)] {
            if is_found && found.len() < KEYS_MAX {
                found.insert((code, name.to_owned()), self.clock.now_ms());
            }
        }
    }

    /// Returns the conflicts that exist, or have just ended.
    pub fn problems(&self) -> Vec<Problem> {
        let revision = self.view.machine().revision();
        let keys = self.keys.lock().clone();
        for (key, created) in keys.into_iter().filter(|(_, created)| *created <= revision) {
            parse(&key).into_iter().for_each(|(name, _)| self.examine(name, created, revision));
        }

        let now_ms = self.clock.now_ms();
        let mut found = self.found.lock();
        found.retain(|_, found_ms| now_ms.saturating_sub(*found_ms) < REPEAT_WINDOW_MS.unsigned_abs());
        let predicate =
            "was granted while a client of etcd's API held it or waited for it, so both could act";
        found.keys().map(|(code, name)| Problem::new(*code, name, predicate)).collect()
    }
}
