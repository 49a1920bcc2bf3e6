//! Describes one lock for people and tools: its holders, its queue, and what the queue waits for.

use futures::{StreamExt, TryStreamExt, stream};
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{
    LockDelay, LockHolder, LockHolding, LockPolicy, LockQueued, LockRecord, LockSummary, LockWaiter,
};

use super::keys::{Keys, ORIGINAL, Owner, Part, UPGRADED, part};
use super::records::{QueueEntry, StoredRecord, decode_policy};
use crate::check;
use crate::numbers::{HasSession, HasToken, Token};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;

/// Maximum number of holders in a summary.
pub const SUMMARY_HOLDERS_MAX: usize = 16;
/// Maximum number of holders, and of waiters, in an inspection.
pub const LIMIT_MAX: i64 = 1_000;
const DEFAULT_LIMIT: i64 = 100;
/// Number of leases that are looked up at once, so that they share a round trip to the leader.
const LOOKUPS_AT_ONCE: usize = 64;
/// Reported instead of a time that has not been looked up.
const UNKNOWN_S: i64 = -1;

#[derive(Clone, Debug, PartialEq)]
pub struct Inspected {
    /// Without holders, which are listed separately.
    pub lock: LockSummary,
    pub holders: Vec<LockHolder>,
    pub waiters: Vec<LockWaiter>,
    pub policy: LockPolicy,
    pub revision: i64,
}

/// Returns a lock with at most `limit` holders and waiters; 0 selects the default.
pub async fn inspect<P: Primitives>(primitives: &P, name: &str, limit: i64) -> Result<Inspected, Error> {
    check::name("lock", name)?;
    let limit = if limit <= 0 { DEFAULT_LIMIT } else { limit.min(LIMIT_MAX) };

    let keys = Keys::new(name);
    let (stored, revision) = StoredRecord::read(primitives, &keys, Freshness::Linearizable).await?;
    let freshness = Freshness::AtLeast(revision);

    let mut reads = Reads::default().key(keys.policy());
    if !stored.record.line.is_empty() {
        reads = reads.range(keys.queue_from(&stored.record.line), limit);
    }
    let mut found = reads.run(primitives, freshness).await?;
    let policy = decode_policy(found.take_one().as_ref())?;
    let waiters = found.take().iter().map(decode_waiter).collect::<Result<_, _>>()?;

    let mut lock = summarize_record(primitives, name, &stored.record).await?;
    let mut holders = read_holders(primitives, name, &stored.record, limit, freshness).await?;
    fill_lease_times(primitives, &mut holders).await?;
    fill_blocking_times(primitives, name, &mut lock).await?;

    Ok(Inspected { lock, holders, waiters, policy, revision })
}

/// Sets each holder's remaining and granted TTL. They are not stored in keys, so each holder takes
/// a lease lookup. They stay unknown if the session has ended.
async fn fill_lease_times<P: Primitives>(primitives: &P, holders: &mut [LockHolder]) -> Result<(), Failure> {
    let lookups: Vec<_> =
        holders.iter().map(|holder| primitives.time_to_live(holder.session().lease())).collect();
    let times: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_AT_ONCE).try_collect().await?;
    for (holder, ttl) in holders.iter_mut().zip(times) {
        if let Some(ttl) = ttl {
            holder.remaining_s = ttl.remaining_s;
            holder.ttl_s = ttl.granted_s;
        }
    }
    Ok(())
}

/// Sets the time for which each revoked holder and the lock delay still block successors.
async fn fill_blocking_times<P: Primitives>(
    primitives: &P,
    name: &str,
    lock: &mut LockSummary,
) -> Result<(), Failure> {
    for holder in &mut lock.revoked {
        let owner = Owner::from(&*holder);
        holder.remaining_s = super::revocation_wait_s(primitives, name, holder.token(), Some(&owner)).await?;
    }

    if lock.delay.is_some() {
        lock.delay = Some(super::delay::describe(primitives, name).await?);
    }
    Ok(())
}

/// Returns a summary of the lock's holders and queue from this member's possibly stale state.
pub async fn summary<P: Primitives>(primitives: &P, name: &str) -> Result<LockSummary, Failure> {
    let (stored, revision) =
        StoredRecord::read(primitives, &Keys::new(name), Freshness::Serializable).await?;
    let mut lock = summarize_record(primitives, name, &stored.record).await?;
    let limit = SUMMARY_HOLDERS_MAX as i64;
    lock.holders =
        read_holders(primitives, name, &stored.record, limit, Freshness::AtLeast(revision)).await?;
    Ok(lock)
}

/// Returns the number of waiters ahead of the queue position `number`.
pub async fn ahead<P: Primitives>(primitives: &P, name: &str, number: &str) -> Result<i64, Failure> {
    let keys = Keys::new(name);
    let (stored, _) = StoredRecord::read(primitives, &keys, Freshness::Serializable).await?;
    let queue_start = &stored.record.line;
    count_keys(primitives, keys.queue_at(queue_start), keys.queue_at(number)).await
}

/// Builds a summary with the waiter count and the revoked holders, but no current holders.
async fn summarize_record<P: Primitives>(
    primitives: &P,
    name: &str,
    record: &LockRecord,
) -> Result<LockSummary, Failure> {
    let mut lock = base_summary(name, record);
    let queue_start = &record.line;
    if !queue_start.is_empty() {
        let (from, to) = Keys::new(name).queue_from(queue_start);
        lock.waiter_count = count_keys(primitives, from, to).await?;
    }

    if record.revocations > 0 {
        let reads = Reads::default().range(Keys::new(name).all_revoked(), SUMMARY_HOLDERS_MAX as i64);
        let barriers = reads.run(primitives, Freshness::Serializable).await?.take();
        lock.revoked = barriers.iter().map(decode).collect::<Result<_, _>>()?;
    }
    Ok(lock)
}

/// Builds a summary from the record alone.
pub(super) fn base_summary(name: &str, record: &LockRecord) -> LockSummary {
    LockSummary {
        name: name.to_owned(),
        mode: record.mode,
        holder_count: record.holders.into(),
        permits_used: record.permits_used,
        capacity: record.capacity,
        delay: (record.delay_lease != 0)
            .then(|| LockDelay { remaining_s: UNKNOWN_S, ..LockDelay::default() }),
        ..LockSummary::default()
    }
}

async fn count_keys<P: Primitives>(primitives: &P, from: Vec<u8>, to: Vec<u8>) -> Result<i64, Failure> {
    let key = from.into();
    let range_end = to.into();
    let range =
        RangeRequest { key, range_end, count_only: true, serializable: true, ..RangeRequest::default() };
    Ok(primitives.range(range).await?.count)
}

/// Reads up to `limit` holders and sorts them by token.
async fn read_holders<P: Primitives>(
    primitives: &P,
    name: &str,
    record: &LockRecord,
    limit: i64,
    freshness: Freshness,
) -> Result<Vec<LockHolder>, Failure> {
    let keys = Keys::new(name);
    // The record names an exclusive holder. Other holders are found by listing their keys.
    let reads = match &record.exclusive {
        Some(id) => {
            let owner = Owner::from(id);
            Reads::default().key(keys.holder(&owner, id.upgraded))
        }
        None if record.holders == 0 => return Ok(Vec::new()),
        None => Reads::default().range(keys.holders(ORIGINAL), limit).range(keys.holders(UPGRADED), limit),
    };

    let found = reads.run(primitives, freshness).await?;
    let kvs = found.into_kvs().take(limit as usize);
    let mut holders = kvs.map(|kv| decode_holder(&kv)).collect::<Result<Vec<_>, _>>()?;
    holders.sort_by_key(|holder| holder.token());
    Ok(holders)
}

/// Decodes a holder key.
pub(super) fn decode_holder(kv: &KeyValue) -> Result<LockHolder, Failure> {
    let holding: LockHolding = decode(kv)?;
    let owner = match part(&kv.key) {
        Some((_, Part::Holder { owner, .. })) => owner,
        _ => Owner::default(),
    };
    Ok(describe_holder(owner, Token::of(kv), holding))
}

/// Builds the API message for a holder. The lease times are unknown without a lease lookup.
pub(super) fn describe_holder(owner: Owner, token: Token, holding: LockHolding) -> LockHolder {
    LockHolder {
        session_id: owner.session.0,
        owner_id: owner.id,
        mode: holding.mode,
        permits: holding.permits,
        token: token.0,
        labels: holding.labels,
        since_unix_ms: holding.since_unix_ms,
        remaining_s: UNKNOWN_S,
        ttl_s: UNKNOWN_S,
        release_requested: holding.release_requested,
    }
}

fn decode_waiter(kv: &KeyValue) -> Result<LockWaiter, Failure> {
    let QueueEntry { owner, queued, .. } = QueueEntry::decode(kv)?;
    let LockQueued { locks, labels, since_unix_ms, .. } = queued;
    Ok(LockWaiter { session_id: owner.session.0, owner_id: owner.id, locks, labels, since_unix_ms })
}
