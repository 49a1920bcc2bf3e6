//! Counts sessions, locks, elections and instances from their keys, and classifies single changes,
//! for metrics. Names only group keys; they never become metric labels.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use tenure_proto::tenure::v1::{Health, InstanceRecord};

use tenure_recipes::layout::{ElectionKey, InstanceKey, InternalKey, LockKey, RegistryKey, ServiceKey};
use tenure_recipes::lock;

/// All counts at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    pub sessions: u64,
    pub locks: Locks,
    pub elections: Elections,
    pub registry: Instances,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locks {
    /// Locks with holders, waiters or a delay.
    pub known: u64,
    pub holders: u64,
    pub waiters: u64,
    /// Locks with waiters.
    pub contended: u64,
    pub longest_queue: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Elections {
    pub known: u64,
    /// Elections with a leader.
    pub led: u64,
    pub candidates: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instances {
    pub services: u64,
    /// Services with active mass-loss protection.
    pub protected: u64,
    /// Number of instances by state, indexed like [`State::ALL`].
    pub instances: [u64; State::ALL.len()],
}

/// State of an instance: the first of these that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Lost,
    /// Silent, but not marked as lost.
    Stale,
    Maintenance,
    Draining,
    Critical,
    Warning,
    Starting,
    Passing,
}

impl State {
    pub const ALL: [State; 8] = [
        State::Lost,
        State::Stale,
        State::Maintenance,
        State::Draining,
        State::Critical,
        State::Warning,
        State::Starting,
        State::Passing,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            State::Lost => "lost",
            State::Stale => "stale",
            State::Maintenance => "maintenance",
            State::Draining => "draining",
            State::Critical => "critical",
            State::Warning => "warning",
            State::Starting => "starting",
            State::Passing => "passing",
        }
    }

    fn from_record(record: &InstanceRecord, alive: bool) -> State {
        match record.health() {
            _ if record.lost => State::Lost,
            _ if !alive => State::Stale,
            _ if record.maintenance => State::Maintenance,
            _ if record.drain.is_some() => State::Draining,
            Health::Critical | Health::Lost => State::Critical,
            Health::Warning => State::Warning,
            Health::Starting => State::Starting,
            Health::Passing | Health::Unspecified => State::Passing,
        }
    }
}

/// A count in progress. Receives all keys below the root in order.
#[derive(Default)]
pub struct CensusBuilder {
    census: Census,
    /// The lock whose queue is being counted, and its length so far.
    lock: String,
    queue_length: u64,
    /// The current service and its live instances. `alive` keys come before the records.
    service: String,
    alive: BTreeSet<String>,
}

impl CensusBuilder {
    /// Counts the next key. `value` is called only where the value matters; a missing value counts
    /// as empty.
    pub fn add_key(&mut self, key: &[u8], value: impl FnOnce() -> Option<Bytes>) {
        if let Some(key) = InternalKey::parse(key) {
            self.add(&key, value);
        }
    }

    pub(crate) fn add(&mut self, key: &InternalKey, value: impl FnOnce() -> Option<Bytes>) {
        let census = &mut self.census;
        match key {
            InternalKey::Session => census.sessions += 1,
            InternalKey::Lock(_, LockKey::State) => census.locks.known += 1,
            InternalKey::Lock(_, LockKey::Holder { .. }) => census.locks.holders += 1,
            InternalKey::Lock(name, LockKey::Queued { .. }) => self.count_waiter(name),
            InternalKey::Election(_, ElectionKey::LatestTerm) => census.elections.known += 1,
            InternalKey::Election(_, ElectionKey::Leader(_)) => census.elections.led += 1,
            InternalKey::Election(_, ElectionKey::Candidate { .. }) => census.elections.candidates += 1,
            InternalKey::ServicePolicy(_) => census.registry.services += 1,
            InternalKey::Registry(RegistryKey::Service { kind: ServiceKey::Protection, .. }) => {
                census.registry.protected += 1
            }
            InternalKey::Registry(RegistryKey::Instance { service, kind: InstanceKey::Alive, id }) => {
                self.enter_service(service);
                self.alive.insert(id.clone());
            }
            InternalKey::Registry(RegistryKey::Instance { service, kind: InstanceKey::Instance, id }) => {
                self.enter_service(service);
                let record = value().and_then(|value| InstanceRecord::decode(value).ok()).unwrap_or_default();
                let state = State::from_record(&record, self.alive.contains(id));
                self.census.registry.instances[state as usize] += 1;
            }
            _ => {}
        }
    }

    pub(crate) fn counts(&self) -> Census {
        self.census.clone()
    }

    pub fn finish(self) -> Census {
        self.census
    }

    /// Counts one waiter of the lock `name`, and counts the lock as contended at its first waiter.
    fn count_waiter(&mut self, name: &str) {
        let locks = &mut self.census.locks;
        // Keys arrive in order, so a new name starts the next queue.
        if self.lock != name {
            self.lock = name.to_owned();
            self.queue_length = 0;
            locks.contended += 1;
        }

        self.queue_length += 1;
        locks.waiters += 1;
        locks.longest_queue = locks.longest_queue.max(self.queue_length);
    }

    /// Forgets the previous service's live instances when the keys of the next service begin.
    fn enter_service(&mut self, service: &str) {
        if self.service != service {
            self.service = service.to_owned();
            self.alive.clear();
        }
    }
}

/// An event that a single key's change stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEvent {
    SessionOpened,
    SessionEnded,
    LockGranted,
    LockEnded,
    LockQueued,
    LeaderElected,
    LeaderEnded,
    InstanceRegistered,
    InstanceLost,
    InstanceRemoved,
}

impl KeyEvent {
    pub const ALL: [KeyEvent; 10] = [
        KeyEvent::SessionOpened,
        KeyEvent::SessionEnded,
        KeyEvent::LockGranted,
        KeyEvent::LockEnded,
        KeyEvent::LockQueued,
        KeyEvent::LeaderElected,
        KeyEvent::LeaderEnded,
        KeyEvent::InstanceRegistered,
        KeyEvent::InstanceLost,
        KeyEvent::InstanceRemoved,
    ];

    /// Classifies the creation or deletion of a key; changes of a value are not events.
    pub fn classify(key: &[u8], created: bool) -> Option<KeyEvent> {
        // The keys of locks change most often, so they are not parsed.
        if let Some(role) = lock::keys::role(key) {
            return match (role, created) {
                (b"holder" | b"upgraded", true) => Some(KeyEvent::LockGranted),
                (b"holder" | b"upgraded", false) => Some(KeyEvent::LockEnded),
                (b"queue", true) => Some(KeyEvent::LockQueued),
                _ => None,
            };
        }

        let (on_create, on_delete) = match InternalKey::parse(key)? {
            InternalKey::Session => (KeyEvent::SessionOpened, Some(KeyEvent::SessionEnded)),
            InternalKey::Election(_, ElectionKey::Leader(_)) => {
                (KeyEvent::LeaderElected, Some(KeyEvent::LeaderEnded))
            }
            InternalKey::Registry(RegistryKey::Instance { kind: InstanceKey::Instance, .. }) => {
                (KeyEvent::InstanceRegistered, Some(KeyEvent::InstanceRemoved))
            }
            InternalKey::Registry(RegistryKey::Instance { kind: InstanceKey::Loss, .. }) => {
                (KeyEvent::InstanceLost, None)
            }
            _ => return None,
        };

        if created { Some(on_create) } else { on_delete }
    }
}

#[cfg(test)]
mod tests {
    use tenure_recipes::{ROOT, SessionId};

    use super::*;
    use tenure_recipes::lock::keys::{Keys, ORIGINAL, Owner, hexadecimal};

    fn census_of(keys: &[(Vec<u8>, Bytes)]) -> Census {
        let mut keys = keys.to_vec();
        keys.sort();

        let mut builder = CensusBuilder::default();
        for (key, value) in keys {
            builder.add_key(&key, || Some(value));
        }
        builder.finish()
    }

    #[test]
    fn waiters_are_counted_per_lock() {
        let owner = |session| Owner { session: SessionId(session), id: "x".into() };
        let mut keys = Vec::new();
        for (name, waiters) in [("a", 2), ("b/c", 0), ("d", 5)] {
            let lock = Keys::new(name);
            keys.push((lock.state(), Bytes::new()));
            keys.push((lock.holder(&owner(1), ORIGINAL), Bytes::new()));
            keys.extend(
                (0..waiters).map(|index| (lock.queued(&hexadecimal(index), &owner(index + 2)), Bytes::new())),
            );
        }

        let locks = Locks { known: 3, holders: 3, waiters: 7, contended: 2, longest_queue: 5 };
        assert_eq!(census_of(&keys).locks, locks);
    }

    #[test]
    fn instance_without_alive_key_is_stale() {
        let passing = InstanceRecord { health: Health::Passing as i32, ..Default::default() };
        let lost = InstanceRecord { lost: true, ..passing.clone() };
        let in_maintenance = InstanceRecord { maintenance: true, ..passing.clone() };

        let mut keys = vec![(ROOT.key(&["services", "web"]), Bytes::new())];
        for (id, record, alive) in [
            ("1", &passing, true),
            ("2", &passing, false),
            ("3", &lost, false),
            ("4", &in_maintenance, true),
            ("5", &passing, true),
        ] {
            keys.push((ROOT.key(&["registry", "web", "instance", id]), record.encode_to_vec().into()));
            if alive {
                keys.push((ROOT.key(&["registry", "web", "alive", id]), Bytes::new()));
            }
        }
        // An `alive` key of another service must not count.
        keys.push((ROOT.key(&["registry", "a", "alive", "2"]), Bytes::new()));

        let registry = census_of(&keys).registry;
        let count = |state: State| registry.instances[state as usize];
        assert_eq!((registry.services, count(State::Passing), count(State::Stale)), (1, 2, 1));
        assert_eq!((count(State::Lost), count(State::Maintenance)), (1, 1));
    }

    #[test]
    fn key_changes_are_classified_as_events() {
        let on_create = |key: &[u8]| KeyEvent::classify(key, true);
        let on_delete = |key: &[u8]| KeyEvent::classify(key, false);
        let leader_key = ROOT.key(&["election", "a", "term", "leader", "7"]);
        let loss_key = ROOT.key(&["registry", "web", "loss", "1"]);
        let lock = Keys::new("a/b");
        let owner = Owner { session: SessionId(1), id: "x".into() };

        assert_eq!(on_create(&lock.holder(&owner, ORIGINAL)), Some(KeyEvent::LockGranted));
        assert_eq!(on_create(&lock.queued("1", &owner)), Some(KeyEvent::LockQueued));
        assert_eq!(on_create(&lock.state()), None);
        assert_eq!(on_delete(&leader_key), Some(KeyEvent::LeaderEnded));
        assert_eq!(on_create(&loss_key), Some(KeyEvent::InstanceLost));
        assert_eq!(on_delete(&loss_key), None);
        assert_eq!(on_create(b"/elsewhere/lock"), None);
    }

    #[test]
    fn variant_lists_are_in_discriminant_order() {
        for (index, state) in State::ALL.into_iter().enumerate() {
            assert_eq!(state as usize, index);
        }
        for (index, event) in KeyEvent::ALL.into_iter().enumerate() {
            assert_eq!(event as usize, index);
        }
    }
}
