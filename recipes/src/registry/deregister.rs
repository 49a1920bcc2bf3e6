//! Deregisters instances, and leaves tombstones that reject delayed registrations.

use tenure_proto::tenure::v1::deregister_response::Outcome;
use tenure_proto::tenure::v1::{DeregisterRequest, DeregisterResponse, Health, InstanceRecord, Tombstone};

use super::instance::{self, StoredInstance};
use super::instance_state::InstanceState;
use super::keys::{self, InstanceKey};
use super::policy::Policy;
use super::{Attempts, Registry, projection, stops, validate};
use crate::attempt::Attempt;
use crate::primitives::{Failure, Primitives, has_space};
use crate::reads::header;
use crate::refusal::Error;
use crate::step::Step;

impl<P: Primitives> Registry<P> {
    /// Removes an instance. Leaves a tombstone, so that a delayed registration cannot bring the
    /// instance back.
    pub async fn deregister(&self, request: DeregisterRequest) -> Result<DeregisterResponse, Error> {
        validate::deregister(&request)?;

        let mut attempts = Attempts::default();
        loop {
            match self.try_deregister(&request).await {
                Ok(Attempt::Done(response)) => return Ok(response),
                Ok(Attempt::Retry) => attempts.record_conflict()?,
                // The tombstone's lease has just expired, or the response was lost.
                Err(failure @ (Failure::LeaseUnknown | Failure::Unknown(_))) => {
                    attempts.record_failure(failure)?
                }
                Err(failure) => return Err(failure.into()),
            }
        }
    }

    /// Reads the instance and makes one attempt to replace it with a tombstone.
    async fn try_deregister(
        &self,
        request: &DeregisterRequest,
    ) -> Result<Attempt<DeregisterResponse>, Failure> {
        let state = self.read_instance_state(&request.service, &request.id, Vec::new()).await?;
        let respond = |revision, outcome: Outcome| DeregisterResponse {
            header: header(revision),
            outcome: outcome.into(),
            shutdown_delay_s: state.shutdown_delay_s(),
        };

        let Some(stored) = &state.stored else {
            let Some(revision) = self.deregister_absent(request, &state).await? else {
                return Ok(Attempt::Retry);
            };
            return Ok(Attempt::Done(respond(revision, Outcome::Deregistered)));
        };

        // An operator passes the incarnation 0, which matches any instance.
        let is_operator = request.incarnation == 0;
        if !is_operator && stored.incarnation() > request.incarnation {
            return Ok(Attempt::Done(respond(state.revision, Outcome::Superseded)));
        }

        // The new tombstone must reject every incarnation seen so far.
        let incarnation = stored.incarnation().max(request.incarnation).max(state.tombstone_incarnation());
        let lease = self.lease_for_tombstone(stored, state.alive.is_some()).await?;
        let tombstone = Tombstone { incarnation, by_operator: is_operator };
        let mut step = Step::default();
        self.remove(&mut step, stored, &tombstone, lease);

        // An operator removes the id with its settings. A process that leaves may return.
        let overrides_lease = if is_operator {
            self.forget(&mut step, &request.service, &request.id);
            None
        } else {
            let record = &stored.record;
            let departure = departure(record, &request.failure, self.now_unix_ms());
            if stops::is_in_service(record) && !departure.failed {
                self.record_stop(&mut step, &request.service, request.finished).await?;
            }
            self.record_departures(&mut step, &request.service, vec![departure]).await?;
            self.save_overrides(&mut step, record).await?
        };
        let Some(revision) = step.commit(&self.primitives).await? else {
            self.discard_lease(overrides_lease).await;
            return Ok(Attempt::Retry);
        };
        Ok(Attempt::Done(respond(revision, Outcome::Deregistered)))
    }

    /// Deregisters an instance without a record. Returns the revision, or `None` after a conflict.
    async fn deregister_absent(
        &self,
        request: &DeregisterRequest,
        state: &InstanceState,
    ) -> Result<Option<i64>, Failure> {
        let instance_key = keys::instance_key(InstanceKey::Instance, &request.service, &request.id);
        let mut step = Step::default();
        step.require_absent(instance_key);

        // An operator, who passes the incarnation 0, also removes the saved overrides and a departure.
        if request.incarnation == 0 {
            self.forget(&mut step, &request.service, &request.id);
            let committed = step.commit(&self.primitives).await?;
            if committed.is_some() {
                self.discard_lease(state.saved_overrides.as_ref().map(|saved| saved.lease)).await;
            }
            return Ok(committed);
        }
        // Nothing to write: a tombstone covers this incarnation. A full store refuses a delayed
        // registration without a tombstone.
        let is_covered = state.tombstone_incarnation() >= request.incarnation;
        if is_covered || !has_space(&self.primitives).await? {
            return Ok(Some(state.revision));
        }

        // A registration may still be in flight, so leave a tombstone that rejects it.
        let policy = Policy::from_stored(state.policy.as_ref());
        let (lease, _) = self.grant_lease(policy.ttl_s).await?;
        let tombstone = keys::instance_key(InstanceKey::Tombstone, &request.service, &request.id);
        step.require_as_read(tombstone.clone(), state.tombstone.as_ref());
        step.put(tombstone, &Tombstone { incarnation: request.incarnation, by_operator: false }, lease);
        step.commit(&self.primitives).await
    }

    /// Adds the deletion of the keys that would outlast an instance's record.
    pub(super) fn forget(&self, step: &mut Step, service: &str, id: &str) {
        step.delete(keys::instance_key(InstanceKey::Overrides, service, id));
        step.delete(keys::instance_key(InstanceKey::DrainTimer, service, id));
        step.delete(keys::departure(service, id));
        step.delete(keys::losses(service));
        step.delete(keys::stop(service));
    }

    /// Returns a lease for the tombstone. The instance's own lease can be reused, as no one renews
    /// it any more. Renews a reused lease, and otherwise grants a new one.
    pub(super) async fn lease_for_tombstone(
        &self,
        stored: &StoredInstance,
        alive: bool,
    ) -> Result<i64, Failure> {
        if alive && stored.has_own_lease() {
            let is_renewed = self.primitives.keep_alive(stored.record.lease).await?.is_some();
            if is_renewed {
                return Ok(stored.record.lease);
            }
        }

        let (lease, _) = self.grant_lease(stored.record.ttl_s).await?;
        Ok(lease)
    }

    /// Makes `step` delete an instance and leave a tombstone.
    pub(super) fn remove(&self, step: &mut Step, stored: &StoredInstance, tombstone: &Tombstone, lease: i64) {
        let registration = stored.registration();
        let key = |kind| keys::instance_key(kind, &registration.service, &registration.id);
        stored.require_unchanged(step);
        step.put(key(InstanceKey::Tombstone), tombstone, lease);
        for kind in [InstanceKey::Instance, InstanceKey::Alive, InstanceKey::Loss, InstanceKey::Draining] {
            step.delete(key(kind));
        }

        // A persistent drain continues on its timer if the instance returns.
        if !stored.record.drain.as_ref().is_some_and(|drain| drain.persistent) {
            step.delete(key(InstanceKey::DrainTimer));
        }
        projection::project(step, Some(&stored.record), None);
    }
}

/// Returns the departure of an instance whose process leaves, after a `failure` unless that is empty.
fn departure(record: &InstanceRecord, failure: &str, now_unix_ms: i64) -> InstanceRecord {
    let is_withdrawn = record.drain.is_some() || record.maintenance;
    let was_failing = record.health() == Health::Critical && !instance::is_starting(record);
    let mut departure = InstanceRecord {
        failed: !is_withdrawn && (was_failing || !failure.is_empty()),
        health_since_unix_ms: if was_failing && !is_withdrawn {
            record.health_since_unix_ms
        } else {
            now_unix_ms
        },
        ..record.clone()
    };

    if departure.failed && !failure.is_empty() {
        departure.set_health(Health::Critical);
        failure.clone_into(&mut departure.note);
        if instance::is_routable(record) {
            instance::add_failures(&mut departure, &[now_unix_ms]);
        }
    }
    departure
}
