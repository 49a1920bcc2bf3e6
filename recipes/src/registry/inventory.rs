//! Determines a service's state. The existence and the leases of its keys show which instances are
//! alive, lost or draining; values are read only to decide about mass-loss protection. A partial
//! inventory reads only some instances, and counts the others.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::mvccpb::KeyValue;

use super::Registry;
use super::instance::StoredInstance;
use super::keys::{self, InstanceKey, ParsedKey, ServiceKey};
use super::lookup::{LATEST, Scan};
use super::loss::{Evidence, ServiceCounts, is_mass_loss};
use super::policy::Policy;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads};

/// The keys of an instance that a partial inventory reads.
const SURVEYED_KEYS: [InstanceKey; 4] =
    [InstanceKey::Instance, InstanceKey::Alive, InstanceKey::Draining, InstanceKey::DrainTimer];
/// Number of instances per read. etcd allows 128 operations.
const INSTANCES_PER_READ: usize = 120 / SURVEYED_KEYS.len();

#[derive(Debug, Default)]
pub struct Inventory {
    /// Only some instances were read. The service has no protection, needs none, and has no
    /// unfinished change of its projections.
    pub is_partial: bool,
    /// Instances by id. The value is true if the record is on a lease that will remove it.
    instances: BTreeMap<String, bool>,
    /// Empty unless values were read.
    records: Vec<StoredInstance>,
    alive: BTreeSet<String>,
    losses: BTreeSet<String>,
    draining: BTreeSet<String>,
    drain_timers: BTreeSet<String>,
    pub protection: Option<KeyValue>,
    pub protection_timer: bool,
    pub projecting: Option<KeyValue>,
}

impl Inventory {
    /// Returns the silent instances that are not marked as lost.
    pub fn silent(&self) -> Vec<String> {
        let silent = self.instances.iter().filter(|(id, lost)| !**lost && !self.alive.contains(*id));
        silent.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the silent and recently lost instances that are not marked as kept. Requires an inventory
    /// that has read values.
    pub fn unkept(&self) -> Vec<String> {
        let unkept = self.candidates().filter(|(stored, is_alive)| !is_alive && !stored.record.silent);
        unkept.map(|(stored, _)| stored.registration().id.clone()).collect()
    }

    /// Returns the records that were not lost before the window, and whether each is alive.
    fn candidates(&self) -> impl Iterator<Item = (&StoredInstance, bool)> {
        self.records.iter().filter_map(|stored| {
            let id = &stored.registration().id;
            (!stored.record.lost || self.losses.contains(id)).then(|| (stored, self.alive.contains(id)))
        })
    }

    /// Returns the draining instances whose deadline has passed.
    pub fn drained(&self) -> Vec<String> {
        self.draining.difference(&self.drain_timers).cloned().collect()
    }

    pub fn counts(&self) -> ServiceCounts {
        let lost = self.instances.values().filter(|lost| **lost).count();
        let recently_lost = self.losses.iter().filter(|id| self.instances.get(*id) == Some(&true)).count();
        ServiceCounts {
            instances: self.instances.len(),
            lost_before: lost - recently_lost,
            recently_lost,
            silent: self.silent().len(),
        }
    }

    /// Returns the evidence for or against a protection. Requires an inventory that has read values.
    pub fn evidence(&self) -> Evidence {
        Evidence::new(self.candidates().map(|(stored, is_alive)| (&stored.record, is_alive)))
    }

    /// Returns the longest TTL of the instances whose values were read.
    pub fn ttl_s_max(&self) -> i64 {
        self.records.iter().map(|stored| stored.record.ttl_s).max().unwrap_or(0)
    }

    pub fn is_empty(&self) -> bool {
        !self.is_partial && self.instances.is_empty()
    }

    fn insert(&mut self, key: ParsedKey, kv: KeyValue) {
        match key {
            ParsedKey::Instance { kind: InstanceKey::Instance, id, .. } => {
                // Only the record of a lost instance has a lease.
                let is_lost = kv.lease != 0;
                self.instances.insert(id, is_lost);
                self.records.extend(StoredInstance::decode(kv));
            }
            ParsedKey::Instance { kind: InstanceKey::Alive, id, .. } => {
                self.alive.insert(id);
            }
            ParsedKey::Instance { kind: InstanceKey::Loss, id, .. } => {
                self.losses.insert(id);
            }
            ParsedKey::Instance { kind: InstanceKey::Draining, id, .. } => {
                self.draining.insert(id);
            }
            ParsedKey::Instance { kind: InstanceKey::DrainTimer, id, .. } => {
                self.drain_timers.insert(id);
            }
            ParsedKey::Service { kind: ServiceKey::Protection, .. } => self.protection = Some(kv),
            ParsedKey::Service { kind: ServiceKey::ProtectionTimer, .. } => self.protection_timer = true,
            ParsedKey::Service { kind: ServiceKey::Projecting, .. } => self.projecting = Some(kv),
            ParsedKey::Instance { kind: InstanceKey::Tombstone | InstanceKey::Overrides, .. }
            | ParsedKey::Service { kind: ServiceKey::Withdrawals | ServiceKey::Standby, .. } => {}
        }
    }
}

impl<P: Primitives> Registry<P> {
    /// Takes stock only of the instances `ids`, each at one revision. Takes stock of the whole service if their
    /// transitions may depend on other instances.
    pub(super) async fn inventory_instances(
        &self,
        service: &str,
        ids: &[String],
    ) -> Result<Inventory, Failure> {
        let mut inventory = Inventory { is_partial: true, ..Inventory::default() };
        for batch in ids.chunks(INSTANCES_PER_READ) {
            let keys_of = |id| SURVEYED_KEYS.map(|kind| keys::instance_key(kind, service, id));
            let reads = batch.iter().map(String::as_str).flat_map(keys_of).fold(Reads::default(), Reads::key);
            for kv in reads.run(&self.primitives, Freshness::Linearizable).await?.into_kvs() {
                if let Some(key) = keys::parse(&kv.key) {
                    inventory.insert(key, kv);
                }
            }
        }

        // Count afterwards, so that the counts include the silent instances found above.
        if self.needs_full_inventory(service).await? { self.inventory(service).await } else { Ok(inventory) }
    }

    /// Returns whether the service is protected, may have to be, or is changing its projections.
    async fn needs_full_inventory(&self, service: &str) -> Result<bool, Failure> {
        let reads = Reads::default()
            .key(keys::policy(service))
            .key(keys::service_key(ServiceKey::Protection, service))
            .key(keys::service_key(ServiceKey::Projecting, service))
            .count(keys::instances(service))
            .count(keys::alive(service));
        let mut found = reads.run(&self.primitives, Freshness::Linearizable).await?;
        let policy = Policy::from_stored(found.take_one().as_ref());
        let [_, 0, 0, instances, alive] = found.counts[..] else { return Ok(true) };

        // In the worst case, no instance that lacks an `alive` key was lost before the window.
        let silent = instances.saturating_sub(alive);
        Ok(is_mass_loss(&ServiceCounts { instances, silent, ..ServiceCounts::default() }, &policy))
    }

    /// Reads all keys of a service at one revision, with their values if it is protected or has
    /// silent instances.
    pub(super) async fn inventory(&self, service: &str) -> Result<Inventory, Failure> {
        let inventory = self.scan_service(service, Scan::KeysOnly).await?;
        if inventory.protection.is_none() && inventory.silent().is_empty() {
            return Ok(inventory);
        }
        self.scan_service(service, Scan::WithValues).await
    }

    async fn scan_service(&self, service: &str, scan: Scan) -> Result<Inventory, Failure> {
        let mut inventory = Inventory::default();
        let range = keys::service(service);
        let collect = |kv: KeyValue| {
            if let Some(key) = keys::parse(&kv.key) {
                inventory.insert(key, kv);
            }
        };

        match self.scan(&range, LATEST, Freshness::Linearizable, scan, collect).await {
            Ok(_) => Ok(inventory),
            Err(Failure::Compacted { .. }) => {
                Err(Failure::contended("a compaction interrupted the read of the service; retry"))
            }
            Err(failure) => Err(failure),
        }
    }
}
