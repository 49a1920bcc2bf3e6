//! Registers and updates instances. A later incarnation, then a later sequence,
//! overwrites an earlier one, never the reverse. A retry detects what the first attempt did.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::register_response::Outcome;
use tenure_proto::tenure::v1::{
    Health, Instance, InstanceOverrides, InstanceRecord, RegisterRequest, RegisterResponse, Registration,
    ServicePolicy,
};

use super::instance::{self, StoredInstance};
use super::instance_state::InstanceState;
use super::keys::{self, InstanceKey};
use super::policy::{self, Policy};
use super::{Attempts, Registry};
use super::{host_drains, remote};
use super::{projection, validate};
use crate::attempt::Attempt;
use crate::numbers::HasSession;
use crate::primitives::{Failure, NO_LEASE, Primitives, has_space};
use crate::reads::header;
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// The lease that keeps an instance alive.
#[derive(Clone, Copy)]
struct InstanceLease {
    id: i64,
    /// The TTL to report to the client, or 0 for a session's lease.
    ttl_s: i64,
}

/// One call to register, with what it keeps between its attempts.
struct Call<'a> {
    request: &'a RegisterRequest,
    registration: &'a Registration,
    /// A lease that an attempt has granted and no instance uses. Later attempts reuse it.
    spare_lease: Option<InstanceLease>,
}

/// Decision about a registration.
enum Verdict {
    Respond(Outcome),
    /// Write the record, with the existing `alive` key or a new one.
    Write {
        keeps_lease: bool,
    },
}

impl<P: Primitives> Registry<P> {
    /// Registers an instance, or updates its registration. Safe to repeat.
    pub async fn register(&self, request: RegisterRequest) -> Result<RegisterResponse, Error> {
        let registration = validate::register(&request)?;

        let mut call = Call { request: &request, registration, spare_lease: None };
        let mut attempts = Attempts::default();
        let response = loop {
            match self.try_register(&mut call).await {
                Ok(Attempt::Done(response)) => break Ok(response),
                Ok(Attempt::Retry) => attempts.record_conflict()?,
                Err(Error::Failed(Failure::LeaseUnknown)) if registration.session != 0 => {
                    break Err(Refusal::session_gone(registration.session()).into());
                }
                // The instance's lease has just expired, or the result is unknown. The next read
                // shows the outcome.
                Err(Error::Failed(failure @ (Failure::LeaseUnknown | Failure::Unknown(_)))) => {
                    call.spare_lease = None;
                    attempts.record_failure(failure)?;
                }
                Err(error) => break Err(error),
            }
        };

        self.discard_lease(call.spare_lease.map(|spare| spare.id)).await;
        response
    }

    /// Makes one attempt to register the instance.
    async fn try_register(&self, call: &mut Call<'_>) -> Result<Attempt<RegisterResponse>, Error> {
        let Call { request, registration, .. } = *call;
        let host_keys = host_drains::keys_for(registration);
        let state = self.read_instance_state(&registration.service, &registration.id, host_keys).await?;
        let requested_ttl_s = effective_ttl_s(registration, state.policy.as_ref())?;
        let keeps_lease = match decide(&state, request, registration, requested_ttl_s) {
            Verdict::Respond(outcome) => return Ok(self.respond_without_write(&state, outcome).await?),
            Verdict::Write { keeps_lease } => keeps_lease,
        };
        self.check_may_write(call, &state).await?;

        let kept = state.stored.as_ref().filter(|_| keeps_lease);
        let Some(lease) = self.obtain_lease(call, kept, requested_ttl_s).await? else {
            return Ok(Attempt::Retry);
        };

        let record = self.build_record(&state, request, registration, lease.id, requested_ttl_s);
        let mut step = self.registration_step(&state, registration, &record, keeps_lease);
        self.project_registration(&mut step, &state, &record).await?;
        let Some(revision) = step.commit(&self.primitives).await? else { return Ok(Attempt::Retry) };

        call.spare_lease.take_if(|spare| spare.id == lease.id);
        self.discard_replaced_leases(&state, lease.id).await;

        let create_revision = state.stored.as_ref().map_or(revision, |stored| stored.kv.create_revision);
        let alive = true;
        let instance = instance::from_record(&record, alive, create_revision, revision);
        Ok(Attempt::Done(register_response(
            &state,
            revision,
            Outcome::Registered,
            Some(instance),
            lease.ttl_s,
        )))
    }

    /// Applies the checks that concern only a registration that changes something.
    async fn check_may_write(&self, call: &Call<'_>, state: &InstanceState) -> Result<(), Error> {
        let stored = state.stored.as_ref().map(StoredInstance::registration);
        validate::printable(call.registration, stored)?;
        if self.is_limited {
            remote::check_recipient(&policy::decode(state.policy.as_ref()), call.registration, stored)?;
        }
        if stored.is_none() {
            self.primitives.check_space(call.request.encoded_len()).await?;
        }
        Ok(())
    }

    /// Returns the session's lease, or renews that of the `kept` instance, or else returns the call's
    /// spare lease, which it grants if necessary. Returns `None` if the kept lease has expired.
    async fn obtain_lease(
        &self,
        call: &mut Call<'_>,
        kept: Option<&StoredInstance>,
        ttl_s: i64,
    ) -> Result<Option<InstanceLease>, Error> {
        if call.registration.session != 0 {
            return Ok(Some(InstanceLease { id: call.registration.session, ttl_s: 0 }));
        }
        if let Some(id) = kept.map(|stored| stored.record.lease) {
            return Ok(self.primitives.keep_alive(id).await?.map(|ttl_s| InstanceLease { id, ttl_s }));
        }

        if call.spare_lease.is_none() {
            let (id, ttl_s) = self.grant_lease(ttl_s).await?;
            call.spare_lease = Some(InstanceLease { id, ttl_s });
        }
        Ok(call.spare_lease)
    }

    /// Adds the projected keys of `record` to `step`. Unless the store is full, also writes the unchanged
    /// ones, so that registering repairs keys that a client has overwritten.
    async fn project_registration(
        &self,
        step: &mut Step,
        state: &InstanceState,
        record: &InstanceRecord,
    ) -> Result<(), Failure> {
        projection::project(step, state.stored.as_ref().map(|stored| &stored.record), Some(record));
        if has_space(&self.primitives).await? {
            projection::project(step, None, Some(record));
        }
        Ok(())
    }

    /// Discards the leases that a committed registration has left unused: the instance's previous
    /// lease, and that of the saved overrides, which the transaction has deleted.
    async fn discard_replaced_leases(&self, previous: &InstanceState, current_lease: i64) {
        let replaced = previous
            .stored
            .as_ref()
            .filter(|stored| stored.has_own_lease() && stored.record.lease != current_lease);
        self.discard_lease(replaced.map(|stored| stored.record.lease)).await;
        self.discard_lease(previous.saved_overrides.as_ref().map(|saved| saved.lease)).await;
    }

    /// Responds to a registration that needs no write. If the outcome is `Registered`, renews the
    /// instance's lease, because registering counts as a heartbeat, and requests a retry if that
    /// lease has expired.
    async fn respond_without_write(
        &self,
        state: &InstanceState,
        outcome: Outcome,
    ) -> Result<Attempt<RegisterResponse>, Failure> {
        let InstanceState { revision, stored, alive, .. } = state;
        let instance = stored.as_ref().map(|stored| stored.instance(alive.is_some()));

        let mut ttl_s = 0;
        if outcome == Outcome::Registered
            && let Some(stored) = stored
        {
            let Some(renewed_ttl_s) = self.primitives.keep_alive(stored.record.lease).await? else {
                return Ok(Attempt::Retry);
            };
            // An instance on a session's lease has no TTL of its own, which is reported as 0.
            ttl_s = if stored.has_own_lease() { renewed_ttl_s } else { 0 };
        }
        Ok(Attempt::Done(register_response(state, *revision, outcome, instance, ttl_s)))
    }

    /// Builds the record to store from the request and the instance's previous record.
    fn build_record(
        &self,
        state: &InstanceState,
        request: &RegisterRequest,
        registration: &Registration,
        lease: i64,
        ttl_s: i64,
    ) -> InstanceRecord {
        // Health and note carry over only if this registration continues the stored one.
        let continued = state.stored.as_ref().filter(|stored| continues(stored, registration));
        let health = match (request.health(), continued) {
            (Health::Unspecified, Some(stored)) => stored.record.health(),
            // A remote instance receives no traffic before its first health check.
            (Health::Unspecified, None) if registration.remote => Health::Starting,
            (Health::Unspecified, None) => Health::Passing,
            (health, Some(stored)) => instance::admitted_health(&stored.record, health),
            (health, None) => health,
        };
        let never_passed = matches!(health, Health::Starting | Health::Critical)
            && continued.is_none_or(|stored| stored.record.never_passed);
        let now_unix_ms = self.now_unix_ms();
        let health_since_unix_ms = match continued {
            Some(stored)
                if stored.record.health() == health && !stored.record.lost && !stored.record.silent =>
            {
                stored.record.health_since_unix_ms
            }
            _ => now_unix_ms,
        };

        let reports_nothing = request.health() == Health::Unspecified && request.note.is_empty();
        let note = match continued {
            Some(stored) if reports_nothing => &stored.record.note,
            _ => &request.note,
        };

        let InstanceOverrides { drain, maintenance, weight } = state.overrides();
        // A drain that is not persistent ends with the process.
        let own_drain = continued.map_or(drain, |stored| stored.record.drain.clone());
        let kept_drains = state.host_drains.iter().filter_map(|(_, kv)| kv.as_ref());
        let previous = state.stored.as_ref().map(|stored| &stored.record);
        let passed_earlier = previous.and_then(instance::first_pass_unix_ms);
        let mut record = InstanceRecord {
            registration: Some(registration.clone()),
            health: health.into(),
            note: note.clone(),
            lost: false,
            drain: host_drains::apply(own_drain, kept_drains, continued.map(StoredInstance::registration)),
            maintenance,
            weight,
            lease,
            ttl_s,
            health_since_unix_ms,
            projections: policy::decode(state.policy.as_ref()).projections,
            never_passed,
            // Failed checks arrive as heartbeats, so a critical registration reports a failed start.
            began_starting: request.health() != Health::Critical
                && continued.map_or(health == Health::Starting, |stored| stored.record.began_starting),
            joined_unix_ms: previous.map_or(now_unix_ms, |previous| previous.joined_unix_ms),
            failures_unix_ms: previous.map(|previous| previous.failures_unix_ms.clone()).unwrap_or_default(),
            failed: false,
            replaces: previous.map(|previous| previous.replaces.clone()).unwrap_or_default(),
            passed_unix_ms: passed_earlier.unwrap_or(if never_passed { 0 } else { now_unix_ms }),
            silent: false,
        };

        // A process that is taken over has not deregistered, so it has probably crashed.
        let is_takeover = continued.is_none() && !registration.remote;
        if previous.is_some_and(instance::is_routable) && (is_takeover || health == Health::Critical) {
            instance::add_failures(&mut record, &[now_unix_ms]);
        }
        record
    }

    /// Builds the step that stores the record, provided that `state` is still current.
    fn registration_step(
        &self,
        state: &InstanceState,
        registration: &Registration,
        record: &InstanceRecord,
        keeps_lease: bool,
    ) -> Step {
        let key = |kind| keys::instance_key(kind, &registration.service, &registration.id);
        let policy = keys::policy(&registration.service);
        let mut step = Step::default();
        step.require_as_read(policy.clone(), state.policy.as_ref());
        step.require_as_read(key(InstanceKey::Instance), state.stored.as_ref().map(|stored| &stored.kv));
        step.require_as_read(key(InstanceKey::Alive), state.alive.as_ref());
        step.require_as_read(key(InstanceKey::Tombstone), state.tombstone.as_ref());
        step.require_as_read(key(InstanceKey::Overrides), state.saved_overrides.as_ref());
        step.put(key(InstanceKey::Instance), record, NO_LEASE);

        for (host_key, kv) in &state.host_drains {
            step.require_as_read(host_key.clone(), kv.as_ref());
        }
        if state.saved_overrides.is_some() {
            step.delete(key(InstanceKey::Overrides));
        }
        // A restored drain continues on its timer, which must not have expired since the read.
        if state.stored.is_none() && record.drain.as_ref().is_some_and(|drain| !drain.over) {
            step.require_present(key(InstanceKey::DrainTimer));
            step.touch(key(InstanceKey::Draining), NO_LEASE);
        }

        // A service is listed through its policy's key, which is removed with the last instance.
        if state.policy.is_none() {
            step.put(policy, &ServicePolicy::default(), NO_LEASE);
            super::former::keep(&mut step, &registration.service);
        }

        // Unless the existing `alive` key stays, attach one to the record's lease.
        if !keeps_lease {
            step.touch(key(InstanceKey::Alive), record.lease);
            step.delete(key(InstanceKey::Loss));
        }

        // A drain that does not carry over must not leave its marker and timer behind.
        let had_drain = state.stored.as_ref().is_some_and(|stored| stored.record.drain.is_some());
        if had_drain && record.drain.is_none() {
            self.remove_drain(&mut step, &registration.service, &registration.id);
        }
        self.mark_standby(&mut step, &registration.service, record);
        step
    }
}

/// Returns the TTL for a registration's lease: its own, or else that of the service's policy.
/// Refuses a remote instance if the policy has no health check.
fn effective_ttl_s(registration: &Registration, policy_kv: Option<&KeyValue>) -> Result<i64, Refusal> {
    let policy = Policy::from_stored(policy_kv);
    let ttl_s = if registration.ttl_s > 0 { registration.ttl_s } else { policy.ttl_s };
    if !registration.remote {
        return Ok(ttl_s);
    }

    let Some(check) = policy::decode(policy_kv).check else {
        let text = format!(
            "service {0} has no health check for remote instances; pass --check, or configure one with \
             `tenure policy service {0} --check tcp`",
            registration.service
        );
        return Err(Refusal::new(Reason::PolicyConflict, text));
    };
    // Health checks renew a remote instance, so their interval sets a minimum for its TTL.
    Ok(ttl_s.max(remote::ttl_min_s(&check)))
}

/// Decides whether a registration is written, by comparing its incarnation and sequence with the
/// stored ones. A new incarnation replaces a live one only with `takeover`.
fn decide(
    state: &InstanceState,
    request: &RegisterRequest,
    registration: &Registration,
    ttl_s: i64,
) -> Verdict {
    if state.tombstone_incarnation() >= registration.incarnation {
        return Verdict::Respond(Outcome::Deregistered);
    }
    let Some(stored) = &state.stored else { return Verdict::Write { keeps_lease: false } };

    // A remote instance has no process, so a new incarnation does not mean a restart.
    let alive = state.alive.is_some();
    let is_repeated = registration.remote
        && request.health() == Health::Unspecified
        && ttl_s == stored.record.ttl_s
        && is_same_description(registration, stored.registration());
    if alive && is_repeated {
        return Verdict::Respond(Outcome::Registered);
    }

    let version = |registration: &Registration| (registration.incarnation, registration.sequence);
    if version(registration) < version(stored.registration()) {
        return Verdict::Respond(Outcome::Superseded);
    }
    if registration.incarnation > stored.incarnation() {
        if alive && !request.takeover {
            return Verdict::Respond(Outcome::AlreadyRegistered);
        }
        return Verdict::Write { keeps_lease: false };
    }

    // A retry of the stored registration must not overwrite the health from a later heartbeat.
    if alive && stored.registration() == registration {
        return Verdict::Respond(Outcome::Registered);
    }

    let same_lease = registration.session == stored.registration().session && ttl_s == stored.record.ttl_s;
    Verdict::Write { keeps_lease: alive && same_lease }
}

/// Returns whether two registrations differ at most in their incarnation.
fn is_same_description(registration: &Registration, stored: &Registration) -> bool {
    Registration { incarnation: stored.incarnation, ..registration.clone() } == *stored
}

/// Returns whether a registration describes the process or the remote target of the stored one, so
/// that its health and drain still apply.
fn continues(stored: &StoredInstance, registration: &Registration) -> bool {
    let previous = stored.registration();
    let is_same_target =
        previous.remote && registration.remote && previous.endpoints == registration.endpoints;
    previous.incarnation == registration.incarnation || is_same_target && !stored.record.lost
}

fn register_response(
    state: &InstanceState,
    revision: i64,
    outcome: Outcome,
    instance: Option<Instance>,
    ttl_s: i64,
) -> RegisterResponse {
    let shutdown_delay_s = state.shutdown_delay_s();
    RegisterResponse { header: header(revision), outcome: outcome.into(), instance, ttl_s, shutdown_delay_s }
}
