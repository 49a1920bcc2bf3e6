//! Maintains the projected keys of standby instances: those with weight 0. Whether they receive
//! traffic depends on the other instances, which the transition of one instance does not read.
//!
//! So such a transition only writes a marker key. While the marker exists, every change of an
//! instance makes the reconciler compare the service's projected keys with the traffic rule.

use std::collections::BTreeMap;

use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::{InstanceRecord, Projection};

use super::instance::{StoredInstance, weight};
use super::keys::{self, ServiceKey};
use super::lookup::{LATEST, Scan};
use super::projection::{self, PROJECTIONS_MAX, projected_keys};
use super::{Registry, policy};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, read_keys};
use crate::step::Step;

/// Number of instances per transaction. etcd allows 128 operations.
const INSTANCES_PER_TXN: usize = 120 / PROJECTIONS_MAX;

impl<P: Primitives> Registry<P> {
    /// Adds the marker to a step that writes `record`, if that instance needs it.
    pub(super) fn mark_standby(&self, step: &mut Step, service: &str, record: &InstanceRecord) {
        if is_standby(record) {
            step.touch(keys::service_key(ServiceKey::Standby, service), NO_LEASE);
        }
    }

    /// Makes the projected keys follow the traffic rule, and creates or deletes the marker.
    pub(super) async fn project_standby(&self, service: &str) -> Result<(), Failure> {
        let marker_key = keys::service_key(ServiceKey::Standby, service);
        let (_, [policy_kv, marker]) =
            read_keys(&self.primitives, [&keys::policy(service), &marker_key]).await?;
        let projections = policy::decode(policy_kv.as_ref()).projections;
        if projections.is_empty() && marker.is_none() {
            return Ok(());
        }

        let mut instances = Vec::new();
        let collect = |kv| instances.extend(StoredInstance::decode(kv));
        let range = keys::instances(service);
        let revision = match self
            .scan(&range, LATEST, Freshness::Linearizable, Scan::WithValues, collect)
            .await
        {
            Err(Failure::Compacted { .. }) => {
                return Err(Failure::contended("a compaction interrupted the read of the instances; retry"));
            }
            result => result?,
        };

        let has_standby = instances.iter().any(|stored| is_standby(&stored.record));
        if marker.is_none() {
            if !has_standby {
                return Ok(());
            }
            let mut step = Step::default();
            step.touch(marker_key.clone(), NO_LEASE);
            step.commit(&self.primitives).await?;
        }

        // The others are still to be rewritten after a change of the projections.
        instances.retain(|stored| stored.record.projections == projections);
        let published = published_keys(&instances, &projections);
        for batch in instances.chunks(INSTANCES_PER_TXN) {
            self.correct_keys(batch, &published, &marker_key).await?;
        }

        if !has_standby {
            let mut step = Step::default();
            step.require_unchanged_since(range, revision);
            step.delete(marker_key);
            step.commit(&self.primitives).await?;
        }
        Ok(())
    }

    /// Writes those keys of `batch` that are `published`, and deletes the others. This includes
    /// instances with a weight, because version 0.2.0 raises a weight without writing the key.
    async fn correct_keys(
        &self,
        batch: &[StoredInstance],
        published: &BTreeMap<Vec<u8>, String>,
        marker_key: &[u8],
    ) -> Result<(), Failure> {
        let keys: Vec<Vec<u8>> =
            batch.iter().flat_map(|stored| projected_keys(&stored.record).into_keys()).collect();
        let current =
            Reads::default().keys(keys.clone()).run(&self.primitives, Freshness::Linearizable).await?;

        let mut step = Step::default();
        for (key, kv) in keys.into_iter().zip(current.into_singles()) {
            let wanted = published.get(&key).cloned();
            if wanted.as_ref().map(String::as_bytes) != kv.as_ref().map(|kv| &kv.value[..]) {
                step.set(key, wanted);
            }
        }
        if step.changes_nothing() {
            return Ok(());
        }

        // Writing the marker causes another pass, in case an instance outside the batch has changed.
        // After a conflict, the conflicting change causes one.
        step.touch(marker_key.to_vec(), NO_LEASE);
        batch.iter().for_each(|stored| stored.require_unchanged(&mut step));
        step.commit(&self.primitives).await.map(drop)
    }
}

fn is_standby(record: &InstanceRecord) -> bool {
    weight(record) == 0 && !record.projections.is_empty()
}

/// Returns the keys and values of the instances that receive traffic. Each projection decides among
/// the instances that have its endpoint.
fn published_keys(instances: &[StoredInstance], projections: &[Projection]) -> BTreeMap<Vec<u8>, String> {
    let mut weighted_keys = Vec::new();
    for StoredInstance { record, .. } in instances {
        weighted_keys.extend(projected_keys(record).into_iter().map(|pair| (pair, weight(record))));
    }

    let mut published = BTreeMap::new();
    for prefix in projections.iter().filter_map(projection::prefix) {
        let candidates = weighted_keys.iter().filter(|((key, _), _)| key.starts_with(&prefix));
        let receivers = traffic_shares(candidates, |(_, weight)| *weight);
        published.extend(receivers.into_iter().map(|(_, (pair, _))| pair.clone()));
    }
    published
}
