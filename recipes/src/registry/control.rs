//! Operations for operators: drain, maintenance and weight of an instance; policy and mass-loss
//! protection of a service.

use std::collections::BTreeSet;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::range::key_after;
use tenure_proto::tenure::v1::set_instance_request::{Change, Condition};
use tenure_proto::tenure::v1::set_instance_response::Outcome;
use tenure_proto::tenure::v1::{
    EndProtectionRequest, EndProtectionResponse, Instance, InstanceOverrides, InstanceRecord, ServicePolicy,
    SetInstanceRequest, SetInstanceResponse, SetServicePolicyRequest, SetServicePolicyResponse,
    set_service_policy_response,
};

use super::former;
use super::instance::{self, StoredInstance};
use super::keys::{self, InstanceKey, ServiceKey};
use super::limited_policy::IF_ABSENT;
use super::lookup::KEYS_PER_READ;
use super::policy::{self, Policy};
use super::stops::is_in_service;
use super::validate::{self, WEIGHT_MAX};
use super::{Attempts, Registry, drain, overrides, projection};
use crate::attempt::Attempt;
use crate::check;
use crate::pager::Pager;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{header, range_request, read_keys};
use crate::refusal::{Error, Reason};
use crate::step::Step;

/// State of one instance at one revision.
struct InstanceState {
    revision: i64,
    stored: StoredInstance,
    alive: bool,
    policy: Policy,
    /// Written by every operation that takes an instance out, so that two concurrent ones cannot
    /// both find enough instances left.
    withdrawals: Option<KeyValue>,
}

impl<P: Primitives> Registry<P> {
    /// Changes an instance's drain, maintenance flag or weight.
    pub async fn set_instance(&self, request: SetInstanceRequest) -> Result<SetInstanceResponse, Error> {
        let change = validate::set_instance(&request)?;

        let mut attempts = Attempts::default();
        loop {
            match self.try_set_instance(&request, change).await {
                Ok(Attempt::Done(response)) => return Ok(response),
                Ok(Attempt::Retry) => attempts.record_conflict()?,
                // The lease of a lost instance's record has just expired, or the result is unknown.
                // The next read shows the outcome.
                Err(failure @ (Failure::LeaseUnknown | Failure::Unknown(_))) => {
                    attempts.record_failure(failure)?
                }
                Err(failure) => return Err(failure.into()),
            }
        }
    }

    /// Reads the instance and makes one attempt to apply `change`. If the instance has no record,
    /// the change can only end a saved override.
    async fn try_set_instance(
        &self,
        request: &SetInstanceRequest,
        change: &Change,
    ) -> Result<Attempt<SetInstanceResponse>, Failure> {
        let (revision, found) = self.read_control_state(&request.service, &request.id).await?;
        let Some(state) = found else { return self.try_lift_override(request, change).await };
        let InstanceState { stored, alive, .. } = &state;
        let current = stored.instance(*alive);

        let mut record = stored.record.clone();
        let keeps_own_drain = request.for_host && record.drain.as_ref().is_some_and(|drain| drain.own);
        if !keeps_own_drain {
            self.apply_change(&mut record, change, request.for_host);
        }
        // Checked before `if_revision`, so that the retry of a committed request succeeds.
        let is_unchanged = record == stored.record;
        // Such an undrain is written even so, because a drain for this revision may still arrive.
        let is_fence = request.if_revision == 1 && matches!(change, Change::Undrain(_));
        if is_unchanged && !is_fence {
            return Ok(Attempt::Done(response_with_instance(revision, Outcome::Set, current)));
        }
        if !is_unchanged && !meets_condition(stored, request) {
            return Ok(Attempt::Done(response_with_instance(revision, Outcome::Changed, current)));
        }

        // Taking an instance out of service must leave at least `min_available` routable instances.
        let withdraws = current.routable && (record.drain.is_some() || record.maintenance);
        let checks_minimum = withdraws && state.policy.min_available > 0 && !request.force;
        if checks_minimum {
            let routable = self.count_other_routable(&request.service, &state).await?;
            if routable < state.policy.min_available {
                let refused = response_with_instance(revision, Outcome::MinAvailable, current);
                return Ok(Attempt::Done(SetInstanceResponse { routable, ..refused }));
            }
        }

        let mut step = Step::default();
        projection::replace_record(&mut step, stored, &record, stored.kv.lease);
        self.mark_standby(&mut step, &request.service, &record);
        if is_in_service(&stored.record) && !is_in_service(&record) {
            match record.drain.as_ref().filter(|_| !record.maintenance) {
                Some(drain) if drain.persistent && !drain.host.is_empty() => {
                    self.postpone_stop(&mut step, &request.service, &drain.host).await?
                }
                drain => {
                    let is_by_operator = drain.is_none_or(|drain| drain.persistent);
                    self.record_stop(&mut step, &request.service, is_by_operator).await?
                }
            }
        }
        if checks_minimum {
            // Concurrent withdrawals conflict on this key, so they cannot rely on the same count.
            let withdrawals = keys::service_key(ServiceKey::Withdrawals, &request.service);
            step.require_as_read(withdrawals.clone(), state.withdrawals.as_ref());
            step.touch(withdrawals, NO_LEASE);
        }

        let committed = self.commit_with_leases(step, request, change, &record).await?;
        let Some(commit_revision) = committed else { return Ok(Attempt::Retry) };
        let instance = instance::from_record(&record, *alive, stored.kv.create_revision, commit_revision);
        Ok(Attempt::Done(response_with_instance(commit_revision, Outcome::Set, instance)))
    }

    /// Adds the drain timer and the saved overrides that the changed `record` requires, and commits
    /// the step. Returns the revision, or `None` after a conflict, in which case the leases
    /// granted for these keys are discarded.
    async fn commit_with_leases(
        &self,
        mut step: Step,
        request: &SetInstanceRequest,
        change: &Change,
        record: &InstanceRecord,
    ) -> Result<Option<i64>, Failure> {
        let mut timer_lease = None;
        match change {
            Change::Drain(_) => timer_lease = Some(self.grant_drain_timer(&mut step, request, record).await?),
            Change::Undrain(_) => self.remove_drain(&mut step, &request.service, &request.id),
            Change::Maintenance(_) | Change::Weight(_) => {}
        }

        // The record of a lost instance expires, so its overrides are also saved separately.
        let overrides_lease = if record.lost { self.save_overrides(&mut step, record).await? } else { None };

        let committed = step.commit(&self.primitives).await?;
        if committed.is_none() {
            self.discard_lease(timer_lease).await;
            self.discard_lease(overrides_lease).await;
        }
        Ok(committed)
    }

    /// Makes one attempt to end a saved override of an instance that has no record.
    async fn try_lift_override(
        &self,
        request: &SetInstanceRequest,
        change: &Change,
    ) -> Result<Attempt<SetInstanceResponse>, Failure> {
        let instance_key = keys::instance_key(InstanceKey::Instance, &request.service, &request.id);
        let overrides_key = keys::instance_key(InstanceKey::Overrides, &request.service, &request.id);
        let (revision, [stored, saved]) =
            read_keys(&self.primitives, [&instance_key, &overrides_key]).await?;
        // The instance has registered since the caller's read.
        if stored.clone().and_then(StoredInstance::decode).is_some() {
            return Ok(Attempt::Retry);
        }

        let not_registered = || Attempt::Done(set_instance_response(revision, Outcome::NotRegistered));
        // A condition refers to the instance's record, which no longer exists.
        if request.if_revision != 0 || request.condition.is_some() {
            return Ok(not_registered());
        }
        let is_own = |saved: &KeyValue| overrides::decode(saved).drain.is_some_and(|drain| drain.own);
        let Some(saved) = saved.filter(|saved| !(request.for_host && is_own(saved))) else {
            return Ok(not_registered());
        };
        let Some(remaining) = overrides::lift(&saved, change) else { return Ok(not_registered()) };

        // The key stays even if it is empty now, so that a retry has the same outcome.
        let mut step = Step::default();
        step.require_as_read(instance_key, stored.as_ref());
        step.require_as_read(overrides_key.clone(), Some(&saved));
        step.put(overrides_key, &remaining, saved.lease);
        // The operator expects the instance back, but it is absent.
        let keeps_out = |overrides: &InstanceOverrides| overrides.drain.is_some() || overrides.maintenance;
        if keeps_out(&overrides::decode(&saved)) && !keeps_out(&remaining) {
            let is_intended = false;
            self.record_stop(&mut step, &request.service, is_intended).await?;
        }
        let Some(revision) = step.commit(&self.primitives).await? else { return Ok(Attempt::Retry) };
        Ok(Attempt::Done(set_instance_response(revision, Outcome::Set)))
    }

    /// Applies the requested change to the record. A drain that is already in progress keeps its
    /// deadline.
    fn apply_change(&self, record: &mut InstanceRecord, change: &Change, for_host: bool) {
        match change {
            Change::Drain(requested) => {
                drain::begin(&mut record.drain, requested, for_host, self.now_unix_ms())
            }
            Change::Undrain(_) => record.drain = None,
            Change::Maintenance(enabled) => record.maintenance = *enabled,
            // A weight above the maximum removes the override.
            Change::Weight(weight) => record.weight = Some(*weight).filter(|weight| *weight <= WEIGHT_MAX),
        }
    }

    /// Grants a lease that expires at the drain's deadline, and adds the drain marker and a timer
    /// key on that lease to `step`. The lease exists even if the step is never
    /// committed, so it is returned for the caller to discard after a conflict.
    async fn grant_drain_timer(
        &self,
        step: &mut Step,
        request: &SetInstanceRequest,
        record: &InstanceRecord,
    ) -> Result<i64, Failure> {
        let deadline_s = record.drain.as_ref().map_or(0, |drain| drain.deadline_s);
        let (lease, _) = self.grant_lease(deadline_s).await?;
        let key = |kind| keys::instance_key(kind, &request.service, &request.id);
        step.touch(key(InstanceKey::Draining), NO_LEASE);
        step.touch(key(InstanceKey::DrainTimer), lease);
        Ok(lease)
    }

    /// Returns the read revision and the instance's state, which is `None` without a valid record.
    async fn read_control_state(
        &self,
        service: &str,
        id: &str,
    ) -> Result<(i64, Option<InstanceState>), Failure> {
        let keys: [&[u8]; 4] = [
            &keys::instance_key(InstanceKey::Instance, service, id),
            &keys::instance_key(InstanceKey::Alive, service, id),
            &keys::policy(service),
            &keys::service_key(ServiceKey::Withdrawals, service),
        ];
        let (revision, [stored, alive, policy, withdrawals]) = read_keys(&self.primitives, keys).await?;

        let state = stored.and_then(StoredInstance::decode).map(|stored| InstanceState {
            revision,
            stored,
            alive: alive.is_some(),
            policy: Policy::from_stored(policy.as_ref()),
            withdrawals,
        });
        Ok((revision, state))
    }

    /// Counts the routable instances of the service at the revision of `state`, except the one that
    /// `state` describes. May stop as soon as it has found the policy's minimum.
    ///
    /// The silent instances that a protection keeps may be dead, so they cannot stand in for one
    /// that is alive.
    async fn count_other_routable(&self, service: &str, state: &InstanceState) -> Result<u32, Failure> {
        let is_other_routable = |stored: &StoredInstance| {
            stored.kv.key != state.stored.kv.key && instance::is_routable(&stored.record)
        };
        let limit = KEYS_PER_READ.min(i64::from(state.policy.min_available) + 1);
        let instances = range_request(keys::instances(service));
        let mut pager = Pager::new(RangeRequest { limit, revision: state.revision, ..instances });

        let mut routable = 0;
        while routable < state.policy.min_available
            && let Some(kvs) = pager.next(&self.primitives).await?
        {
            let others: Vec<_> =
                kvs.into_iter().filter_map(StoredInstance::decode).filter(is_other_routable).collect();
            let count = if state.alive {
                self.count_alive(service, &others, state.revision).await?
            } else {
                others.len()
            };
            routable += count as u32;
            pager.grow(KEYS_PER_READ);
        }
        Ok(routable)
    }

    /// Counts those of `instances` that have an `alive` key at `revision`.
    async fn count_alive(
        &self,
        service: &str,
        instances: &[StoredInstance],
        revision: i64,
    ) -> Result<usize, Failure> {
        let alive_key = |stored: &StoredInstance| {
            keys::instance_key(InstanceKey::Alive, service, &stored.registration().id)
        };
        let keys: BTreeSet<Vec<u8>> = instances.iter().map(alive_key).collect();
        let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(0) };

        let all = range_request((first.clone(), key_after(last)));
        let range = RangeRequest { keys_only: true, revision, ..all };
        let found = self.primitives.range(range).await?.kvs;
        Ok(found.iter().filter(|kv| keys.contains(&kv.key[..])).count())
    }

    /// Replaces a service's policy, and applies changed projections to its instances.
    pub async fn set_policy(
        &self,
        request: SetServicePolicyRequest,
    ) -> Result<SetServicePolicyResponse, Error> {
        let requested = validate::set_policy(&request)?;
        projection::validate(&requested.projections)?;

        let mut attempts = Attempts::default();
        let response = loop {
            match self.try_set_policy(&request, requested).await {
                Ok(Attempt::Done(response)) => break response,
                Ok(Attempt::Retry) => attempts.record_conflict()?,
                Err(Error::Failed(failure @ Failure::Unknown(_))) => attempts.record_failure(failure)?,
                Err(error) => return Err(error),
            }
        };

        // The policy is set, so a failure is not reported. A later reconciliation repeats this.
        if *requested == ServicePolicy::default() {
            let _ = self.remove_if_empty(&request.service).await;
        }
        Ok(response)
    }

    /// Reads the service's policy and makes one attempt to replace it with `requested`. If the
    /// projections change, also applies them to the service's instances.
    async fn try_set_policy(
        &self,
        request: &SetServicePolicyRequest,
        requested: &ServicePolicy,
    ) -> Result<Attempt<SetServicePolicyResponse>, Error> {
        use set_service_policy_response::Outcome;

        let policy_key = keys::policy(&request.service);
        let marker_key = keys::service_key(ServiceKey::Projecting, &request.service);
        let (revision, [policy_kv, marker]) = read_keys(&self.primitives, [&policy_key, &marker_key]).await?;
        let policy_revision = policy_kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let respond = |revision, outcome: Outcome, policy, policy_revision| SetServicePolicyResponse {
            header: header(revision),
            outcome: outcome.into(),
            policy: Some(policy),
            policy_revision,
        };

        if policy_kv.is_none() {
            check::printable(Reason::NameInvalid, "the service name", &request.service)?;
        }

        // A retry finds its policy stored, but may still have to finish the projections.
        let current = policy::decode(policy_kv.as_ref());
        if current == *requested {
            if marker.is_some() {
                self.reconcile(&request.service).await?;
            }
            return Ok(Attempt::Done(respond(revision, Outcome::Set, current, policy_revision)));
        }
        // An `if_revision` of 0 makes the change unconditional.
        let expected = if request.if_revision == IF_ABSENT { 0 } else { request.if_revision };
        if request.if_revision != 0 && expected != policy_revision {
            return Ok(Attempt::Done(respond(revision, Outcome::Changed, current, policy_revision)));
        }

        let mut step = Step::default();
        step.require_as_read(policy_key.clone(), policy_kv.as_ref());
        step.put(policy_key, requested, NO_LEASE);
        if policy_kv.is_none() {
            former::keep(&mut step, &request.service);
        }
        let projections_changed = requested.projections != current.projections;
        if projections_changed && !requested.projections.is_empty() {
            let checked_revision = self.check_no_overlap(&request.service, &requested.projections).await?;
            let Some(checked_revision) = checked_revision else { return Ok(Attempt::Retry) };
            // The check holds only while no service's policy changes.
            step.require_unchanged_since(keys::policies(""), checked_revision);
        }
        if projections_changed {
            // A marker key lets any process finish a change of the projections.
            step.touch(marker_key, NO_LEASE);
        }

        let committed = step.commit(&self.primitives).await?;
        let Some(commit_revision) = committed else { return Ok(Attempt::Retry) };
        if projections_changed {
            self.reconcile(&request.service).await?;
        }
        Ok(Attempt::Done(respond(commit_revision, Outcome::Set, requested.clone(), commit_revision)))
    }

    /// Ends a service's mass-loss protection early. Instances that are still silent are marked as
    /// lost.
    pub async fn end_protection(
        &self,
        request: EndProtectionRequest,
    ) -> Result<EndProtectionResponse, Error> {
        validate::service(&request.service)?;
        let protection = keys::service_key(ServiceKey::Protection, &request.service);
        let timer = keys::service_key(ServiceKey::ProtectionTimer, &request.service);

        // Deleting the timer has the same effect as its expiry; `reconcile` does the rest.
        let mut step = Step::default();
        step.require_present(protection);
        step.delete(timer);
        let was_active = step.commit(&self.primitives).await?.is_some();
        self.reconcile(&request.service).await?;

        // An empty read yields the current revision for the header.
        let (revision, []) = read_keys(&self.primitives, []).await?;
        Ok(EndProtectionResponse { header: header(revision), ended: was_active })
    }
}

/// Returns whether the instance meets the request's condition, if that has one.
fn meets_condition(stored: &StoredInstance, request: &SetInstanceRequest) -> bool {
    let drain_since_unix_ms = stored.record.drain.as_ref().map_or(0, |drain| drain.since_unix_ms);
    match request.condition {
        Some(seen) => seen == Condition { incarnation: stored.incarnation(), drain_since_unix_ms },
        None => [0, stored.kv.mod_revision].contains(&request.if_revision),
    }
}

fn response_with_instance(revision: i64, outcome: Outcome, instance: Instance) -> SetInstanceResponse {
    SetInstanceResponse { instance: Some(instance), ..set_instance_response(revision, outcome) }
}

fn set_instance_response(revision: i64, outcome: Outcome) -> SetInstanceResponse {
    SetInstanceResponse {
        header: header(revision),
        outcome: outcome.into(),
        ..SetInstanceResponse::default()
    }
}
