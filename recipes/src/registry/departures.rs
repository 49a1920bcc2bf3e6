//! Remembers each failed instance until its id returns, a newcomer replaces it, or an operator
//! removes it. Without that, a service that has lost instances would look like a smaller one.
//!
//! A departure is a copy of the instance's record. While a service has failures, orderly stops are
//! remembered too, so that the restart of a survivor is not taken for a replacement. Each departure
//! has a key of its own, so simultaneous ones never conflict; the reconciler settles them.

use std::cmp::Reverse;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::tenure::v1::InstanceRecord;

use super::instance::{StoredInstance, add_failures};
use super::keys::InstanceKey;
use super::transition::Transition;
use super::{Attempts, Registry};
use crate::primitives::{Failure, Primitives, grant_timer_lease};
use crate::reads::{Freshness, Reads};

/// Time for which a departure is remembered, in seconds.
const RETENTION_S: i64 = 7 * 86_400;
/// The departures of one such period share a lease.
const PERIOD_S: i64 = 3_600;
/// Number of departures that a service keeps. One transaction can read as many keys.
const PER_SERVICE_MAX: usize = 100;
/// Number of departures of all services, beyond which no further ones are remembered.
pub const DEPARTURES_MAX: usize = 10_000;
/// Time by which a replacement may precede a failure. Some deploys start it first, and a failure is
/// dated late if a new leader has extended its lease, or if that lease was a session's.
const HANDOVER_MS: i64 = 30_000;

impl<P: Primitives> Registry<P> {
    /// Adds the departures of `records` to a transition. A record that has `failed` gives the time
    /// of its failure in `health_since_unix_ms`. After [`Failure::LeaseUnknown`], the caller must
    /// retry.
    pub(super) async fn record_departures(
        &self,
        mut transition: Transition,
        service: &str,
        records: Vec<InstanceRecord>,
    ) -> Result<Transition, Failure> {
        let key_of = |record: &InstanceRecord| {
            self.keys.departure(service, record.registration.as_ref().map_or("", |own| &own.id))
        };
        let reads = records.iter().map(key_of).fold(Reads::default(), Reads::key);
        let reads = reads.count(self.keys.departures(service)).count(self.keys.all_departures(""));
        let mut found = reads.run(&self.primitives, Freshness::Serializable).await?;
        let [.., of_service, of_all] = found.counts[..] else { return Ok(transition) };

        let mut lease = None;
        for mut record in records {
            let earlier = found.take_one().and_then(StoredInstance::decode);
            let is_needed = (record.failed || of_service > 0) && of_all < DEPARTURES_MAX;
            if let Some(earlier) = &earlier {
                // An attempt that was stopped before it worked has not ended the earlier failure.
                if earlier.record.failed && record.never_passed && !record.failed {
                    continue;
                }
                record = succeed(&record, &earlier.record);
            } else if !is_needed {
                continue;
            }

            let id = match lease {
                Some(id) => id,
                None => *lease.insert(self.lease_for_departures().await?),
            };
            transition = transition.put(&key_of(&record), &record, id);
        }
        Ok(transition.delete(&self.keys.losses(service)))
    }

    /// Returns the lease of the current period, which outlasts the retention of all its departures.
    async fn lease_for_departures(&self) -> Result<i64, Failure> {
        let (prefix, _) = self.keys.all_departures("");
        let period = self.now_unix_ms() / (PERIOD_S * 1_000);
        let parts: [&[u8]; 2] = [&prefix, &period.to_be_bytes()];

        match grant_timer_lease(&self.primitives, &parts, RETENTION_S + PERIOD_S).await {
            (lease, Ok(_) | Err(Failure::LeaseExists)) => Ok(lease),
            (_, Err(failure)) => Err(failure),
        }
    }

    /// Deletes a service's departures that have a successor, or that it need not or cannot keep.
    pub(super) async fn settle_departures(&self, service: &str) -> Result<(), Failure> {
        let mut attempts = Attempts::default();
        while let Some(transition) = self.next_settlement(service).await? {
            if transition.commit(&self.primitives).await?.is_none() {
                attempts.record_conflict()?;
            }
        }
        Ok(())
    }

    async fn next_settlement(&self, service: &str) -> Result<Option<Transition>, Failure> {
        let read = async |reads: Reads| {
            let found = reads.run(&self.primitives, Freshness::Linearizable).await?;
            Ok::<Vec<_>, Failure>(found.into_kvs().filter_map(StoredInstance::decode).collect())
        };
        let unchanged = |transition: Transition, stored: &StoredInstance| {
            transition.if_unchanged(&stored.kv.key, Some(&stored.kv))
        };
        let delete =
            |transition, stored: &StoredInstance| unchanged(transition, stored).delete(&stored.kv.key);

        // The latest failures come first: they are kept longest, and have the fewest candidates.
        let mut departures =
            read(Reads::default().range(self.keys.departures(service), 2 * PER_SERVICE_MAX as i64)).await?;
        departures.sort_by_key(|stored| Reverse((stored.record.failed, stored.record.health_since_unix_ms)));
        let Some(first) = departures.first() else { return Ok(None) };
        let kept = if first.record.failed { PER_SERVICE_MAX } else { 0 };

        if departures.len() <= PER_SERVICE_MAX {
            let newest = RangeRequest {
                sort_target: SortTarget::Create.into(),
                sort_order: SortOrder::Descend.into(),
                limit: PER_SERVICE_MAX as i64,
                ..RangeRequest::default()
            };
            let ids = departures.iter().map(|stored| &stored.registration().id);
            let keys = ids.map(|id| self.keys.instance_key(InstanceKey::Instance, service, id));
            let reads =
                keys.fold(Reads::default(), Reads::key).range_with(self.keys.instances(service), newest);
            let instances = read(reads).await?;

            if let Some((departure, successor)) = find_successor(&departures, &instances) {
                let record = succeed(&successor.record, &departure.record);
                let transition = unchanged(delete(Transition::default(), departure), successor);
                return Ok(Some(transition.put(&successor.kv.key, &record, successor.kv.lease)));
            }
        }

        let needless = departures.get(kept..).filter(|needless| !needless.is_empty());
        Ok(needless.map(|needless| needless.iter().take(PER_SERVICE_MAX).fold(Transition::default(), delete)))
    }
}

/// Returns a departure with the instance that takes its place: the same id, or else a newcomer since
/// the failure. A newcomer that has failed too counts, so that repeated attempts leave one failure.
fn find_successor<'a>(
    departures: &'a [StoredInstance],
    instances: &'a [StoredInstance],
) -> Option<(&'a StoredInstance, &'a StoredInstance)> {
    let started = || instances.iter().filter(|stored| !stored.record.lost && !stored.record.never_passed);
    let failures = || departures.iter().filter(|stored| stored.record.failed);
    let is_same =
        |one: &StoredInstance, other: &StoredInstance| one.registration().id == other.registration().id;

    let returned = departures
        .iter()
        .find_map(|departure| Some((departure, started().find(|stored| is_same(stored, departure))?)));

    let is_newcomer = |stored: &StoredInstance, failure: &StoredInstance| {
        let InstanceRecord { joined_unix_ms, health_since_unix_ms: failed_unix_ms, .. } = failure.record;
        // After the clock was set back, only the order of the keys tells.
        let is_order_known = failed_unix_ms >= joined_unix_ms
            || !stored.record.failed && stored.kv.create_revision > failure.kv.create_revision;
        // An instance that the protection has restored fails again, and keeps its successor.
        let replaces = &stored.record.replaces;
        let is_free = replaces.is_empty() || *replaces == failure.registration().id;

        // Instances that started together are siblings. Earlier versions store no time of joining.
        let new_unix_ms = stored.record.joined_unix_ms;
        let is_much_younger = joined_unix_ms > 0 && new_unix_ms.saturating_sub(joined_unix_ms) > HANDOVER_MS;
        let allowance_ms = if is_much_younger { HANDOVER_MS } else { 0 };
        let is_in_time = new_unix_ms.saturating_add(allowance_ms) > failed_unix_ms;

        !is_same(stored, failure) && is_free && is_order_known && is_in_time
    };

    // The earliest newcomer goes first. It may be dead already, and only a later one can replace it.
    let replacements = started()
        .chain(failures())
        .filter_map(|stored| Some((failures().find(|failure| is_newcomer(stored, failure))?, stored)));
    returned.or_else(|| replacements.min_by_key(|(_, newcomer)| newcomer.record.joined_unix_ms))
}

/// Returns the record of an instance that has taken the place of `departed`.
fn succeed(record: &InstanceRecord, departed: &InstanceRecord) -> InstanceRecord {
    let mut record = record.clone();
    if record.replaces.is_empty() {
        record.replaces = departed.registration.as_ref().map(|own| own.id.clone()).unwrap_or_default();
    }
    if departed.failed {
        add_failures(&mut record, &departed.failures_unix_ms);
    }
    record
}
