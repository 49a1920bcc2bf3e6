//! Builds the state of services' instances from a snapshot and changes. Pure: the same changes give
//! the same state.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use prost::Message;
use rpds::RedBlackTreeMapSync;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{Event, KeyValue};
use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::watch_instances_response::{self as reply, Removal, removal};
use tenure_proto::tenure::v1::{Health, Instance, InstanceSelector, Protection};

use super::instance::StoredInstance;
use super::keys::{self, InstanceKey, ParsedKey, ServiceKey};
use super::selector::selects;
use crate::primitives::Change;
use crate::range_cache::State;

/// A service and an instance's id.
pub(super) type Place = (String, String);

/// Instances of one or more services at a revision. A clone shares all that does not change.
#[derive(Clone, Debug, Default)]
pub struct Mirror {
    entries: RedBlackTreeMapSync<Place, MirroredInstance>,
    protections: RedBlackTreeMapSync<String, Protection>,
}

/// A record and whether its `alive` key exists. Both change independently.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MirroredInstance {
    instance: Option<Arc<Instance>>,
    alive: bool,
}

/// Change of one instance in one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceChange<I = Instance> {
    pub service: String,
    pub id: String,
    pub before: Option<I>,
    pub after: Option<I>,
    /// It left a tombstone, so it was removed on purpose.
    pub deregistered: bool,
}

impl State for Mirror {
    type Key = Place;
    type Value = MirroredInstance;

    fn entries(&self) -> &RedBlackTreeMapSync<Place, MirroredInstance> {
        &self.entries
    }

    fn entries_mut(&mut self) -> &mut RedBlackTreeMapSync<Place, MirroredInstance> {
        &mut self.entries
    }
}

impl Mirror {
    /// Adds a key of the snapshot.
    pub fn load(&mut self, kv: KeyValue) {
        self.set(kv, EventType::Put);
    }

    /// Adds an instance that has no keys, unless one with its place exists.
    pub(super) fn add_if_missing(&mut self, place: Place, instance: Instance) {
        self.change_entry(place, |entry| {
            entry.instance.get_or_insert_with(|| Arc::new(instance));
        });
    }

    /// Applies one revision.
    pub(super) fn update(&mut self, change: &Change) {
        for event in &change.events {
            self.set(event.kv.clone().unwrap_or_default(), event.r#type());
        }
    }

    /// Returns the instances whose visible state differs in `next`, which `change` has led to.
    pub(super) fn differences(&self, next: &Mirror, change: &Change) -> Vec<InstanceChange<Arc<Instance>>> {
        let mut touched: BTreeMap<Place, bool> = BTreeMap::new();
        for event in &change.events {
            let Some(kv) = &event.kv else { continue };
            if let Some(ParsedKey::Instance { service, kind, id }) = keys::parse(&kv.key) {
                *touched.entry((service, id)).or_default() |= kind == InstanceKey::Tombstone && is_put(event);
            }
        }

        let changes = touched.into_iter().map(|(place, deregistered)| {
            let [before, after] = [self, next].map(|mirror| mirror.entries.get(&place)?.instance.clone());
            InstanceChange { service: place.0, id: place.1, before, after, deregistered }
        });
        changes.filter(|change| change.before != change.after).collect()
    }

    pub fn instance(&self, service: &str, id: &str) -> Option<Instance> {
        self.entries.get(&(service.to_owned(), id.to_owned()))?.instance.as_deref().cloned()
    }

    /// Returns copies of the instances, ordered by service and id.
    pub fn instances(&self) -> impl Iterator<Item = Instance> {
        self.after(Place::default()).map(|(_, instance)| Instance::clone(instance))
    }

    /// Returns the instances that follow a place, ordered by service and id.
    pub(super) fn after(&self, place: Place) -> impl Iterator<Item = (&Place, &Arc<Instance>)> {
        let entries = self.entries.range((Bound::Excluded(place), Bound::Unbounded));
        entries.filter_map(|(place, entry)| Some((place, entry.instance.as_ref()?)))
    }

    /// Returns a service's mass-loss protection if it is active.
    pub fn protection(&self, service: &str) -> Option<&Protection> {
        self.protections.get(service)
    }

    /// Returns a service's active protection with the current number of instances that are alive.
    pub(super) fn protection_status(&self, service: &str) -> Option<Protection> {
        let protection = self.protection(service)?;
        let own = self.after((service.to_owned(), String::new())).take_while(|(place, _)| place.0 == service);
        let routable = own.map(|(_, instance)| instance).filter(|instance| instance.routable);

        let receivers = traffic_shares(routable, |instance| instance.weight);
        let alive = receivers.iter().map(|(_, instance)| u32::from(!instance.stale)).sum();
        Some(Protection { alive, ..*protection })
    }

    /// Mirrors an event of a record, an `alive` key or a protection. Other keys do not affect lookups.
    fn set(&mut self, kv: KeyValue, event: EventType) {
        let exists = event == EventType::Put;
        match keys::parse(&kv.key) {
            Some(ParsedKey::Instance { service, kind: InstanceKey::Instance, id }) => {
                let stored = exists.then(|| StoredInstance::decode(kv)).flatten();
                self.change_entry((service, id), |entry| {
                    entry.instance = stored.map(|stored| Arc::new(stored.instance(entry.alive)));
                });
            }
            Some(ParsedKey::Instance { service, kind: InstanceKey::Alive, id }) => {
                self.change_entry((service, id), |entry| {
                    entry.alive = exists;
                    if let Some(instance) = entry.instance.as_mut().map(Arc::make_mut) {
                        instance.stale = !exists && instance.health() != Health::Lost;
                    }
                });
            }
            Some(ParsedKey::Service { service, kind: ServiceKey::Protection }) if exists => {
                self.protections.insert_mut(service, Protection::decode(kv.value).unwrap_or_default());
            }
            Some(ParsedKey::Service { service, kind: ServiceKey::Protection }) => {
                self.protections.remove_mut(&service);
            }
            Some(ParsedKey::Instance { .. } | ParsedKey::Service { .. }) | None => {}
        }
    }

    /// Changes an entry, and drops it once both of its keys are gone.
    fn change_entry(&mut self, place: Place, change: impl FnOnce(&mut MirroredInstance)) {
        let mut entry = self.entries.get(&place).cloned().unwrap_or_default();
        change(&mut entry);

        if entry.alive || entry.instance.is_some() {
            self.entries.insert_mut(place, entry);
        } else {
            self.entries.remove_mut(&place);
        }
    }
}

/// Changes of one or more revisions for a consumer: the latest state of each changed instance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Delta {
    pub revision: i64,
    /// Changes, keyed by service and id.
    entries: BTreeMap<Place, DeltaEntry>,
}

#[derive(Clone, Debug, PartialEq)]
enum DeltaEntry {
    Upsert(Arc<Instance>),
    Removal(removal::Reason),
}

impl Delta {
    /// Returns the changes that concern a consumer with this selector.
    pub fn of<I: Into<Arc<Instance>>>(
        revision: i64,
        changes: Vec<InstanceChange<I>>,
        selector: &InstanceSelector,
    ) -> Delta {
        let entries = changes.into_iter().filter_map(|change| {
            let was_selected = change.before.is_some_and(|before| selects(selector, &before.into()));
            let entry = match change.after.map(Into::into) {
                Some(after) if selects(selector, &after) => DeltaEntry::Upsert(after),
                Some(_) if was_selected => DeltaEntry::Removal(removal::Reason::NotSelected),
                None if was_selected && change.deregistered => {
                    DeltaEntry::Removal(removal::Reason::Deregistered)
                }
                None if was_selected => DeltaEntry::Removal(removal::Reason::Expired),
                Some(_) | None => return None,
            };
            Some(((change.service, change.id), entry))
        });
        Delta { revision, entries: entries.collect() }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the approximate size of the response in bytes.
    pub fn size(&self) -> usize {
        let sizes = self.entries.iter().map(|((service, id), entry)| match entry {
            DeltaEntry::Upsert(instance) => instance.encoded_len(),
            DeltaEntry::Removal(_) => service.len() + id.len(),
        });
        sizes.sum()
    }

    /// Merges the changes of a later revision.
    pub fn join(&mut self, later: Delta) {
        self.revision = later.revision;
        self.entries.extend(later.entries);
    }

    pub fn into_response(self) -> reply::Delta {
        let mut response = reply::Delta { revision: self.revision, ..reply::Delta::default() };
        for ((service, id), entry) in self.entries {
            match entry {
                DeltaEntry::Upsert(instance) => response.upserts.push(Arc::unwrap_or_clone(instance)),
                DeltaEntry::Removal(reason) => {
                    response.removals.push(Removal { service, id, reason: reason.into() })
                }
            }
        }
        response
    }
}

fn is_put(event: &Event) -> bool {
    event.r#type() == EventType::Put
}
