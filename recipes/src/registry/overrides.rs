//! Keeps an operator's drain, maintenance and weight while an instance has no record, so that they
//! apply again when the instance returns.
//!
//! A record that exists is authoritative. The `overrides` key is rewritten on every path by which a
//! record can disappear: when the instance deregisters itself, and whenever a lost record, which
//! expires with its lease, is written. It is read only if there is no record.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{Drain, InstanceOverrides, InstanceRecord};

use super::Registry;
use super::keys::{self, InstanceKey};
use super::validate::WEIGHT_MAX;
use crate::primitives::{Failure, Primitives};
use crate::reads::read_keys;
use crate::step::Step;

/// Time for which the overrides of an absent instance are kept, in seconds. Without a limit, ids
/// that never return would fill the store.
const RETENTION_S: i64 = 30 * 86_400;

/// Returns the settings of a record that belong to the id instead of the process or its host.
pub(super) fn from_record(record: &InstanceRecord) -> InstanceOverrides {
    InstanceOverrides {
        drain: record.drain.clone().filter(|drain| drain.persistent && drain.host.is_empty()),
        maintenance: record.maintenance,
        weight: record.weight,
    }
}

pub(super) fn decode(kv: &KeyValue) -> InstanceOverrides {
    InstanceOverrides::decode(kv.value.clone()).unwrap_or_default()
}

/// Decodes saved overrides. Without its timer, a drain has reached its deadline meanwhile.
pub(super) fn restore(saved: &KeyValue, has_drain_timer: bool) -> InstanceOverrides {
    let mut overrides = decode(saved);
    if !has_drain_timer {
        let staying_out = overrides.drain.filter(|drain| drain.end() == End::StayOut);
        overrides.drain = staying_out.map(|drain| Drain { over: true, ..drain });
    }
    overrides
}

/// Returns the saved overrides without the one that `change` ends, or `None` if it ends none.
pub(super) fn lift(saved: &KeyValue, change: &Change) -> Option<InstanceOverrides> {
    let mut overrides = decode(saved);
    match change {
        Change::Undrain(_) => overrides.drain = None,
        Change::Maintenance(false) => overrides.maintenance = false,
        Change::Weight(weight) if *weight > WEIGHT_MAX => overrides.weight = None,
        Change::Drain(_) | Change::Maintenance(true) | Change::Weight(_) => return None,
    }
    Some(overrides)
}

impl<P: Primitives> Registry<P> {
    /// Adds the write that saves the record's overrides to a step that compares the record.
    /// Returns the lease if one was granted; the caller discards it after a conflict.
    pub(super) async fn save_overrides(
        &self,
        step: &mut Step,
        record: &InstanceRecord,
    ) -> Result<Option<i64>, Failure> {
        let Some(registration) = &record.registration else { return Ok(None) };

        let key = keys::instance_key(InstanceKey::Overrides, &registration.service, &registration.id);
        let overrides = from_record(record);
        if overrides == InstanceOverrides::default() {
            step.delete(key);
            return Ok(None);
        }

        // Reuse the lease, so that an instance that is lost repeatedly leaves no empty ones behind.
        let (_, [saved]) = read_keys(&self.primitives, [&key]).await?;
        if let Some(saved) = saved {
            let is_renewed = self.primitives.keep_alive(saved.lease).await?.is_some();
            if is_renewed {
                step.put(key, &overrides, saved.lease);
                return Ok(None);
            }
        }

        let (lease, _) = self.grant_lease(RETENTION_S).await?;
        step.put(key, &overrides, lease);
        Ok(Some(lease))
    }
}
