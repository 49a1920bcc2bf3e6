//! Reads the keys that decide about the registration or deregistration of one instance.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{InstanceOverrides, Tombstone};

use super::instance::StoredInstance;
use super::keys::{self, InstanceKey};
use super::{Registry, overrides};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads};

/// State of one instance at one revision.
pub(super) struct InstanceState {
    pub revision: i64,
    pub stored: Option<StoredInstance>,
    pub alive: Option<KeyValue>,
    pub tombstone: Option<KeyValue>,
    pub policy: Option<KeyValue>,
    pub saved_overrides: Option<KeyValue>,
    pub drain_timer: Option<KeyValue>,
    /// The keys of the drains that its hosts can have, with their values.
    pub host_drains: Vec<(Vec<u8>, Option<KeyValue>)>,
}

impl InstanceState {
    /// Returns the time for which the instance must keep its port open, if no member's DNS names it.
    pub fn shutdown_delay_s(&self) -> i64 {
        super::projection::shutdown_delay_s(&super::policy::decode(self.policy.as_ref()).projections)
    }

    /// Returns the operator's settings, from the record or else from before the instance left.
    pub fn overrides(&self) -> InstanceOverrides {
        match (&self.stored, &self.saved_overrides) {
            (Some(stored), _) => overrides::from_record(&stored.record),
            (None, Some(saved)) => overrides::restore(saved, self.drain_timer.is_some()),
            (None, None) => InstanceOverrides::default(),
        }
    }

    /// Returns the tombstone's incarnation, or 0 without one.
    pub fn tombstone_incarnation(&self) -> i64 {
        let tombstone = self.tombstone.as_ref().and_then(|kv| Tombstone::decode(kv.value.clone()).ok());
        tombstone.unwrap_or_default().incarnation
    }
}

impl<P: Primitives> Registry<P> {
    pub(super) async fn read_instance_state(
        &self,
        service: &str,
        id: &str,
        host_keys: Vec<Vec<u8>>,
    ) -> Result<InstanceState, Failure> {
        let key = |kind| keys::instance_key(kind, service, id);
        let mut keys = vec![
            key(InstanceKey::Instance),
            key(InstanceKey::Alive),
            key(InstanceKey::Tombstone),
            keys::policy(service),
            key(InstanceKey::Overrides),
            key(InstanceKey::DrainTimer),
        ];
        keys.extend_from_slice(&host_keys);

        let found = Reads::default().keys(keys).run(&self.primitives, Freshness::Linearizable).await?;
        let revision = found.revision;
        let mut kvs = found.into_singles();
        let [instance, alive, tombstone, policy, saved_overrides, drain_timer] =
            std::array::from_fn(|_| kvs.next().flatten());
        Ok(InstanceState {
            revision,
            stored: instance.and_then(StoredInstance::decode),
            alive,
            tombstone,
            policy,
            saved_overrides,
            drain_timer,
            host_drains: host_keys.into_iter().zip(kvs).collect(),
        })
    }
}
