//! Remembers each failed instance until its id returns, a newcomer replaces it, or an operator
//! removes it. Without that, a service that has lost instances would look like a smaller one.
//!
//! A departure is a copy of the instance's record. Orderly stops are remembered too, so that a
//! restart is not taken for a replacement. Each departure has a key of its own, so simultaneous ones
//! never conflict. While a service has failures, the reconciler gives each new instance one place.

use std::cmp::Reverse;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::tenure::v1::InstanceRecord;

use super::instance::{StoredInstance, add_failures, first_pass_unix_ms, weight};
use super::keys::{self, InstanceKey};
use super::{Attempts, Registry};
use crate::primitives::{EXPIRY_GRACE_MS, Failure, Primitives, has_space, shared_timer_lease};
use crate::reads::{Freshness, Reads};
use crate::step::Step;

/// Time for which a departure is remembered in a service with failures, in seconds.
const RETENTION_S: i64 = 7 * 86_400;
/// Retention in a service without failures. An ID that returns later, such as a cold standby, is new.
const STOP_RETENTION_S: i64 = 3_600;
/// The departures of one such period share a lease.
const PERIOD_S: i64 = 3_600;
/// Number of departures that a service keeps. One transaction can read as many keys.
const PER_SERVICE_MAX: usize = 100;
/// Number of departures of all services, beyond which no further ones are remembered. Orderly stops
/// leave half of it to failures.
pub const DEPARTURES_MAX: usize = 10_000;
/// Time by which a successor may be early, as in a deploy that starts it first, and by which a
/// restart under a new id may be late.
const HANDOVER_MS: i64 = 30_000;

impl<P: Primitives> Registry<P> {
    /// Adds the departures of `records` to `step`. Each gives the time of its failure or stop in
    /// `health_since_unix_ms`. After [`Failure::LeaseUnknown`], the caller must retry.
    pub(super) async fn record_departures(
        &self,
        step: &mut Step,
        service: &str,
        records: Vec<InstanceRecord>,
    ) -> Result<(), Failure> {
        let known = self.read_departures(service, Freshness::Serializable).await?;
        let count = Reads::default().count(keys::all_departures(""));
        let total: usize = count.run(&self.primitives, Freshness::Serializable).await?.counts.iter().sum();
        let has_room_for_stops = total < DEPARTURES_MAX / 2 && has_space(&self.primitives).await?;
        let has_failures =
            known.iter().map(|stored| &stored.record).chain(&records).any(|record| record.failed);

        let mut lease = None;
        for mut record in records {
            let key = keys::departure(service, id_of(&record));
            let earlier = known.iter().find(|stored| stored.kv.key == key);
            let has_room = if record.failed { total < DEPARTURES_MAX } else { has_room_for_stops };
            // An attempt that was stopped before it worked has neither left a place nor filled one.
            if record.never_passed && !record.failed || earlier.is_none() && !has_room {
                continue;
            }
            if let Some(earlier) = earlier {
                record = succeed(&record, &earlier.record);
            }

            let id = match lease {
                Some(id) => id,
                None => *lease.insert(self.lease_for_departures(has_failures).await?),
            };
            step.put(key, &record, id);
        }
        step.delete(keys::losses(service));
        Ok(())
    }

    /// Returns the lease of the current period, which outlasts the retention of all its departures.
    async fn lease_for_departures(&self, has_failures: bool) -> Result<i64, Failure> {
        let retention_s = if has_failures { RETENTION_S } else { STOP_RETENTION_S };
        let (prefix, _) = keys::all_departures("");
        let period = self.now_unix_ms() / (PERIOD_S * 1_000);
        let parts: [&[u8]; 3] = [&prefix, &period.to_be_bytes(), &retention_s.to_be_bytes()];

        shared_timer_lease(&self.primitives, &parts, retention_s + PERIOD_S).await
    }

    async fn read_departures(
        &self,
        service: &str,
        freshness: Freshness,
    ) -> Result<Vec<StoredInstance>, Failure> {
        let reads = Reads::default().range(keys::departures(service), 2 * PER_SERVICE_MAX as i64);
        let found = reads.run(&self.primitives, freshness).await?;
        Ok(found.into_kvs().filter_map(StoredInstance::decode).collect())
    }

    /// Deletes a service's departures that have a successor, or that exceed its limit.
    pub(super) async fn settle_departures(&self, service: &str) -> Result<(), Failure> {
        let mut attempts = Attempts::default();
        while let Some(step) = self.next_settlement(service).await? {
            if step.commit(&self.primitives).await?.is_none() {
                attempts.record_conflict()?;
            }
        }
        Ok(())
    }

    async fn next_settlement(&self, service: &str) -> Result<Option<Step>, Failure> {
        let mut step = Step::default();
        let mut delete = |stored: &StoredInstance| {
            stored.require_unchanged(&mut step);
            step.delete(stored.kv.key.clone());
        };

        // Failures are kept longest, and the latest ones have the fewest candidates.
        let mut departures = self.read_departures(service, Freshness::Linearizable).await?;
        departures.sort_by_key(|stored| Reverse((stored.record.failed, stored.record.health_since_unix_ms)));
        if let Some(excess) = departures.get(PER_SERVICE_MAX..).filter(|excess| !excess.is_empty()) {
            excess.iter().for_each(delete);
            return Ok(Some(step));
        }
        if !departures.iter().any(|stored| stored.record.failed) {
            return Ok(None);
        }

        let newest = RangeRequest {
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: PER_SERVICE_MAX as i64,
            ..RangeRequest::default()
        };
        let ids = departures.iter().map(|stored| &stored.registration().id);
        let keys = ids.map(|id| keys::instance_key(InstanceKey::Instance, service, id));
        let reads = Reads::default().keys(keys).range_with(keys::instances(service), newest);
        let found = reads.run(&self.primitives, Freshness::Linearizable).await?;
        let instances: Vec<_> = found.into_kvs().filter_map(StoredInstance::decode).collect();

        let Some((departure, successor)) = find_successor(&departures, &instances) else { return Ok(None) };
        delete(departure);
        successor.require_unchanged(&mut step);
        step.put(
            successor.kv.key.clone(),
            &succeed(&successor.record, &departure.record),
            successor.kv.lease,
        );
        Ok(Some(step))
    }
}

/// Returns a departure with the instance that takes its place: the same id, or else a newcomer. One
/// that has left again counts, so that repeated attempts leave one failure.
fn find_successor<'a>(
    departures: &'a [StoredInstance],
    instances: &'a [StoredInstance],
) -> Option<(&'a StoredInstance, &'a StoredInstance)> {
    let started = || instances.iter().filter(|stored| !stored.record.lost && !stored.record.never_passed);
    let returned = departures.iter().find_map(|departure| {
        Some((departure, started().find(|stored| id_of(&stored.record) == id_of(&departure.record))?))
    });

    // A restart comes before a replacement. The earliest newcomer goes first: it may be dead already,
    // and only a later one can replace it.
    let replacements = started().chain(departures).filter_map(|stored| {
        let places = departures.iter().filter(|departure| can_replace(&stored.record, &departure.record));
        Some((places.min_by_key(|departure| departure.record.failed)?, stored))
    });
    returned.or_else(|| replacements.min_by_key(|(_, newcomer)| newcomer.record.joined_unix_ms))
}

/// Returns whether `newcomer` can take the place of an instance with another id.
fn can_replace(newcomer: &InstanceRecord, departed: &InstanceRecord) -> bool {
    // An instance takes one place. It takes that again if a protection had restored its predecessor.
    let is_free = newcomer.replaces.is_empty() || newcomer.replaces == id_of(departed);

    let left_unix_ms = departed.health_since_unix_ms;
    let old_unix_ms = first_pass_unix_ms(departed).unwrap_or(left_unix_ms);
    let new_unix_ms = first_pass_unix_ms(newcomer).unwrap_or(newcomer.joined_unix_ms);

    // Instances that started together are siblings. Version 0.4.0 stores no time of joining.
    let is_sibling = newcomer.joined_unix_ms <= old_unix_ms;
    let is_much_younger = old_unix_ms > 0 && new_unix_ms.saturating_sub(old_unix_ms) > HANDOVER_MS;
    let is_early = left_unix_ms.saturating_sub(new_unix_ms) >= if is_much_younger { HANDOVER_MS } else { 0 };
    // An orderly stop that no instance follows soon has made the service smaller.
    let is_late = !departed.failed && newcomer.joined_unix_ms.saturating_sub(left_unix_ms) > HANDOVER_MS;

    id_of(newcomer) != id_of(departed)
        && is_free
        && !is_sibling
        && !is_early
        && !is_late
        && can_take_traffic(newcomer, departed)
}

/// Returns whether `newcomer` receives the traffic that `departed` did. The version, the zone and
/// labels with other values may differ, because ordinary deployments change them.
fn can_take_traffic(newcomer: &InstanceRecord, departed: &InstanceRecord) -> bool {
    tags(newcomer).eq(tags(departed)) && (weight(newcomer) > 0 || weight(departed) == 0)
}

/// Returns the names of the labels that are empty or `true`, in order.
fn tags(record: &InstanceRecord) -> impl Iterator<Item = &String> {
    let labels = record.registration.iter().flat_map(|registration| &registration.labels);
    labels.filter(|(_, value)| value.is_empty() || value.eq_ignore_ascii_case("true")).map(|(name, _)| name)
}

/// Returns the time of the last heartbeat of an instance whose silence was noticed at the given time.
/// Returns that time if the lease was a session's, or was too young to expire.
pub fn last_heard_unix_ms(stored: &StoredInstance, noticed_unix_ms: i64) -> i64 {
    let ttl_ms = stored.record.ttl_s.saturating_mul(1_000);
    let known_unix_ms = first_pass_unix_ms(&stored.record).unwrap_or(stored.record.joined_unix_ms);
    if !stored.has_own_lease() || noticed_unix_ms.saturating_sub(known_unix_ms) < ttl_ms / 2 {
        return noticed_unix_ms;
    }

    noticed_unix_ms.saturating_sub_unsigned(EXPIRY_GRACE_MS).saturating_sub(ttl_ms).max(known_unix_ms)
}

fn id_of(record: &InstanceRecord) -> &str {
    record.registration.as_ref().map_or("", |registration| &registration.id)
}

/// Returns the record of an instance that has taken the place of `departed`.
fn succeed(record: &InstanceRecord, departed: &InstanceRecord) -> InstanceRecord {
    let mut record = record.clone();
    if record.replaces.is_empty() {
        record.replaces = id_of(departed).to_owned();
    }
    if departed.failed {
        add_failures(&mut record, &departed.failures_unix_ms);
    }
    record
}
