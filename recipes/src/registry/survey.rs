//! Determines a service's state without reading values. The existence and the leases of its keys
//! show which instances are alive, lost or draining.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::mvccpb::KeyValue;

use super::Registry;
use super::keys::{InstanceKey, ParsedKey, ServiceKey};
use super::lookup::{LATEST, Scan};
use super::loss::ServiceCounts;
use super::transition::Freshness;
use crate::primitives::{Failure, Primitives};

#[derive(Debug, Default)]
pub struct Survey {
    /// Instances by id. The value is true if the record is on a lease that will remove it.
    instances: BTreeMap<String, bool>,
    alive: BTreeSet<String>,
    losses: BTreeSet<String>,
    draining: BTreeSet<String>,
    drain_timers: BTreeSet<String>,
    pub protection: Option<KeyValue>,
    pub protection_timer: bool,
    pub projecting: Option<KeyValue>,
}

impl Survey {
    /// Returns the silent instances that are not marked as lost.
    pub fn silent(&self) -> Vec<String> {
        let silent = self.instances.iter().filter(|(id, lost)| !**lost && !self.alive.contains(*id));
        silent.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the instances marked as lost within the last window.
    pub fn recently_lost(&self) -> Vec<String> {
        let lost = self.instances.iter().filter(|(id, lost)| **lost && self.losses.contains(*id));
        lost.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the draining instances whose deadline has passed.
    pub fn drained(&self) -> Vec<String> {
        self.draining.difference(&self.drain_timers).cloned().collect()
    }

    pub fn counts(&self) -> ServiceCounts {
        let lost = self.instances.values().filter(|lost| **lost).count();
        let recently_lost = self.recently_lost().len();
        ServiceCounts {
            instances: self.instances.len(),
            lost_before: lost - recently_lost,
            recently_lost,
            silent: self.silent().len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.instances.is_empty()
    }

    fn insert(&mut self, key: ParsedKey, kv: KeyValue) {
        match key {
            ParsedKey::Instance { kind: InstanceKey::Instance, id, .. } => {
                // Only the record of a lost instance has a lease.
                let is_lost = kv.lease != 0;
                self.instances.insert(id, is_lost);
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
            | ParsedKey::Service { kind: ServiceKey::Withdrawals, .. } => {}
        }
    }
}

impl<P: Primitives> Registry<P> {
    /// Reads all keys of a service at one revision, without their values.
    pub(super) async fn survey(&self, service: &str) -> Result<Survey, Failure> {
        let mut survey = Survey::default();
        let range = self.keys.service(service);
        let collect = |kv: KeyValue| {
            if let Some(key) = self.keys.parse(&kv.key) {
                survey.insert(key, kv);
            }
        };

        match self.scan(&range, LATEST, Freshness::Linearizable, Scan::KeysOnly, collect).await {
            Ok(_) => Ok(survey),
            Err(Failure::Compacted { .. }) => {
                Err(Failure::contended("a compaction interrupted the read of the service; retry"))
            }
            Err(failure) => Err(failure),
        }
    }
}
