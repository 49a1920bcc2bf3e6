//! Drains: an instance receives no new traffic until a deadline, and then stays out, returns or is
//! removed, as the operator chose. The deadline is a lease; any process that notices its end
//! completes the drain.

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::{Drain, Tombstone};

use super::Registry;
use super::instance::StoredInstance;
use super::keys::InstanceKey;
use super::transition::{Transition, read_keys};
use crate::primitives::{Failure, Primitives};

/// Default deadline in seconds.
const DEFAULT_DEADLINE_S: i64 = 300;

/// Starts a drain, unless the same one is in progress. Replaces a different drain, except that a
/// persistent drain yields only to another persistent one.
pub fn begin(drain: &mut Option<Drain>, request: &Drain, unix_ms: i64) {
    // A process that drains itself before it exits must not cut an operator's drain short.
    if drain.as_ref().is_some_and(|active| active.persistent && !request.persistent) {
        return;
    }

    let deadline_s = if request.deadline_s > 0 { request.deadline_s } else { DEFAULT_DEADLINE_S };
    // Compare without the start time, so that a retry does not restart the drain.
    let requested = Drain { deadline_s, over: false, since_unix_ms: 0, ..request.clone() };
    let active = drain.as_ref().map(|drain| Drain { since_unix_ms: 0, ..drain.clone() });
    if active.as_ref() != Some(&requested) {
        *drain = Some(Drain { since_unix_ms: unix_ms, ..requested });
    }
}

impl<P: Primitives> Registry<P> {
    /// Adds the deletion of an instance's drain marker and timer to the transition.
    pub(super) fn without_drain(&self, transition: Transition, service: &str, id: &str) -> Transition {
        transition
            .delete(&self.keys.instance_key(InstanceKey::Draining, service, id))
            .delete(&self.keys.instance_key(InstanceKey::DrainTimer, service, id))
    }

    /// Applies the end action of a drain whose deadline has passed. Returns false if the
    /// transaction conflicted with a concurrent change.
    pub(super) async fn end_drain(&self, service: &str, id: &str) -> Result<bool, Failure> {
        let key = |kind| self.keys.instance_key(kind, service, id);
        let instance_key = key(InstanceKey::Instance);
        let timer_key = key(InstanceKey::DrainTimer);
        let alive_key = key(InstanceKey::Alive);
        let draining_key = key(InstanceKey::Draining);
        let (_, [instance_kv, alive]) = read_keys(&self.primitives, [&instance_key, &alive_key]).await?;

        // The timer's key is on a lease that expires at the deadline.
        let if_expired = |transition: Transition| transition.if_absent(&timer_key);

        let stored = instance_kv.clone().and_then(StoredInstance::decode);
        let drain = stored.as_ref().and_then(|stored| stored.record.drain.clone());
        let (Some(stored), Some(drain)) = (stored, drain) else {
            // The instance is gone, or has returned without the drain, so only the marker remains.
            let cleanup = if_expired(Transition::default())
                .if_unchanged(&instance_key, instance_kv.as_ref())
                .delete(&draining_key);
            let committed = cleanup.commit(&self.primitives).await?;
            return Ok(committed.is_some());
        };

        let mut record = stored.record.clone();
        let transition = match drain.end() {
            End::Deregister => {
                let lease = self.lease_for_tombstone(&stored, alive.is_some()).await?;
                let tombstone = Tombstone { incarnation: stored.incarnation(), by_operator: false };
                let removal = self.remove_transition(&stored, &tombstone, lease);
                if_expired(self.forget(removal, service, id))
            }
            end @ (End::StayOut | End::Return) => {
                // An instance that stays out keeps its drain, marked as over.
                record.drain = (end == End::StayOut).then_some(Drain { over: true, ..drain });
                if_expired(Transition::default())
                    .if_unchanged(&instance_key, Some(&stored.kv))
                    .put(&instance_key, &record, stored.kv.lease)
                    .project(Some(&stored.record), Some(&record))
                    .delete(&draining_key)
            }
        };

        let committed = transition.commit(&self.primitives).await?;
        Ok(committed.is_some())
    }
}
