//! A naive registry without a store: a map with the times at which things end. It is slow and
//! simple, and defines the correct results.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    Drain, Health, Instance, RegisterRequest, Registration, deregister_response, heartbeat_result,
    register_response, set_instance_response,
};

/// TTL of all instances in these tests, set by the policy, in seconds.
pub const TTL_S: u64 = 6;
pub const DEREGISTER_AFTER_S: u64 = 20;
pub const WINDOW_S: u64 = 8;
pub const MAX_PROTECT_S: u64 = 25;
pub const MIN_AVAILABLE: usize = 2;
pub const MAX_LOSS_PERCENT: usize = 40;
const PROTECT_MIN: usize = 3;

#[derive(Default)]
pub struct Reference {
    now_ms: u64,
    instances: BTreeMap<String, Entry>,
    /// Incarnation of each deregistered instance, and the time at which the tombstone ends.
    tombstones: BTreeMap<String, (i64, u64)>,
    /// An operator's settings for ids that have left or were lost.
    saved: BTreeMap<String, Overrides>,
    /// Latest end of the protection, if it is active.
    protected: Option<u64>,
    /// Number of instances that must be alive for the protection to end.
    needed: usize,
    /// The policy sets `MAX_LOSS_PERCENT`, instead of leaving it to the default.
    has_loss_limit: bool,
}

struct Entry {
    registration: Registration,
    health: Health,
    never_passed: bool,
    /// Time up to which the instance counts as alive. After that it is stale or lost.
    alive_until: u64,
    /// Set while the instance is lost. It is removed at `remove_at`, and counts as a recent loss
    /// before `recent_until`.
    lost: Option<Lost>,
    drain: Option<Drain>,
    drain_until: u64,
    maintenance: bool,
    weight: Option<u32>,
}

#[derive(Default)]
struct Overrides {
    drain: Option<Drain>,
    drain_until: u64,
    maintenance: bool,
    weight: Option<u32>,
}

struct Lost {
    remove_at: u64,
    recent_until: u64,
}

impl Entry {
    /// Returns the settings that survive a restart, if there are any.
    fn overrides(&self) -> Option<Overrides> {
        let drain = self.drain.clone().filter(|drain| drain.persistent);
        let Entry { drain_until, maintenance, weight, .. } = *self;
        (drain.is_some() || maintenance || weight.is_some()).then_some(Overrides {
            drain,
            drain_until,
            maintenance,
            weight,
        })
    }

    fn routable(&self) -> bool {
        self.lost.is_none() && self.is_in_service()
    }

    fn is_in_service(&self) -> bool {
        matches!(self.health, Health::Passing | Health::Warning) && self.drain.is_none() && !self.maintenance
    }

    fn weight(&self) -> u32 {
        self.weight.or(self.registration.weight).unwrap_or(100)
    }

    /// Applies a sign of life of the same incarnation.
    fn report(&mut self, reported: Health, now: u64) {
        let health = match reported {
            Health::Unspecified => self.health,
            Health::Warning if self.never_passed => Health::Starting,
            _ => reported,
        };

        self.lost = None;
        self.health = health;
        self.never_passed &= health != Health::Passing;
        self.alive_until = now + TTL_S * 1_000;
    }
}

impl Reference {
    pub fn new(has_loss_limit: bool) -> Reference {
        Reference { has_loss_limit, ..Reference::default() }
    }

    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        let now = self.now_ms;
        self.tombstones.retain(|_, (_, until)| *until > now);
        let is_expired =
            |_: &String, entry: &mut Entry| entry.lost.as_ref().is_some_and(|lost| lost.remove_at <= now);
        let expired: Vec<(String, Entry)> = self.instances.extract_if(.., is_expired).collect();
        for (id, entry) in expired {
            self.saved.extend(entry.overrides().map(|overrides| (id, overrides)));
        }
        self.settle();
    }

    /// Takes the settings of an id that returns. Of a drain whose deadline has passed, only staying
    /// out remains.
    fn take_saved(&mut self, id: &str) -> Option<Overrides> {
        let mut saved = self.saved.remove(id)?;
        if saved.drain_until <= self.now_ms {
            let drain = saved.drain.filter(|drain| drain.end() == End::StayOut);
            saved.drain = drain.map(|drain| Drain { over: true, ..drain });
        }
        Some(saved)
    }

    pub fn register(&mut self, request: &RegisterRequest) -> register_response::Outcome {
        use register_response::Outcome::{AlreadyRegistered, Deregistered, Registered, Superseded};
        let registration = request.registration.clone().unwrap();
        if self
            .tombstones
            .get(&registration.id)
            .is_some_and(|(incarnation, _)| *incarnation >= registration.incarnation)
        {
            return Deregistered;
        }

        let now = self.now_ms;
        let before = self.instances.remove(&registration.id);
        let overrides = match &before {
            Some(before) => before.overrides(),
            None => self.take_saved(&registration.id),
        };
        let Overrides { drain, drain_until, maintenance, weight } = overrides.unwrap_or_default();
        let mut entry = Entry {
            never_passed: matches!(request.health(), Health::Starting | Health::Critical),
            health: Health::Passing,
            alive_until: now + TTL_S * 1_000,
            lost: None,
            drain,
            drain_until,
            maintenance,
            weight,
            registration: registration.clone(),
        };
        if request.health() != Health::Unspecified {
            entry.health = request.health();
        }

        let mut outcome = Registered;
        if let Some(mut before) = before {
            let existing = &before.registration;
            let alive = before.alive_until > now;
            if (registration.incarnation, registration.sequence) < (existing.incarnation, existing.sequence) {
                entry = before;
                outcome = Superseded;
            } else if registration.incarnation > existing.incarnation && alive && !request.takeover {
                entry = before;
                outcome = AlreadyRegistered;
            } else if registration == *existing && alive {
                before.alive_until = entry.alive_until;
                entry = before;
            } else if registration.incarnation == existing.incarnation {
                before.report(request.health(), now);
                entry = Entry { registration: registration.clone(), ..before };
            }
        }

        self.instances.insert(registration.id, entry);
        self.settle();
        outcome
    }

    pub fn heartbeat(&mut self, id: &str, incarnation: i64, health: Health) -> heartbeat_result::Outcome {
        let outcome = match self.instances.get_mut(id) {
            Some(entry) if entry.registration.incarnation == incarnation => {
                entry.report(health, self.now_ms);
                heartbeat_result::Outcome::Alive
            }
            Some(entry) if entry.registration.incarnation > incarnation => {
                heartbeat_result::Outcome::Superseded
            }
            Some(_) | None => heartbeat_result::Outcome::NotRegistered,
        };

        self.settle();
        outcome
    }

    pub fn deregister(&mut self, id: &str, incarnation: i64) -> deregister_response::Outcome {
        let existing = self.instances.get(id).map(|entry| entry.registration.incarnation);
        if existing.is_some_and(|existing| incarnation != 0 && existing > incarnation) {
            return deregister_response::Outcome::Superseded;
        }

        let overrides = self.instances.remove(id).and_then(|entry| entry.overrides());
        self.saved.extend(overrides.map(|overrides| (id.to_owned(), overrides)));
        if incarnation == 0 {
            self.saved.remove(id);
        }

        let deregistered = self.tombstones.get(id).map_or(0, |(incarnation, _)| *incarnation);
        let latest = existing.unwrap_or(0).max(incarnation).max(deregistered);
        if existing.is_some() || incarnation > deregistered {
            self.tombstones.insert(id.to_owned(), (latest, self.now_ms + TTL_S * 1_000));
        }

        self.settle();
        deregister_response::Outcome::Deregistered
    }

    pub fn set(&mut self, id: &str, change: &Change, force: bool) -> set_instance_response::Outcome {
        let now = self.now_ms;
        let is_alive = |entry: &Entry| now < entry.alive_until;
        let needs_alive = self.instances.get(id).is_some_and(is_alive);
        let counts = |entry: &Entry| entry.routable() && (is_alive(entry) || !needs_alive);
        let others = self.instances.iter().filter(|(other, entry)| *other != id && counts(entry)).count();
        let Some(entry) = self.instances.get_mut(id) else {
            match (self.saved.get_mut(id), change) {
                (Some(saved), Change::Undrain(_)) => saved.drain = None,
                (Some(saved), Change::Maintenance(false)) => saved.maintenance = false,
                (Some(saved), Change::Weight(65_536..)) => saved.weight = None,
                _ => return set_instance_response::Outcome::NotRegistered,
            }
            return set_instance_response::Outcome::Set;
        };

        let stops_traffic = matches!(change, Change::Drain(_) | Change::Maintenance(true));
        if stops_traffic && entry.routable() && !force && others < MIN_AVAILABLE {
            return set_instance_response::Outcome::MinAvailable;
        }

        match change {
            Change::Drain(wanted) => {
                let wanted =
                    &Drain { own: wanted.persistent && wanted.end() != End::Return, ..wanted.clone() };
                let is_outranked =
                    entry.drain.as_ref().is_some_and(|drain| drain.persistent && !wanted.persistent);
                if entry.drain.as_ref() != Some(wanted) && !is_outranked {
                    entry.drain = Some(wanted.clone());
                    entry.drain_until = now + wanted.deadline_s as u64 * 1_000;
                }
            }
            Change::Undrain(_) => entry.drain = None,
            Change::Maintenance(on) => entry.maintenance = *on,
            Change::Weight(weight) => entry.weight = Some(*weight).filter(|weight| *weight <= 65_535),
        }

        self.settle();
        set_instance_response::Outcome::Set
    }

    pub fn end_protection(&mut self) -> bool {
        let was_protected = self.protected.is_some();
        self.protected = self.protected.map(|_| 0);
        self.settle();
        was_protected
    }

    pub fn is_protected(&self) -> bool {
        self.protected.is_some()
    }

    /// Applies everything that is due at the current time.
    fn settle(&mut self) {
        self.end_drains();

        let now = self.now_ms;
        if self.protected.is_some_and(|until| until <= now || self.count_evidence().0 >= self.needed) {
            self.protected = None;
            for entry in self.instances.values_mut().filter(|entry| is_overdue(entry, now)) {
                entry.lost = Some(Lost { remove_at: now + DEREGISTER_AFTER_S * 1_000, recent_until: 0 });
            }
        }

        let overdue = self.instances.values().filter(|entry| is_overdue(entry, now)).count();
        let recently_lost = self.instances.values().filter(|entry| is_recently_lost(entry, now)).count();
        let lost = self.instances.values().filter(|entry| entry.lost.is_some()).count();
        let total = self.instances.len() - (lost - recently_lost);
        let is_mass_loss = overdue + recently_lost >= PROTECT_MIN
            && (overdue + recently_lost) * 100 > total * MAX_LOSS_PERCENT;
        let (alive, needed) = self.count_evidence();
        if self.protected.is_none() && overdue > 0 && is_mass_loss && alive < needed {
            self.needed = needed;
            self.protected = Some(now + MAX_PROTECT_S * 1_000);
        }

        for entry in self.instances.values_mut() {
            if self.protected.is_some() && is_recently_lost(entry, now) {
                entry.lost = None;
            } else if self.protected.is_none() && is_overdue(entry, now) {
                let retention_ms = DEREGISTER_AFTER_S * 1_000;
                let window_ms = WINDOW_S * 1_000;
                entry.lost = Some(Lost { remove_at: now + retention_ms, recent_until: now + window_ms });
            }
        }

        if self.protected.is_some() && !self.instances.values().any(|entry| is_overdue(entry, now)) {
            self.protected = None;
        }
    }

    /// Returns how many instances are alive and receive traffic, and how many a new loss requires.
    fn count_evidence(&self) -> (usize, usize) {
        let now = self.now_ms;
        let mut entries: Vec<&Entry> = self.instances.values().collect();
        entries
            .retain(|entry| entry.is_in_service() && (entry.lost.is_none() || is_recently_lost(entry, now)));
        if self.has_loss_limit && entries.iter().any(|entry| entry.weight() > 0) {
            entries.retain(|entry| entry.weight() > 0);
        }

        let alive = entries.iter().filter(|entry| entry.alive_until > now).count();
        let needed = (entries.len() * (100 - MAX_LOSS_PERCENT)).div_ceil(100);
        (alive, if self.has_loss_limit { needed } else { needed.min(1) })
    }

    fn end_drains(&mut self) {
        let now = self.now_ms;
        let mut deregistered = Vec::new();
        for (id, entry) in &mut self.instances {
            let due = entry.drain.as_ref().filter(|drain| !drain.over && entry.drain_until <= now).cloned();
            match due.map(|drain| (drain.end(), drain)) {
                Some((End::StayOut, drain)) => entry.drain = Some(Drain { over: true, ..drain }),
                Some((End::Return, _)) => entry.drain = None,
                Some((End::Deregister, _)) => deregistered.push((id.clone(), entry.registration.incarnation)),
                None => {}
            }
        }

        for (id, incarnation) in deregistered {
            self.instances.remove(&id);
            self.tombstones.insert(id, (incarnation, now + TTL_S * 1_000));
        }
    }

    /// Returns the instances as consumers see them, without the fields that only the store knows.
    pub fn instances(&self) -> BTreeMap<String, Instance> {
        let instances = self.instances.iter().map(|(id, entry)| {
            let health = if entry.lost.is_some() { Health::Lost } else { entry.health };
            let instance = Instance {
                registration: Some(entry.registration.clone()),
                health: health.into(),
                drain: entry.drain.clone(),
                maintenance: entry.maintenance,
                stale: is_overdue(entry, self.now_ms),
                weight: entry.weight(),
                routable: entry.routable(),
                ..Instance::default()
            };
            (id.clone(), instance)
        });
        instances.collect()
    }
}

fn is_overdue(entry: &Entry, now: u64) -> bool {
    entry.lost.is_none() && entry.alive_until <= now
}

fn is_recently_lost(entry: &Entry, now: u64) -> bool {
    entry.lost.as_ref().is_some_and(|lost| lost.recent_until > now)
}
