//! Applies a change of a service's projections to its instances in batches. The policy and a marker
//! key are written first, so that any process can continue after an interruption.

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{InstanceRecord, Projection};

use super::Registry;
use super::instance::StoredInstance;
use super::keys::{self, ServiceKey};
use super::lookup::{LATEST, Scan};
use super::policy;
use super::projection::{self, PROJECTIONS_MAX};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, read_keys};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// Number of instances per transaction: each is written, loses old keys and gets new ones.
const INSTANCES_PER_TXN: usize = 120 / (1 + 2 * PROJECTIONS_MAX);
/// Number of keys per read transaction.
const KEYS_PER_READ: usize = 100;

impl<P: Primitives> Registry<P> {
    /// Rewrites the instances whose projections differ from the service's policy. If every batch
    /// commits, deletes `marker`, the key that flags the change as unfinished.
    pub(super) async fn apply_projections(&self, service: &str, marker: &KeyValue) -> Result<(), Failure> {
        let policy_key = keys::policy(service);
        let marker_key = keys::service_key(ServiceKey::Projecting, service);
        let (_, [policy]) = read_keys(&self.primitives, [&policy_key]).await?;
        let projections = policy::decode(policy.as_ref()).projections;

        let mut outdated = Vec::new();
        let collect = |kv| {
            let stored = StoredInstance::decode(kv);
            outdated.extend(stored.filter(|stored| stored.record.projections != projections));
        };
        let range = keys::instances(service);
        match self.scan(&range, LATEST, Freshness::Linearizable, Scan::WithValues, collect).await {
            // The marker remains, so the next reconciliation retries.
            Err(Failure::Compacted { .. }) => return Ok(()),
            result => result?,
        };

        let mut unchanged_policy = Step::default();
        unchanged_policy.require_as_read(policy_key, policy.as_ref());
        let mut all_updated = true;
        for batch in outdated.chunks(INSTANCES_PER_TXN) {
            let mut step = unchanged_policy.clone();
            for stored in batch {
                let record = InstanceRecord { projections: projections.clone(), ..stored.record.clone() };
                projection::replace_record(&mut step, stored, &record, stored.kv.lease);
            }
            let committed = step.commit(&self.primitives).await?;
            all_updated &= committed.is_some();
        }

        if all_updated {
            let mut step = unchanged_policy;
            step.require_as_read(marker_key.clone(), Some(marker));
            step.delete(marker_key);
            // After a conflict the marker remains, and the next check retries.
            step.commit(&self.primitives).await?;
        }
        Ok(())
    }

    /// Checks that `projections` overlap with no other service's projections. Returns the revision
    /// of the check, or `None` if the caller must retry. Finishes other services' pending changes
    /// of projections, in which case a retry is necessary.
    pub(super) async fn check_no_overlap(
        &self,
        service: &str,
        projections: &[Projection],
    ) -> Result<Option<i64>, Error> {
        let mut others = Vec::new();
        let collect = |kv: KeyValue| {
            if let Some(name) = keys::parse_policy_key(&kv.key)
                && name != service
            {
                others.push((name, policy::decode(Some(&kv)).projections));
            }
        };
        let range = keys::policies("");
        let scanned = self.scan(&range, LATEST, Freshness::Linearizable, Scan::WithValues, collect).await;
        let revision = match scanned {
            Err(Failure::Compacted { .. }) => return Ok(None),
            result => result?,
        };

        for (name, other_projections) in &others {
            let overlaps = |candidate: &&Projection| {
                other_projections.iter().any(|other| projection::overlap(candidate, other))
            };
            if let Some(overlapping) = projections.iter().find(overlaps) {
                let prefix = projection::prefix(overlapping).unwrap_or_default();
                let prefix = String::from_utf8_lossy(&prefix);
                let text = format!(
                    "projection prefix {prefix:?} overlaps a projection of service {name:?}; choose another prefix"
                );
                return Err(Refusal::new(Reason::PolicyConflict, text).into());
            }
        }

        // A service whose projections are changing may still have keys under its old prefixes.
        for batch in others.chunks(KEYS_PER_READ) {
            let names: Vec<&str> = batch.iter().map(|(name, _)| name.as_str()).collect();
            let changing = self.find_changing_projections(&names).await?;
            for name in &changing {
                self.reconcile(name).await?;
            }
            if !changing.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(revision))
    }

    /// Returns those of `services` that have an unfinished change of their projections. Reads all
    /// markers in one transaction, so pass at most [`KEYS_PER_READ`] services.
    async fn find_changing_projections<'a>(&self, services: &[&'a str]) -> Result<Vec<&'a str>, Failure> {
        debug_assert!(services.len() <= KEYS_PER_READ);
        let keys = services.iter().map(|service| keys::service_key(ServiceKey::Projecting, service));
        let markers = Reads::default().keys(keys).run(&self.primitives, Freshness::Linearizable).await?;

        let changing = services.iter().zip(markers.into_singles()).filter(|(_, marker)| marker.is_some());
        Ok(changing.map(|(service, _)| *service).collect())
    }
}
