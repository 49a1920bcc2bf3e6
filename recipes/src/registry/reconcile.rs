//! Completes what is due at a service: marks silent instances as lost or starts the protection,
//! ends drains and the protection. Any process may do this. Concurrent attempts are harmless, as
//! each transaction compares what it read.

use tenure_proto::tenure::v1::{InstanceRecord, Protection};

use super::instance::StoredInstance;
use super::keys::{InstanceKey, ServiceKey};
use super::loss::{ServiceCounts, is_mass};
use super::policy::Policy;
use super::projection::PROJECTIONS_MAX;
use super::survey::Survey;
use super::transition::{Freshness, Read, Transition, read, read_these};
use super::{ATTEMPTS, Registry};
use crate::primitives::{Failure, Primitives};

/// Number of instances per transaction: each needs two compares, two writes and one write per
/// projection, and etcd allows 128 operations.
const AT_ONCE: usize = 120 / (2 + PROJECTIONS_MAX);

/// Number of instances per lease that removes them, to limit the size of one revision.
const ONE_LEASE: usize = 15 * AT_ONCE;

/// Change to make to silent instances.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rewrite {
    /// Mark as lost, and remember it for a window.
    Lost,
    /// Mark as lost at the end of the protection.
    GivenUp,
    /// Restore: too many were lost at once.
    TakenBack,
}

/// Leases for how long lost instances stay, and count as recently lost.
#[derive(Clone, Copy, Default)]
struct Leases {
    stay: i64,
    window: i64,
}

impl<P: Primitives> Registry<P> {
    /// Completes transitions at one service until none is due.
    pub async fn reconcile(&self, service: &str) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS {
            match self.reconcile_once(service).await {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // The next read shows whether an unknown transaction was committed. An expired
                // lease is replaced.
                Err(Failure::Unknown(_) | Failure::LeaseUnknown) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::contended(format!("service {service:?} changes faster than it can be read; ask again")))
    }

    /// Checks all services. Called by a process that takes over this duty and does not know what is
    /// due.
    pub async fn reconcile_all(&self) -> Result<(), Failure> {
        let mut services = Vec::new();
        let policies = self.keys.policies("");
        let take = |kv: tenure_proto::mvccpb::KeyValue| services.extend(self.keys.policy_of(&kv.key));
        self.each(&policies, 0, Freshness::Newest, true, take).await?;
        for service in services {
            self.reconcile(&service).await?;
        }
        Ok(())
    }

    /// Completes one transition. Returns whether another check is worthwhile.
    async fn reconcile_once(&self, service: &str) -> Result<bool, Failure> {
        let survey = self.survey(service).await?;
        let drained = survey.drained();
        for id in &drained {
            self.end_drain(service, id).await?;
        }
        if !drained.is_empty() {
            // This may have removed instances, which must not be counted below.
            return Ok(true);
        }
        if let Some(mark) = &survey.projecting {
            self.project(service, mark).await?;
            return Ok(true);
        }
        let unheard = survey.unheard();
        if survey.protection.is_some() {
            return self.reconcile_protected(service, &survey, unheard).await;
        }
        if survey.is_empty() {
            self.forget_if_empty(service).await?;
        }
        if unheard.is_empty() {
            return Ok(false);
        }
        let (_, [policy]) = read_these(&self.primitives, [&self.keys.policy(service)]).await?;
        let policy = Policy::stored(policy.as_ref());
        let standing = survey.standing();
        if is_mass(&standing, &policy) {
            self.protect(service, &standing, &policy).await?;
        } else {
            self.rewrite(service, &unheard, Rewrite::Lost, &policy).await?;
        }
        Ok(true)
    }

    async fn reconcile_protected(
        &self,
        service: &str,
        survey: &Survey,
        unheard: Vec<String>,
    ) -> Result<bool, Failure> {
        let (_, [policy]) = read_these(&self.primitives, [&self.keys.policy(service)]).await?;
        let policy = Policy::stored(policy.as_ref());
        let lost_lately = survey.lost_lately();
        if survey.protection_timer && !lost_lately.is_empty() {
            self.rewrite(service, &lost_lately, Rewrite::TakenBack, &policy).await?;
            return Ok(true);
        }
        if survey.protection_timer && !unheard.is_empty() {
            return Ok(false);
        }
        if !unheard.is_empty() {
            self.rewrite(service, &unheard, Rewrite::GivenUp, &policy).await?;
            return Ok(true);
        }
        let protection = self.keys.service_key(ServiceKey::Protection, service);
        let end = Transition::default()
            .unchanged(&protection, survey.protection.as_ref())
            .delete(&protection)
            .delete(&self.keys.service_key(ServiceKey::ProtectionTimer, service));
        end.attempt(&self.primitives).await?;
        Ok(true)
    }

    async fn protect(&self, service: &str, standing: &ServiceCounts, policy: &Policy) -> Result<(), Failure> {
        let (lease, _) = self.grant(policy.max_protect_s).await?;
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let value = Protection {
            lost: count(standing.lost_lately + standing.unheard),
            instances: count(standing.instances - standing.lost_before),
            since_unix_ms: self.now_unix_ms(),
        };
        let protection = self.keys.service_key(ServiceKey::Protection, service);
        let timer = self.keys.service_key(ServiceKey::ProtectionTimer, service);
        let begin = Transition::default().absent(&protection).put(&protection, &value, 0);
        let begun = begin.put_empty(&timer, lease).attempt(&self.primitives).await?;
        self.give_up(begun.is_none().then_some(lease)).await;
        Ok(())
    }

    /// Changes those of the instances that are still silent, in batches. If anything in a batch has
    /// changed, the next check decides again.
    async fn rewrite(
        &self,
        service: &str,
        ids: &[String],
        how: Rewrite,
        policy: &Policy,
    ) -> Result<(), Failure> {
        for ids in ids.chunks(ONE_LEASE) {
            let leases = match how {
                Rewrite::Lost => {
                    let (stay, _) = self.grant(policy.deregister_after_s).await?;
                    Leases { stay, window: self.grant(policy.window_s).await?.0 }
                }
                Rewrite::GivenUp => {
                    Leases { stay: self.grant(policy.deregister_after_s).await?.0, window: 0 }
                }
                Rewrite::TakenBack => Leases::default(),
            };
            for ids in ids.chunks(AT_ONCE) {
                self.rewrite_some(service, ids, how, leases).await?;
            }
        }
        Ok(())
    }

    async fn rewrite_some(
        &self,
        service: &str,
        ids: &[String],
        how: Rewrite,
        leases: Leases,
    ) -> Result<(), Failure> {
        let keys: Vec<Vec<u8>> =
            ids.iter().map(|id| self.keys.instance_key(InstanceKey::Instance, service, id)).collect();
        let Read { kvs, .. } = read(&self.primitives, &keys, Freshness::Newest).await?;
        let protection = self.keys.service_key(ServiceKey::Protection, service);
        let begun = match how {
            Rewrite::Lost => Transition::default().absent(&protection),
            Rewrite::GivenUp | Rewrite::TakenBack => Transition::default().present(&protection),
        };
        let held = kvs.into_iter().flatten().filter_map(StoredInstance::decode);
        let transition = held.fold(begun, |transition, held| self.rewriting(transition, &held, how, leases));
        let _otherwise_decided_anew = transition.attempt(&self.primitives).await?;
        Ok(())
    }

    fn rewriting(
        &self,
        transition: Transition,
        held: &StoredInstance,
        how: Rewrite,
        leases: Leases,
    ) -> Transition {
        let of = held.registration();
        let key = |kind| self.keys.instance_key(kind, &of.service, &of.id);
        let instance = key(InstanceKey::Instance);
        let alive = key(InstanceKey::Alive);
        let loss = key(InstanceKey::Loss);
        let record = InstanceRecord {
            lost: how != Rewrite::TakenBack,
            health_since_unix_ms: self.now_unix_ms(),
            ..held.record.clone()
        };
        let transition = transition
            .unchanged(&instance, Some(&held.kv))
            .absent(&alive)
            .put(&instance, &record, leases.stay)
            .project(Some(&held.record), Some(&record));
        match how {
            Rewrite::Lost => transition.put_empty(&loss, leases.window),
            Rewrite::GivenUp => transition,
            Rewrite::TakenBack => transition.delete(&loss),
        }
    }
}
