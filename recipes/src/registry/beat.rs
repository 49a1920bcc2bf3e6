//! Heartbeats. Normally each one costs a look at this member's copy of the record and a share in
//! one renewal of all leases of the message, and nothing is written. Only instances that were
//! silent, are unknown or report another health are handled one by one.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use tenure_proto::tenure::v1::heartbeat_result::Outcome;
use tenure_proto::tenure::v1::{Health, Heartbeat, HeartbeatResult, InstanceRecord};

use super::instance::StoredInstance;
use super::keys::InstanceKey;
use super::policy::Policy;
use super::request;
use super::transition::{Freshness, Read, Transition, read, read_these};
use super::{Attempts, Registry};
use crate::primitives::{Failure, Primitives};
use crate::refusal::Error;

/// Number of records per read transaction.
const READ_AT_ONCE: usize = 100;
/// Number of instances handled one by one at the same time.
const CLOSELY_AT_ONCE: usize = 32;

/// This member's knowledge of an instance that sent a heartbeat.
enum KnownInstance {
    /// There is a record of this incarnation.
    Known { lease: i64, health: Health, lost: bool },
    /// There is none, or one of another incarnation. This member may be behind.
    Unknown,
}

impl<P: Primitives> Registry<P> {
    /// Processes heartbeats and returns one result each, in order.
    pub async fn heartbeat(&self, beats: &[Heartbeat]) -> Result<Vec<HeartbeatResult>, Error> {
        request::heartbeats(beats)?;
        let mut sights = Vec::with_capacity(beats.len());
        for beats in beats.chunks(READ_AT_ONCE) {
            self.look(beats, &mut sights).await?;
        }
        let ttls = self.renew(&sights).await?;
        let mut results = vec![HeartbeatResult::default(); beats.len()];
        let mut closely = Vec::new();
        for (number, (beat, sight)) in beats.iter().zip(&sights).enumerate() {
            match sight {
                KnownInstance::Known { lease, health, lost: false } if !self.is_news(beat, *health) => {
                    match ttls.get(lease) {
                        Some(ttl_s) => results[number] = result(Outcome::Alive, *ttl_s, *health),
                        None => closely.push(number),
                    }
                }
                KnownInstance::Known { .. } | KnownInstance::Unknown => closely.push(number),
            }
        }
        let looks: Vec<_> = closely.iter().map(|number| self.attend(&beats[*number])).collect();
        let outcomes: Vec<_> = stream::iter(looks).buffered(CLOSELY_AT_ONCE).collect().await;
        for (number, outcome) in closely.into_iter().zip(outcomes) {
            results[number] = outcome?;
        }
        Ok(results)
    }

    async fn look(&self, beats: &[Heartbeat], sights: &mut Vec<KnownInstance>) -> Result<(), Failure> {
        let keys: Vec<Vec<u8>> = beats
            .iter()
            .map(|beat| self.keys.instance_key(InstanceKey::Instance, &beat.service, &beat.id))
            .collect();
        let Read { kvs, .. } = read(&self.primitives, &keys, Freshness::AtHand).await?;
        sights.extend(beats.iter().zip(kvs).map(|(beat, kv)| {
            let Some(held) = kv.and_then(StoredInstance::decode) else { return KnownInstance::Unknown };
            let InstanceRecord { lease, lost, .. } = held.record;
            match held.incarnation() == beat.incarnation {
                true => KnownInstance::Known { lease, lost, health: held.record.health() },
                false => KnownInstance::Unknown,
            }
        }));
        Ok(())
    }

    /// Renews each lease once and returns the TTLs of those that exist.
    async fn renew(&self, sights: &[KnownInstance]) -> Result<BTreeMap<i64, i64>, Failure> {
        let mut leases: Vec<i64> = sights
            .iter()
            .filter_map(|sight| match sight {
                KnownInstance::Known { lease, lost: false, .. } => Some(*lease),
                KnownInstance::Known { .. } | KnownInstance::Unknown => None,
            })
            .collect();
        leases.sort_unstable();
        leases.dedup();
        if leases.is_empty() {
            return Ok(BTreeMap::new());
        }
        let ttls = self.primitives.keep_alive_all(&leases).await?;
        Ok(leases.into_iter().zip(ttls).filter_map(|(lease, ttl_s)| Some((lease, ttl_s?))).collect())
    }

    /// Returns whether the heartbeat reports a health other than the stored one. An equal report
    /// ends a series of different ones.
    fn is_news(&self, beat: &Heartbeat, written: Health) -> bool {
        let reported = beat.health();
        if reported != Health::Unspecified && reported != written {
            return true;
        }
        if reported == written {
            self.damping().forget(&beat.service, &beat.id);
        }
        false
    }

    fn damping(&self) -> std::sync::MutexGuard<'_, super::Damping> {
        self.damping.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Reads an instance's latest state and writes what has to change: its health, or that it is
    /// alive again.
    async fn attend(&self, beat: &Heartbeat) -> Result<HeartbeatResult, Failure> {
        let mut counted = None;
        let mut again = Attempts::default();
        loop {
            match self.try_attend(beat, &mut counted).await {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => again.after_race()?,
                Err(failure @ (Failure::LeaseUnknown | Failure::Unknown(_))) => again.after(failure)?,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Makes one attempt; `None` if the state has changed. `counted` says whether the reported
    /// health is to be stored. It is determined once per heartbeat, not per attempt.
    async fn try_attend(
        &self,
        beat: &Heartbeat,
        counted: &mut Option<bool>,
    ) -> Result<Option<HeartbeatResult>, Failure> {
        let key = |kind| self.keys.instance_key(kind, &beat.service, &beat.id);
        let instance = key(InstanceKey::Instance);
        let alive = key(InstanceKey::Alive);
        let loss = key(InstanceKey::Loss);
        let policy = self.keys.policy(&beat.service);
        let (_, [held, sign, policy]) = read_these(&self.primitives, [&instance, &alive, &policy]).await?;
        let held = match held.and_then(StoredInstance::decode) {
            Some(held) if held.incarnation() == beat.incarnation => held,
            Some(held) if held.incarnation() > beat.incarnation => {
                return Ok(Some(result(Outcome::Superseded, 0, Health::Unspecified)));
            }
            Some(_) | None => return Ok(Some(not_registered())),
        };
        let mut record = held.record.clone();
        let news = self.is_news(beat, record.health());
        if news && *counted.get_or_insert_with(|| self.count(beat, &held, &Policy::stored(policy.as_ref()))) {
            record.health = beat.health;
            record.note.clone_from(&beat.note);
            record.health_since_unix_ms = self.now_unix_ms();
        }
        let ttl_s = match sign {
            Some(_) => self.primitives.keep_alive(record.lease).await?,
            // An ended session cannot be renewed.
            None if !held.has_own_lease() => return Ok(Some(not_registered())),
            None => match self.primitives.grant(record.lease, record.ttl_s).await {
                Ok(ttl_s) => Some(ttl_s),
                Err(Failure::LeaseExists) => self.primitives.keep_alive(record.lease).await?,
                Err(failure) => return Err(failure),
            },
        };
        let Some(ttl_s) = ttl_s else { return Ok(None) };
        if record.lost {
            record.lost = false;
            record.health_since_unix_ms = self.now_unix_ms();
        }
        let mut transition = Transition::default().unchanged(&instance, Some(&held.kv));
        let answer = result(Outcome::Alive, ttl_s, record.health());
        transition = match sign {
            Some(_) if record == held.record => return Ok(Some(answer)),
            Some(_) => transition.present(&alive),
            None => transition.absent(&alive).put_empty(&alive, record.lease).delete(&loss),
        };
        if record != held.record {
            transition = transition.put(&instance, &record, 0).project(Some(&held.record), Some(&record));
        }
        Ok(transition.attempt(&self.primitives).await?.map(|_| answer))
    }

    fn count(&self, beat: &Heartbeat, held: &StoredInstance, policy: &Policy) -> bool {
        let who = (beat.service.as_str(), beat.id.as_str(), beat.incarnation);
        self.damping().differs(who, held.record.health(), beat.health(), policy)
    }
}

fn result(outcome: Outcome, ttl_s: i64, health: Health) -> HeartbeatResult {
    HeartbeatResult { outcome: outcome.into(), ttl_s, health: health.into() }
}

fn not_registered() -> HeartbeatResult {
    result(Outcome::NotRegistered, 0, Health::Unspecified)
}
