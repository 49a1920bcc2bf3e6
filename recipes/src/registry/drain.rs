//! Drains: an instance receives no new traffic until a deadline, and then stays out, returns or is
//! removed, as the operator chose. The deadline is a lease; any process that notices its end
//! completes the drain.

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::{Drain, Tombstone};

use super::instance::StoredInstance;
use super::keys::{self, InstanceKey};
use super::{Registry, projection};
use crate::primitives::{Failure, Primitives};
use crate::reads::read_keys;
use crate::step::Step;

/// Default deadline in seconds.
const DEFAULT_DEADLINE_S: i64 = 300;

/// Starts a drain, unless the same one is in progress. Replaces a different drain, except that a
/// persistent drain yields only to another persistent one.
pub fn begin(drain: &mut Option<Drain>, request: &Drain, for_host: bool, unix_ms: i64) {
    // A process that drains itself before it exits must not cut an operator's drain short.
    if drain.as_ref().is_some_and(|active| active.persistent && !request.persistent) {
        return;
    }

    let deadline_s = if request.deadline_s > 0 { request.deadline_s } else { DEFAULT_DEADLINE_S };
    // A drain that ends by itself would return the instance to a host that is still drained.
    let own = !for_host && request.persistent && request.host.is_empty() && request.end() != End::Return;
    // Compare without the start time, so that a retry does not restart the drain.
    let requested = Drain { deadline_s, own, over: false, since_unix_ms: 0, ..request.clone() };
    let active = drain.as_ref().map(|drain| Drain { since_unix_ms: 0, ..drain.clone() });
    if active.as_ref() != Some(&requested) {
        *drain = Some(Drain { since_unix_ms: unix_ms, ..requested });
    }
}

impl<P: Primitives> Registry<P> {
    /// Adds the deletion of an instance's drain marker and timer to `step`.
    pub(super) fn remove_drain(&self, step: &mut Step, service: &str, id: &str) {
        step.delete(keys::instance_key(InstanceKey::Draining, service, id));
        step.delete(keys::instance_key(InstanceKey::DrainTimer, service, id));
    }

    /// Applies the end action of a drain whose deadline has passed. Returns false if the
    /// transaction conflicted with a concurrent change.
    pub(super) async fn end_drain(&self, service: &str, id: &str) -> Result<bool, Failure> {
        let key = |kind| keys::instance_key(kind, service, id);
        let instance_key = key(InstanceKey::Instance);
        let alive_key = key(InstanceKey::Alive);
        let draining_key = key(InstanceKey::Draining);
        let (_, [instance_kv, alive]) = read_keys(&self.primitives, [&instance_key, &alive_key]).await?;

        // The timer's key is on a lease that expires at the deadline.
        let mut step = Step::default();
        step.require_absent(key(InstanceKey::DrainTimer));

        let stored = instance_kv.clone().and_then(StoredInstance::decode);
        let drain = stored.as_ref().and_then(|stored| stored.record.drain.clone());
        let (Some(stored), Some(drain)) = (stored, drain) else {
            // The instance is gone, or has returned without the drain, so only the marker remains.
            step.require_as_read(instance_key, instance_kv.as_ref());
            step.delete(draining_key);
            return Ok(step.commit(&self.primitives).await?.is_some());
        };

        let mut record = stored.record.clone();
        match drain.end() {
            End::Deregister => {
                let lease = self.lease_for_tombstone(&stored, alive.is_some()).await?;
                let tombstone = Tombstone { incarnation: stored.incarnation(), by_operator: false };
                self.remove(&mut step, &stored, &tombstone, lease);
                self.forget(&mut step, service, id);
            }
            end @ (End::StayOut | End::Return) => {
                // An instance that stays out keeps its drain, marked as over.
                record.drain = (end == End::StayOut).then_some(Drain { over: true, ..drain });
                projection::replace_record(&mut step, &stored, &record, stored.kv.lease);
                step.delete(draining_key);
            }
        }
        Ok(step.commit(&self.primitives).await?.is_some())
    }
}
