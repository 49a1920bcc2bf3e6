//! Drains: an instance receives no new work until a deadline, and then stays out, returns or is
//! removed, as the operator chose. The deadline is a lease; any process that notices its end
//! completes the drain.

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::{Drain, Tombstone};

use super::Registry;
use super::instance::StoredInstance;
use super::keys::InstanceKey;
use super::transition::{Transition, read_these};
use crate::primitives::{Failure, Primitives};

/// Default deadline in seconds.
const DEADLINE_S: i64 = 300;

/// Starts a drain, unless the same one is in progress.
pub fn begin(drain: &mut Option<Drain>, wanted: &Drain, unix_ms: i64) {
    let deadline_s = if wanted.deadline_s > 0 { wanted.deadline_s } else { DEADLINE_S };
    let asked = Drain { deadline_s, over: false, since_unix_ms: 0, ..wanted.clone() };
    let under_way = drain.as_ref().map(|drain| Drain { since_unix_ms: 0, ..drain.clone() });
    if under_way.as_ref() != Some(&asked) {
        *drain = Some(Drain { since_unix_ms: unix_ms, ..asked });
    }
}

impl<P: Primitives> Registry<P> {
    pub(super) fn without_drain(&self, transition: Transition, service: &str, id: &str) -> Transition {
        transition
            .delete(&self.keys.instance_key(InstanceKey::Draining, service, id))
            .delete(&self.keys.instance_key(InstanceKey::DrainTimer, service, id))
    }

    /// Completes a drain after its deadline. Returns false if the state has changed.
    pub(super) async fn end_drain(&self, service: &str, id: &str) -> Result<bool, Failure> {
        let key = |kind| self.keys.instance_key(kind, service, id);
        let instance = key(InstanceKey::Instance);
        let timer = key(InstanceKey::DrainTimer);
        let alive = key(InstanceKey::Alive);
        let draining = key(InstanceKey::Draining);
        let (_, [held, alive]) = read_these(&self.primitives, [&instance, &alive]).await?;
        let over = |transition: Transition| transition.absent(&timer);
        // Clean up after an instance that is gone, or has returned without the drain.
        let forget = over(Transition::default()).unchanged(&instance, held.as_ref()).delete(&draining);
        let under_way =
            held.and_then(StoredInstance::decode).and_then(|held| Some((held.record.drain.clone()?, held)));
        let Some((drain, held)) = under_way else {
            return Ok(forget.attempt(&self.primitives).await?.is_some());
        };
        let mut record = held.record.clone();
        let transition = match drain.end() {
            End::Deregister => {
                let lease = self.lease_for_tombstone(&held, alive.is_some()).await?;
                let tombstone = Tombstone { incarnation: held.incarnation() };
                over(self.removing(&held, &tombstone, lease))
            }
            end @ (End::StayOut | End::Return) => {
                record.drain = (end == End::StayOut).then_some(Drain { over: true, ..drain });
                over(Transition::default())
                    .unchanged(&instance, Some(&held.kv))
                    .put(&instance, &record, held.kv.lease)
                    .project(Some(&held.record), Some(&record))
                    .delete(&draining)
            }
        };
        Ok(transition.attempt(&self.primitives).await?.is_some())
    }
}
