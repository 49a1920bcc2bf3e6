//! Builds the state of services' instances from a snapshot and changes. Pure: the same changes give
//! the same state.

use std::collections::BTreeMap;

use prost::Message;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{Event, KeyValue};
use tenure_proto::tenure::v1::watch_instances_response::{self as reply, Removal, removal};
use tenure_proto::tenure::v1::{Instance, InstanceSelector, Protection};

use super::instance::StoredInstance;
use super::keys::{InstanceKey, Keys, ParsedKey, ServiceKey};
use super::loss::Evidence;
use super::selector::selects;
use crate::primitives::Change;

/// Instances of one or more services at a revision.
#[derive(Clone, Debug)]
pub struct Mirror {
    keys: Keys,
    services: BTreeMap<String, BTreeMap<String, MirroredInstance>>,
    protections: BTreeMap<String, Protection>,
}

/// A record and whether its `alive` key exists. Both change independently.
#[derive(Clone, Debug, Default, PartialEq)]
struct MirroredInstance {
    stored: Option<StoredInstance>,
    alive: bool,
}

impl MirroredInstance {
    fn instance(&self) -> Option<Instance> {
        self.stored.as_ref().map(|stored| stored.instance(self.alive))
    }
}

/// Change of one instance in one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceChange {
    pub service: String,
    pub id: String,
    pub before: Option<Instance>,
    pub after: Option<Instance>,
    /// It left a tombstone, so it was removed on purpose.
    pub deregistered: bool,
}

impl Mirror {
    pub(super) fn new(keys: Keys) -> Mirror {
        Mirror { keys, services: BTreeMap::new(), protections: BTreeMap::new() }
    }

    /// Adds a key of the snapshot.
    pub fn load(&mut self, kv: KeyValue) {
        self.put(kv);
    }

    /// Applies one revision and returns the instances whose visible state changed.
    pub fn apply(&mut self, change: &Change) -> Vec<InstanceChange> {
        let mut changes: BTreeMap<(String, String), InstanceChange> = BTreeMap::new();
        for event in &change.events {
            let Some(kv) = &event.kv else { continue };
            if let Some(ParsedKey::Instance { service, kind, id }) = self.keys.parse(&kv.key) {
                // The first event of an instance captures its state before this revision.
                let instance_change = changes.entry((service.clone(), id.clone())).or_insert_with(|| {
                    let before = self.instance(&service, &id);
                    InstanceChange { service, id, before, after: None, deregistered: false }
                });
                instance_change.deregistered |= kind == InstanceKey::Tombstone && is_put(event);
            }

            if is_put(event) {
                self.put(kv.clone());
            } else {
                self.delete(&kv.key);
            }
        }

        for instance_change in changes.values_mut() {
            instance_change.after = self.instance(&instance_change.service, &instance_change.id);
        }
        changes.into_values().filter(|change| change.before != change.after).collect()
    }

    pub fn instance(&self, service: &str, id: &str) -> Option<Instance> {
        self.services.get(service)?.get(id)?.instance()
    }

    /// Returns the instances ordered by service and id.
    pub fn instances(&self) -> impl Iterator<Item = Instance> {
        self.services.values().flat_map(BTreeMap::values).filter_map(MirroredInstance::instance)
    }

    /// Returns a service's mass-loss protection if it is active.
    pub fn protection(&self, service: &str) -> Option<&Protection> {
        self.protections.get(service)
    }

    /// Returns a service's active protection with the current number of instances that are alive.
    pub(super) fn protection_status(&self, service: &str) -> Option<Protection> {
        let protection = self.protection(service)?;
        let entries = self.services.get(service).into_iter().flat_map(BTreeMap::values);
        let instances = entries.filter_map(|entry| Some((&entry.stored.as_ref()?.record, entry.alive)));

        let evidence = Evidence::new(instances.filter(|(record, _)| !record.lost));
        Some(Protection { alive: evidence.alive, ..*protection })
    }

    /// Mirrors a written record, `alive` key or protection. Other keys do not affect lookups.
    fn put(&mut self, kv: KeyValue) {
        match self.keys.parse(&kv.key) {
            Some(ParsedKey::Instance { service, kind: InstanceKey::Instance, id }) => {
                self.entry(service, id).stored = StoredInstance::decode(kv);
            }
            Some(ParsedKey::Instance { service, kind: InstanceKey::Alive, id }) => {
                self.entry(service, id).alive = true
            }
            Some(ParsedKey::Service { service, kind: ServiceKey::Protection }) => {
                let protection = Protection::decode(kv.value).unwrap_or_default();
                self.protections.insert(service, protection);
            }
            Some(ParsedKey::Instance { .. } | ParsedKey::Service { .. }) | None => {}
        }
    }

    /// Mirrors the deletion of a record, an `alive` key or a protection. Ignores other keys.
    fn delete(&mut self, key: &[u8]) {
        match self.keys.parse(key) {
            Some(ParsedKey::Instance {
                service,
                kind: kind @ (InstanceKey::Instance | InstanceKey::Alive),
                id,
            }) => {
                let entry = self.entry(service.clone(), id.clone());
                if kind == InstanceKey::Instance {
                    entry.stored = None;
                } else {
                    entry.alive = false;
                }
                // Drop the entry once both of its keys are gone.
                if *entry == MirroredInstance::default() {
                    self.remove(&service, &id);
                }
            }
            Some(ParsedKey::Service { service, kind: ServiceKey::Protection }) => {
                self.protections.remove(&service);
            }
            Some(ParsedKey::Instance { .. } | ParsedKey::Service { .. }) | None => {}
        }
    }

    fn entry(&mut self, service: String, id: String) -> &mut MirroredInstance {
        self.services.entry(service).or_default().entry(id).or_default()
    }

    fn remove(&mut self, service: &str, id: &str) {
        if let Some(instances) = self.services.get_mut(service) {
            instances.remove(id);
            if instances.is_empty() {
                self.services.remove(service);
            }
        }
    }
}

/// Changes of one or more revisions for a consumer: the latest state of each changed instance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Delta {
    pub revision: i64,
    /// Changes, keyed by service and id.
    entries: BTreeMap<(String, String), DeltaEntry>,
}

#[derive(Clone, Debug, PartialEq)]
enum DeltaEntry {
    Upsert(Box<Instance>),
    Removal(removal::Reason),
}

impl Delta {
    /// Returns the changes that concern a consumer with this selector.
    pub fn of(revision: i64, changes: Vec<InstanceChange>, selector: &InstanceSelector) -> Delta {
        let is_selected = |instance: &Instance| selects(selector, instance);
        let entries = changes.into_iter().filter_map(|change| {
            let was_selected = change.before.as_ref().is_some_and(is_selected);
            let entry = match change.after {
                Some(after) if is_selected(&after) => DeltaEntry::Upsert(Box::new(after)),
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

    /// Merges the changes of a later revision.
    pub fn join(&mut self, later: Delta) {
        self.revision = later.revision;
        self.entries.extend(later.entries);
    }

    pub fn into_response(self) -> reply::Delta {
        let mut response = reply::Delta { revision: self.revision, ..reply::Delta::default() };
        for ((service, id), entry) in self.entries {
            match entry {
                DeltaEntry::Upsert(instance) => response.upserts.push(*instance),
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
