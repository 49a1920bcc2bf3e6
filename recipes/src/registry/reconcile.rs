//! Completes what is due at a service: marks silent instances as lost or starts the protection,
//! ends drains and the protection. Any process may do this. Concurrent attempts are harmless, as
//! each transaction compares what it read.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{InstanceRecord, Protection};

use super::departures::last_heard_unix_ms;
use super::instance::{StoredInstance, add_failures, is_routable};
use super::inventory::Inventory;
use super::keys::{self, InstanceKey, ParsedKey, ServiceKey};
use super::loss::{ServiceCounts, is_mass_loss};
use super::policy::Policy;
use super::projection::PROJECTIONS_MAX;
use super::{ATTEMPTS_MAX, Registry, projection};
use crate::planted::{self, Bug};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, read_keys};
use crate::step::Step;

/// Number of instances per transaction: each needs two compares, four writes and one write per
/// projection, and etcd allows 128 operations.
const INSTANCES_PER_TXN: usize = 120 / (4 + PROJECTIONS_MAX);

/// Number of instances per lease that removes them, to limit the size of one revision.
const INSTANCES_PER_LEASE: usize = 15 * INSTANCES_PER_TXN;

/// Change to make to silent instances.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rewrite {
    /// Mark as lost, and remember it for a window.
    Lost,
    /// Mark as lost at the end of the protection.
    LostAfterProtection,
    /// Mark as kept by the protection, which also undoes a recent loss.
    Keep,
}

/// Leases for how long lost instances stay, and count as recently lost.
#[derive(Clone, Copy, Default)]
struct Leases {
    retention: i64,
    window: i64,
}

impl<P: Primitives> Registry<P> {
    /// Completes transitions at one service until none is due.
    pub async fn reconcile(&self, service: &str) -> Result<(), Failure> {
        let all_ids = None;
        self.reconcile_instances(service, all_ids).await?;
        self.settle_departures(service).await?;
        self.project_standby(service).await
    }

    /// Completes the transitions that changes of a service's `keys` have made due. The caller must
    /// pass on every change that calls for [`super::ServiceCheck::Ended`], because instances that
    /// `keys` do not name are usually not read.
    pub async fn reconcile_after(&self, service: &str, keys: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        let mut ids = Vec::new();
        for key in keys {
            match keys::parse(key.as_ref()) {
                Some(ParsedKey::Instance { id, .. }) => ids.push(id),
                Some(ParsedKey::Service { .. }) => return self.reconcile(service).await,
                None => {}
            }
        }

        ids.sort_unstable();
        ids.dedup();
        self.reconcile_instances(service, Some(&ids)).await
    }

    /// Completes the transitions of the instances `ids`, or else of all, until none is due.
    async fn reconcile_instances(&self, service: &str, mut ids: Option<&[String]>) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let inventory = match ids {
                Some(ids) => self.inventory_instances(service, ids).await?,
                None => self.inventory(service).await?,
            };
            // Transitions that follow from a full inventory must be checked by another one.
            ids = ids.filter(|_| inventory.is_partial);

            match self.reconcile_once(service, &inventory).await {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // The response was lost or a lease has expired. The next attempt reads the state
                // again and grants new leases.
                Err(Failure::Unknown(_) | Failure::LeaseUnknown) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::contended(format!("too many concurrent changes to service {service:?}; retry")))
    }

    /// Runs the service's next due transition. Returns whether more transitions may be due.
    async fn reconcile_once(&self, service: &str, inventory: &Inventory) -> Result<bool, Failure> {
        // First end the drains whose deadline has passed.
        let drained = inventory.drained();
        for id in &drained {
            self.end_drain(service, id).await?;
        }
        if !drained.is_empty() {
            // This may have removed instances, which must not be counted below.
            return Ok(true);
        }

        if let Some(marker) = &inventory.projecting {
            self.apply_projections(service, marker).await?;
            return Ok(true);
        }

        let silent = inventory.silent();
        if let Some(protection) = &inventory.protection {
            return self.reconcile_protected(service, inventory, protection, silent).await;
        }
        if inventory.is_empty() {
            self.remove_if_empty(service).await?;
        }
        if silent.is_empty() || planted::is(Bug::ForgottenInstance) {
            return Ok(false);
        }

        // Silent instances become lost, unless they are many and too few others are alive.
        let mut policy = self.read_effective_policy(service).await?;
        // Instances that are cut off together expire as far apart as their heartbeats were.
        if policy.extends_window {
            policy.window_s = policy.window_s.max(inventory.ttl_s_max());
        }

        let counts = inventory.counts();
        let evidence = inventory.evidence();
        let needed = evidence.needed(&policy);
        if !inventory.is_partial && is_mass_loss(&counts, &policy) && !evidence.suffices(needed, &policy) {
            self.start_protection(service, &counts, needed, &policy).await?;
        } else {
            self.rewrite(service, &silent, Rewrite::Lost, &policy).await?;
        }
        Ok(true)
    }

    /// Completes one transition during mass-loss protection. Returns whether another may be due.
    async fn reconcile_protected(
        &self,
        service: &str,
        inventory: &Inventory,
        protection: &KeyValue,
        silent: Vec<String>,
    ) -> Result<bool, Failure> {
        let policy = self.read_effective_policy(service).await?;

        // Version 0.2.0 does not store how many instances are needed.
        let stored = Protection::decode(protection.value.clone()).unwrap_or_default();
        let evidence = inventory.evidence();
        let needed = if stored.needed > 0 { stored.needed } else { evidence.needed(&policy) };
        let applies = inventory.protection_timer && !evidence.suffices(needed, &policy);

        // While it applies, recent losses are undone and silent instances stay.
        let unkept = inventory.unkept();
        if applies && !unkept.is_empty() {
            self.rewrite(service, &unkept, Rewrite::Keep, &policy).await?;
            return Ok(true);
        }
        if applies && !silent.is_empty() {
            return Ok(false);
        }

        // Enough instances are alive or the timer has expired, so the silent ones are lost.
        if !silent.is_empty() {
            self.rewrite(service, &silent, Rewrite::LostAfterProtection, &policy).await?;
            return Ok(true);
        }

        // No instance is silent any more, so the protection ends.
        let mut step = Step::default();
        step.require_unchanged(protection.key.clone(), protection.mod_revision);
        step.delete(protection.key.clone());
        step.delete(keys::service_key(ServiceKey::ProtectionTimer, service));
        step.commit(&self.primitives).await?;
        Ok(true)
    }

    /// Reads a service's policy and fills in the defaults.
    async fn read_effective_policy(&self, service: &str) -> Result<Policy, Failure> {
        let (_, [policy_kv]) = read_keys(&self.primitives, [&keys::policy(service)]).await?;
        Ok(Policy::from_stored(policy_kv.as_ref()))
    }

    /// Starts the mass-loss protection and its timer, unless another process already has.
    async fn start_protection(
        &self,
        service: &str,
        counts: &ServiceCounts,
        needed: u32,
        policy: &Policy,
    ) -> Result<(), Failure> {
        let (lease, ttl_s) = self.grant_lease(policy.max_protect_s).await?;
        let since_unix_ms = self.now_unix_ms();
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let value = Protection {
            lost: count(counts.recently_lost + counts.silent),
            instances: count(counts.instances - counts.lost_before),
            since_unix_ms,
            until_unix_ms: since_unix_ms + ttl_s * 1_000,
            needed,
            alive: 0,
        };

        let protection = keys::service_key(ServiceKey::Protection, service);
        let timer = keys::service_key(ServiceKey::ProtectionTimer, service);
        let mut step = Step::default();
        step.require_absent(protection.clone());
        step.put(protection, &value, NO_LEASE);
        step.touch(timer, lease);
        if step.commit(&self.primitives).await?.is_none() {
            self.discard_lease(Some(lease)).await;
        }
        Ok(())
    }

    /// Marks the instances as lost or kept, in batches. A batch that conflicts with a
    /// concurrent change is left to the next reconciliation.
    async fn rewrite(
        &self,
        service: &str,
        ids: &[String],
        action: Rewrite,
        policy: &Policy,
    ) -> Result<(), Failure> {
        // Each group has its own leases, which bounds the number of keys that expire at once.
        for group in ids.chunks(INSTANCES_PER_LEASE) {
            // A kept record does not expire.
            let mut leases = Leases::default();
            if action != Rewrite::Keep {
                (leases.retention, _) = self.grant_lease(policy.deregister_after_s).await?;
            }
            if action == Rewrite::Lost {
                (leases.window, _) = self.grant_lease(policy.window_s).await?;
            }

            for batch in group.chunks(INSTANCES_PER_TXN) {
                self.rewrite_batch(service, batch, action, leases).await?;
            }
        }
        Ok(())
    }

    /// Marks instances as lost or kept, in one transaction. Saves the overrides of lost
    /// instances, which may grant leases. A conflict is not reported.
    async fn rewrite_batch(
        &self,
        service: &str,
        ids: &[String],
        action: Rewrite,
        leases: Leases,
    ) -> Result<(), Failure> {
        let keys = ids.iter().map(|id| keys::instance_key(InstanceKey::Instance, service, id));
        let found = Reads::default().keys(keys).run(&self.primitives, Freshness::Linearizable).await?;

        // The action is valid only if the protection has not started or ended since the decision.
        let protection = keys::service_key(ServiceKey::Protection, service);
        let mut step = Step::default();
        match action {
            Rewrite::Lost => step.require_absent(protection),
            Rewrite::LostAfterProtection | Rewrite::Keep => step.require_present(protection),
        }
        let instances: Vec<_> = found.into_kvs().filter_map(StoredInstance::decode).collect();
        let mut new_leases = Vec::new();
        let mut departures = Vec::new();
        for stored in &instances {
            let before = &stored.record;
            let is_noticed = before.silent || before.lost;
            let noticed_unix_ms = if is_noticed { before.health_since_unix_ms } else { self.now_unix_ms() };

            let record = rewritten(before, action, noticed_unix_ms);
            self.add_rewrite(&mut step, stored, &record, action, leases);
            if action == Rewrite::Keep {
                continue;
            }

            let health_since_unix_ms = last_heard_unix_ms(stored, noticed_unix_ms);
            departures.push(InstanceRecord { health_since_unix_ms, ..record });

            // The record of a lost instance expires, but the operator's settings must outlast it.
            new_leases.push(self.save_overrides(&mut step, &stored.record).await?);
        }
        self.record_departures(&mut step, service, departures).await?;

        let committed = step.commit(&self.primitives).await?;
        if committed.is_none() {
            for lease in new_leases {
                self.discard_lease(lease).await;
            }
        }
        Ok(())
    }

    /// Adds the writes that mark one instance as lost or kept. They require that the record
    /// is unchanged and that the instance has no `alive` key.
    fn add_rewrite(
        &self,
        step: &mut Step,
        stored: &StoredInstance,
        record: &InstanceRecord,
        action: Rewrite,
        leases: Leases,
    ) {
        let registration = stored.registration();
        let key = |kind| keys::instance_key(kind, &registration.service, &registration.id);
        step.require_absent(key(InstanceKey::Alive));
        projection::replace_record(step, stored, record, leases.retention);

        match action {
            Rewrite::Lost => step.touch(key(InstanceKey::Loss), leases.window),
            Rewrite::LostAfterProtection => {}
            Rewrite::Keep => step.delete(key(InstanceKey::Loss)),
        }
    }
}

/// Returns the record of an instance that is marked as lost or kept. A silence counts as one failure,
/// however often it is marked, because its time stays the same.
fn rewritten(before: &InstanceRecord, action: Rewrite, noticed_unix_ms: i64) -> InstanceRecord {
    let lost = action != Rewrite::Keep;
    let failed = lost && before.drain.is_none() && !before.maintenance;

    let mut record = InstanceRecord {
        lost,
        failed,
        silent: !lost,
        health_since_unix_ms: noticed_unix_ms,
        ..before.clone()
    };
    if lost && is_routable(before) {
        add_failures(&mut record, &[noticed_unix_ms]);
    }
    record
}
