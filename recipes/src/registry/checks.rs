//! Decides which changes make it necessary to check a service. Ordinary registrations, heartbeats
//! and deregistrations do so only during a protection, beside standby instances, or after a departure.

use std::collections::{BTreeMap, BTreeSet};

use super::Registry;
use super::keys::{self, InstanceKey, ParsedKey, ServiceKey};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, read_keys};
use crate::step::Step;

/// A check that may be due after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceCheck {
    /// An instance was removed. If it was the last one, the service is removed too.
    Emptied,
    /// An instance has changed or is alive again, which may end the protection.
    Recovered,
    /// An `alive` key or a timer expired, the protection ended, or the projections have changed.
    Ended,
    /// An instance has changed, which may start or end the traffic of those with weight 0.
    Standby,
    /// An instance has changed, which may settle a departure.
    Departed,
}

impl ServiceCheck {
    /// Returns a cheap precondition of the check: a key prefix, and whether keys with it must exist
    /// (true) or must not exist (false). Returns `None` if the check is always necessary.
    pub fn needs(self, service: &str) -> Option<(Vec<u8>, bool)> {
        match self {
            ServiceCheck::Emptied => Some((keys::instances(service).0, false)),
            ServiceCheck::Recovered => Some((keys::service_key(ServiceKey::Protection, service), true)),
            ServiceCheck::Ended => None,
            ServiceCheck::Departed => Some((keys::departures(service).0, true)),
            ServiceCheck::Standby => Some((keys::service_key(ServiceKey::Standby, service), true)),
        }
    }
}

/// Kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    Put,
    Deleted,
}

/// Returns the checks that the key changes of one revision require, by service name.
pub fn affected<'a>(
    events: impl IntoIterator<Item = (&'a [u8], KeyChange)>,
) -> BTreeMap<String, BTreeSet<ServiceCheck>> {
    let mut checks: BTreeMap<String, BTreeSet<ServiceCheck>> = BTreeMap::new();
    let mut removed_instances = BTreeSet::new();
    // Instances whose `alive` key or drain timer was deleted, by expiry or by a removal.
    let mut possibly_expired = Vec::new();

    for (key, change) in events {
        match (keys::parse(key), change) {
            (Some(ParsedKey::Instance { kind: InstanceKey::Alive, service, .. }), KeyChange::Put) => {
                checks.entry(service).or_default().insert(ServiceCheck::Recovered);
            }
            (Some(ParsedKey::Instance { kind: InstanceKey::Instance, service, id }), _) => {
                let due = checks.entry(service.clone()).or_default();
                due.extend([ServiceCheck::Recovered, ServiceCheck::Standby, ServiceCheck::Departed]);
                if change == KeyChange::Deleted {
                    due.insert(ServiceCheck::Emptied);
                    removed_instances.insert((service, id));
                }
            }
            (Some(ParsedKey::Service { kind: ServiceKey::Standby, service }), KeyChange::Put) => {
                checks.entry(service).or_default().insert(ServiceCheck::Standby);
            }
            (
                Some(ParsedKey::Instance { kind: InstanceKey::Alive | InstanceKey::DrainTimer, service, id }),
                KeyChange::Deleted,
            ) => {
                possibly_expired.push((service, id));
            }
            (
                Some(ParsedKey::Service {
                    kind: ServiceKey::Protection | ServiceKey::ProtectionTimer,
                    service,
                }),
                KeyChange::Deleted,
            )
            | (Some(ParsedKey::Service { kind: ServiceKey::Projecting, service }), KeyChange::Put) => {
                checks.entry(service).or_default().insert(ServiceCheck::Ended);
            }
            (Some(_), _) | (None, _) => {}
        }
    }

    // Keys that were deleted together with their instance did not expire.
    let expired = possibly_expired.into_iter().filter(|instance| !removed_instances.contains(instance));
    for (service, _) in expired {
        checks.entry(service).or_default().insert(ServiceCheck::Ended);
    }
    checks
}

impl<P: Primitives> Registry<P> {
    /// Runs one check on a service. Avoids the full scan of [`Registry::reconcile`] where the kind
    /// of check allows.
    pub async fn run_check(&self, service: &str, check: ServiceCheck) -> Result<(), Failure> {
        match check {
            ServiceCheck::Ended => self.reconcile(service).await,
            ServiceCheck::Departed => self.settle_departures(service).await,
            ServiceCheck::Emptied => self.remove_if_empty(service).await,
            ServiceCheck::Recovered => {
                // A recovered instance matters only if it may end a mass-loss protection.
                let protection = keys::service_key(ServiceKey::Protection, service);
                let (_, [protection_kv]) = read_keys(&self.primitives, [&protection]).await?;
                if protection_kv.is_some() { self.reconcile(service).await } else { Ok(()) }
            }
            ServiceCheck::Standby => {
                let marker = keys::service_key(ServiceKey::Standby, service);
                let (_, [marker_kv]) = read_keys(&self.primitives, [&marker]).await?;
                if marker_kv.is_some() { self.project_standby(service).await } else { Ok(()) }
            }
        }
    }

    /// Removes a service if it has no instances and only the default policy.
    pub(super) async fn remove_if_empty(&self, service: &str) -> Result<(), Failure> {
        let policy_key = keys::policy(service);
        let (revision, [policy_kv]) = read_keys(&self.primitives, [&policy_key]).await?;

        // An empty value is the default policy, whose key only serves to list the service.
        if let Some(kv) = policy_kv.filter(|kv| kv.value.is_empty()) {
            // Most calls find instances, and must not grant the lease of the service's record.
            let instances = Reads::default().range(keys::instances(service), 1);
            if instances.run(&self.primitives, Freshness::AtLeast(revision)).await?.take_one().is_some() {
                return Ok(());
            }

            let (from, to) = keys::instances(service);
            let mut step = Step::default();
            self.record_former(&mut step, service, &kv).await?;
            step.require_as_read(policy_key.clone(), Some(&kv));
            step.require_empty(from, to);
            step.delete(policy_key);
            for kind in [
                ServiceKey::Withdrawals,
                ServiceKey::Projecting,
                ServiceKey::Protection,
                ServiceKey::ProtectionTimer,
            ] {
                step.delete(keys::service_key(kind, service));
            }
            // Has no effect if an instance has registered since the read.
            step.commit(&self.primitives).await?;
        }
        Ok(())
    }
}
