//! Applies a change of a service's projections to its instances in batches. The policy and a marker
//! key are written first, so that any process can continue after an interruption.

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{InstanceRecord, Projection};

use super::Registry;
use super::instance::StoredInstance;
use super::keys::{InstanceKey, ServiceKey};
use super::policy;
use super::projection::{self, PROJECTIONS_MAX};
use super::transition::{Freshness, Read, Transition, read, read_these};
use crate::primitives::{Failure, Primitives};
use crate::refusal::{Error, Reason, Refusal};

/// Number of instances per transaction: each is written, loses old keys and gets new ones.
const AT_ONCE: usize = 120 / (1 + 2 * PROJECTIONS_MAX);
/// Number of keys per read transaction.
const READ_AT_ONCE: usize = 100;

impl<P: Primitives> Registry<P> {
    /// Updates all instances once, and deletes the marker when all match the policy.
    pub(super) async fn project(&self, service: &str, mark: &KeyValue) -> Result<(), Failure> {
        let policy_key = self.keys.policy(service);
        let mark_key = self.keys.service_key(ServiceKey::Projecting, service);
        let (_, [policy]) = read_these(&self.primitives, [&policy_key]).await?;
        let wanted = policy::decoded(policy.as_ref()).projections;
        let mut behind = Vec::new();
        let take =
            |kv| behind.extend(StoredInstance::decode(kv).filter(|held| held.record.projections != wanted));
        match self.each(&self.keys.instances(service), 0, Freshness::Newest, false, take).await {
            // The next check starts again.
            Err(Failure::Compacted { .. }) => return Ok(()),
            read => read?,
        };
        let as_policy_says = || Transition::default().unchanged(&policy_key, policy.as_ref());
        let mut all = true;
        for some in behind.chunks(AT_ONCE) {
            let transition = some.iter().fold(as_policy_says(), |transition, held| {
                let of = held.registration();
                let key = self.keys.instance_key(InstanceKey::Instance, &of.service, &of.id);
                let record = InstanceRecord { projections: wanted.clone(), ..held.record.clone() };
                let transition = transition.unchanged(&key, Some(&held.kv)).put(&key, &record, held.kv.lease);
                transition.project(Some(&held.record), Some(&record))
            });
            all &= transition.attempt(&self.primitives).await?.is_some();
        }
        if all {
            let done = as_policy_says().unchanged(&mark_key, Some(mark)).delete(&mark_key);
            let _otherwise_again = done.attempt(&self.primitives).await?;
        }
        Ok(())
    }

    /// Returns the revision at which these projections do not overlap with another service's,
    /// including those being removed. `None` if another attempt may succeed.
    pub(super) async fn clear_of_others(
        &self,
        service: &str,
        projections: &[Projection],
    ) -> Result<Option<i64>, Error> {
        let mut others = Vec::new();
        let take = |kv: KeyValue| {
            let name = self.keys.policy_of(&kv.key).filter(|name| name != service);
            others.extend(name.map(|name| (name, policy::decoded(Some(&kv)).projections)));
        };
        let read_at = match self.each(&self.keys.policies(""), 0, Freshness::Newest, false, take).await {
            Err(Failure::Compacted { .. }) => return Ok(None),
            read => read?,
        };
        for (name, theirs) in &others {
            let meets = |one: &&Projection| theirs.iter().any(|other| projection::overlap(one, other));
            if let Some(met) = projections.iter().find(meets) {
                let prefix = projection::prefix(met).unwrap_or_default();
                let prefix = String::from_utf8_lossy(&prefix);
                let text =
                    format!("a projection to {prefix:?} meets one of service {name:?}; choose another");
                return Err(Refusal::new(Reason::PolicyConflict, text).into());
            }
        }
        for others in others.chunks(READ_AT_ONCE) {
            let marks = others.iter().map(|(name, _)| self.keys.service_key(ServiceKey::Projecting, name));
            let marks: Vec<Vec<u8>> = marks.collect();
            let Read { kvs, .. } = read(&self.primitives, &marks, Freshness::Newest).await?;
            let changing = others.iter().zip(kvs).filter(|(_, mark)| mark.is_some());
            let changing: Vec<&str> = changing.map(|((name, _), _)| name.as_str()).collect();
            for name in &changing {
                self.reconcile(name).await?;
            }
            if !changing.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(read_at))
    }
}
