//! Heartbeats. Normally each one costs a read of this member's copy of the record and a share in
//! one renewal of all leases of the message, and nothing is written. Only instances that were
//! silent, are unknown or report another health or note are handled one by one.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use tenure_proto::tenure::v1::heartbeat_result::Outcome;
use tenure_proto::tenure::v1::{Health, Heartbeat, HeartbeatResult, InstanceRecord};

use super::instance::{StoredInstance, add_failures, admitted_health, first_pass_unix_ms, is_routable};
use super::keys::{self, InstanceKey};
use super::policy::{self, Policy};
use super::{Attempts, Registry};
use super::{projection, validate};
use crate::attempt::Attempt;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, read_keys};
use crate::refusal::Error;
use crate::step::Step;

/// Number of records per read transaction.
const RECORDS_PER_READ: usize = 100;
/// Number of instances handled one by one at the same time.
const SLOW_PATH_CONCURRENCY: usize = 32;

/// This member's knowledge of an instance that sent a heartbeat.
enum LocalInstance {
    /// There is a record of this incarnation. It is `lost` also while a protection keeps it.
    Known { lease: i64, health: Health, lost: bool, has_new_note: bool },
    /// There is none, or one of another incarnation. This member may be behind.
    Unknown,
}

impl<P: Primitives> Registry<P> {
    /// Renews the leases of the heartbeats' instances and stores changes of their health. Returns
    /// one result per heartbeat, in order.
    pub async fn heartbeat(&self, beats: &[Heartbeat]) -> Result<Vec<HeartbeatResult>, Error> {
        validate::heartbeats(beats)?;

        let mut instances = Vec::with_capacity(beats.len());
        for batch in beats.chunks(RECORDS_PER_READ) {
            instances.extend(self.read_local(batch).await?);
        }
        debug_assert_eq!(instances.len(), beats.len());
        let ttls = self.renew(&instances).await?;

        // Fast path: the lease was renewed and the health is unchanged.
        let mut results = vec![HeartbeatResult::default(); beats.len()];
        let mut slow_path = Vec::new();
        for (index, (beat, instance)) in beats.iter().zip(&instances).enumerate() {
            let LocalInstance::Known { lease, health, lost: false, has_new_note: false } = instance else {
                slow_path.push(index);
                continue;
            };

            let health_changed = self.observe_health(beat, *health);
            match ttls.get(lease) {
                Some(ttl_s) if !health_changed => {
                    results[index] = heartbeat_result(Outcome::Alive, *ttl_s, *health)
                }
                Some(_) | None => slow_path.push(index),
            }
        }

        // Slow path: read each remaining instance again, and write it if necessary.
        let updates: Vec<_> = slow_path.iter().map(|index| self.apply_heartbeat(&beats[*index])).collect();
        let outcomes: Vec<_> = stream::iter(updates).buffered(SLOW_PATH_CONCURRENCY).collect().await;
        for (index, outcome) in slow_path.into_iter().zip(outcomes) {
            results[index] = outcome?;
        }
        Ok(results)
    }

    /// Looks up the sender of each heartbeat in this member's possibly stale state.
    async fn read_local(&self, beats: &[Heartbeat]) -> Result<Vec<LocalInstance>, Failure> {
        let keys =
            beats.iter().map(|beat| keys::instance_key(InstanceKey::Instance, &beat.service, &beat.id));
        let found = Reads::default().keys(keys).run(&self.primitives, Freshness::Serializable).await?;

        let instances = beats.iter().zip(found.into_singles()).map(|(beat, kv)| {
            let Some(stored) = kv.and_then(StoredInstance::decode) else { return LocalInstance::Unknown };
            let lease = stored.record.lease;
            let lost = stored.record.lost || stored.record.silent;
            if stored.incarnation() == beat.incarnation {
                let has_new_note = self.has_new_note(beat, &stored.record);
                LocalInstance::Known { lease, lost, health: stored.record.health(), has_new_note }
            } else {
                LocalInstance::Unknown
            }
        });
        Ok(instances.collect())
    }

    /// Renews each lease once and returns the TTLs of those that exist.
    async fn renew(&self, instances: &[LocalInstance]) -> Result<BTreeMap<i64, i64>, Failure> {
        let mut leases: Vec<i64> = instances
            .iter()
            .filter_map(|instance| match instance {
                LocalInstance::Known { lease, lost: false, .. } => Some(*lease),
                LocalInstance::Known { .. } | LocalInstance::Unknown => None,
            })
            .collect();
        leases.sort_unstable();
        leases.dedup();

        if leases.is_empty() {
            return Ok(BTreeMap::new());
        }
        let ttls = match self.primitives.keep_alive_all(&leases).await {
            // The slow path finds out whether the refused lease still keeps its instance alive.
            Err(Failure::Denied(_)) => Vec::new(),
            result => result?,
        };
        Ok(leases.into_iter().zip(ttls).filter_map(|(lease, ttl_s)| Some((lease, ttl_s?))).collect())
    }

    /// Compares a heartbeat's health with the stored health, and resets the damping counter if they
    /// are equal. Returns whether the heartbeat reports a different health.
    fn observe_health(&self, beat: &Heartbeat, stored_health: Health) -> bool {
        let reported = beat.health();
        if reported != Health::Unspecified && reported != stored_health {
            return true;
        }
        if reported == stored_health {
            self.damping().reset(&beat.service, &beat.id);
        }
        false
    }

    /// Returns whether a heartbeat gives a new reason for an unchanged failure, and that reason may
    /// be stored now.
    fn has_new_note(&self, beat: &Heartbeat, record: &InstanceRecord) -> bool {
        let is_same_failure = beat.health == record.health && record.health() != Health::Passing;
        is_same_failure
            && !beat.note.is_empty()
            && beat.note != record.note
            && self.damping().is_note_due(&beat.service, &beat.id, self.now_unix_ms())
    }

    fn damping(&self) -> std::sync::MutexGuard<'_, super::Damping> {
        self.damping.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Processes one heartbeat on the slow path: stores a changed health and revives a silent or
    /// lost instance. Retries after conflicts.
    async fn apply_heartbeat(&self, beat: &Heartbeat) -> Result<HeartbeatResult, Failure> {
        // Damping decides once, for all attempts, whether it admits the reported health.
        let mut store_health = None;
        let mut attempts = Attempts::default();
        loop {
            match self.try_apply_heartbeat(beat, &mut store_health).await {
                Ok(Attempt::Done(result)) => return Ok(result),
                Ok(Attempt::Retry) => attempts.record_conflict()?,
                // A lease has just expired, or the response was lost. Read again.
                Err(failure @ (Failure::LeaseUnknown | Failure::Unknown(_))) => {
                    attempts.record_failure(failure)?
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Returns the record with the heartbeat's health and note, as far as damping admits them, and
    /// updates the damping state. `store_health` caches the decision to admit a changed health: the
    /// first attempt that sees the change sets it, so that retries do not count the report again.
    fn apply_reported_health(
        &self,
        beat: &Heartbeat,
        stored: &StoredInstance,
        policy: &Policy,
        store_health: &mut Option<bool>,
    ) -> InstanceRecord {
        let mut record = stored.record.clone();
        let beat = &Heartbeat { health: admitted_health(&record, beat.health()).into(), ..beat.clone() };

        let health_changed = self.observe_health(beat, record.health());
        if health_changed && store_health.is_none() {
            *store_health = Some(self.count_report(beat, stored, policy));
        }
        if health_changed && *store_health == Some(true) {
            if beat.health() == Health::Critical && is_routable(&record) {
                add_failures(&mut record, &[self.now_unix_ms()]);
            }
            record.health = beat.health;
            if beat.health() == Health::Passing {
                record.passed_unix_ms = first_pass_unix_ms(&record).unwrap_or(self.now_unix_ms());
                record.never_passed = false;
            }
            record.note.clone_from(&beat.note);
            record.health_since_unix_ms = self.now_unix_ms();
            self.damping().reset_note(&beat.service, &beat.id);
        } else if self.has_new_note(beat, &record) {
            record.note.clone_from(&beat.note);
            self.damping().record_note(&beat.service, &beat.id, self.now_unix_ms());
        }
        record
    }

    /// Makes one attempt to apply a heartbeat. `store_health` caches the damping decision across
    /// attempts, so that a retry does not count the heartbeat twice.
    async fn try_apply_heartbeat(
        &self,
        beat: &Heartbeat,
        store_health: &mut Option<bool>,
    ) -> Result<Attempt<HeartbeatResult>, Failure> {
        let key = |kind| keys::instance_key(kind, &beat.service, &beat.id);
        let instance_key = key(InstanceKey::Instance);
        let alive_key = key(InstanceKey::Alive);
        let loss_key = key(InstanceKey::Loss);
        let policy_key = keys::policy(&beat.service);
        let (_, [instance_kv, alive_kv, policy_kv]) =
            read_keys(&self.primitives, [&instance_key, &alive_key, &policy_key]).await?;

        let stored = match instance_kv.and_then(StoredInstance::decode) {
            Some(stored) if stored.incarnation() == beat.incarnation => stored,
            Some(stored) if stored.incarnation() > beat.incarnation => {
                return Ok(Attempt::Done(heartbeat_result(Outcome::Superseded, 0, Health::Unspecified)));
            }
            Some(_) | None => return Ok(Attempt::Done(not_registered())),
        };

        let mut policy = policy::decode(policy_kv.as_ref());
        if beat.confirmed {
            policy.down = policy.down.max(1);
        }
        let policy = Policy::from_message(&policy);
        let mut record = self.apply_reported_health(beat, &stored, &policy, store_health);

        // The `alive` key disappears with the lease, so a silent instance needs a new grant.
        let is_alive = alive_kv.is_some();
        let renewed_ttl_s = if is_alive {
            self.primitives.keep_alive(record.lease).await?
        } else if stored.has_own_lease() {
            Some(self.regrant_lease(&mut record).await?)
        } else {
            // The instance was on a session, and an ended session cannot be revived.
            return Ok(Attempt::Done(not_registered()));
        };
        let Some(ttl_s) = renewed_ttl_s else {
            // A recovery ends the session, but keeps the `alive` key for a while.
            return Ok(if stored.has_own_lease() { Attempt::Retry } else { Attempt::Done(not_registered()) });
        };

        if record.lost || record.silent {
            record.lost = false;
            record.silent = false;
            record.failed = false;
            record.health_since_unix_ms = self.now_unix_ms();
        }

        let response = heartbeat_result(Outcome::Alive, ttl_s, record.health());
        let record_changed = record != stored.record;
        if is_alive && !record_changed {
            return Ok(Attempt::Done(response));
        }

        // Write only what has changed: the `alive` key of a silent instance, and the record.
        let mut step = Step::default();
        if record_changed {
            projection::replace_record(&mut step, &stored, &record, NO_LEASE);
        } else {
            stored.require_unchanged(&mut step);
        }
        if is_alive {
            step.require_present(alive_key);
        } else {
            step.require_absent(alive_key.clone());
            step.touch(alive_key, record.lease);
            step.delete(loss_key);
        }
        let committed = step.commit(&self.primitives).await?.is_some();
        Ok(if committed { Attempt::Done(response) } else { Attempt::Retry })
    }

    /// Grants a silent instance's lease again, and returns the TTL in seconds. Keeps the old id if it
    /// is free, so that the record need not change. An existing lease may be any client's.
    async fn regrant_lease(&self, record: &mut InstanceRecord) -> Result<i64, Failure> {
        match self.primitives.grant_for_keys(record.lease, record.ttl_s).await {
            Err(Failure::LeaseExists) => {
                let (lease, ttl_s) = self.grant_lease(record.ttl_s).await?;
                record.lease = lease;
                Ok(ttl_s)
            }
            result => result,
        }
    }

    /// Counts a report of a changed health. Returns whether the policy's damping threshold is
    /// reached.
    fn count_report(&self, beat: &Heartbeat, stored: &StoredInstance, policy: &Policy) -> bool {
        let identity = (beat.service.as_str(), beat.id.as_str(), beat.incarnation);
        self.damping().record_report(identity, stored.record.health(), beat.health(), policy)
    }
}

fn heartbeat_result(outcome: Outcome, ttl_s: i64, health: Health) -> HeartbeatResult {
    HeartbeatResult { outcome: outcome.into(), ttl_s, health: health.into() }
}

fn not_registered() -> HeartbeatResult {
    heartbeat_result(Outcome::NotRegistered, 0, Health::Unspecified)
}
