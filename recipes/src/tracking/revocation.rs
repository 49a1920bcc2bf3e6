//! Revocations of grants. Each has a record below its session's id and, unless the operator
//! skipped the wait, a barrier key that blocks successors. Both disappear together: when the holder
//! acknowledges, or when its deadline has certainly passed.
//!
//! A session can outlast that deadline, for example through a change of the Raft leader. A renewal that
//! cannot show the loss must then still fail, so a mark on the session stays until it is acknowledged.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::RevocationRecord;

use crate::key::{ROOT, hexadecimal};
use crate::numbers::{HasSession, HasToken, SessionId, Token};
use crate::planted::{self, Bug};
use crate::primitives::{Failure, NO_LEASE, Primitives, grant_timer_lease};
use crate::reads::{Freshness, Reads, decode};
use crate::step::{Step, TxnOutcome};

/// First segment of the records' keys.
pub const KIND: &str = "revoked";
const ATTEMPTS_MAX: usize = 16;
/// Maximum number of acquisitions whose records are read in one transaction.
const IDS_PER_READ: usize = 100;
/// Maximum number of concurrent transactions for one session.
pub(crate) const CONCURRENCY: usize = 32;

/// A revocation that has not been acknowledged.
pub(crate) struct Pending {
    pub record: RevocationRecord,
    stored: KeyValue,
}

impl Pending {
    pub fn decode(stored: KeyValue) -> Result<Pending, Failure> {
        Ok(Pending { record: decode(&stored)?, stored })
    }

    /// Makes the transaction delete the record and the barrier.
    pub fn remove(&self, step: &mut Step) {
        step.require_unchanged(self.stored.key.to_vec(), self.stored.mod_revision);
        for key in self.keys() {
            step.delete(key);
        }
    }

    /// Returns the record's key, and the barrier's if there is one.
    fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        [&self.stored.key, &self.record.barrier]
            .into_iter()
            .filter(|key| !key.is_empty())
            .map(|key| key.to_vec())
    }

    /// Attaches the revocation's keys to a lease of `ttl_s`, or deletes them if `ttl_s` is `None`
    /// because the session has ended. A conflict is not reported, so callers must read the record
    /// again.
    async fn start_timer<P: Primitives>(&self, primitives: &P, ttl_s: Option<i64>) -> Result<(), Failure> {
        debug_assert_eq!(self.stored.lease, NO_LEASE, "a running timer is never restarted");
        let mut step = Step::default();
        if let Some(ttl_s) = ttl_s {
            // If the lease exists, another process has granted it for this revocation.
            let parts: [&[u8]; 2] = [&self.stored.key, &self.stored.create_revision.to_be_bytes()];
            let (lease, granted) = grant_timer_lease(primitives, &parts, ttl_s).await;
            match granted {
                Ok(_) | Err(Failure::LeaseExists | Failure::Unknown(_)) => {}
                Err(failure) => return Err(failure),
            }

            step.require_unchanged(self.stored.key.to_vec(), self.stored.mod_revision);
            for key in self.keys() {
                step.attach(key, lease);
            }
        } else {
            self.remove(&mut step);
        }

        // The lease is unknown if it has expired or its grant was lost. As after a conflict, the
        // caller's next read shows whether the timer is still missing.
        match step.run(primitives).await {
            Ok(TxnOutcome::Committed(_) | TxnOutcome::Conflict | TxnOutcome::Unknown)
            | Err(Failure::LeaseUnknown) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// Adds the revocation record and a notice for the holder to `step`. The caller must write the
/// barrier key without a lease, and call [`start_timers`] after the commit. `owner` is as in [`key`].
pub(crate) fn begin(step: &mut Step, record: &RevocationRecord, owner: Option<&str>) {
    let name = record.revocation.as_ref().map_or("", |revocation| &revocation.name);
    step.put(key(record.session(), record.acquisition_id, name, owner), record, NO_LEASE);
    super::notify(step, record.session());

    if let Some(revocation) = &record.revocation {
        let mark = mark_key(record.session(), record.acquisition_id, revocation.token(), name);
        step.touch(mark, record.session().lease());
    }
}

fn mark_key(session: SessionId, acquisition_id: i64, token: Token, name: &str) -> Vec<u8> {
    let [session, id, token] = [session.0, acquisition_id, token.0].map(hexadecimal);
    ROOT.key(&[super::NOTICE, &session, &id, &token, name])
}

/// Returns the key range of an acquisition's marks.
pub(crate) fn marks_of(session: SessionId, acquisition_id: i64) -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[super::NOTICE, session.segment().as_str(), &hexadecimal(acquisition_id)])
}

/// Returns the key of a record. `owner` is a lock holder's id, which tells apart the grants that have
/// no acquisition id.
pub(crate) fn key(session: SessionId, acquisition_id: i64, name: &str, owner: Option<&str>) -> Vec<u8> {
    let (session, id) = (session.segment(), hexadecimal(acquisition_id));
    let mut segments = vec![KIND, session.as_str(), &id, name];
    segments.extend(owner.filter(|_| acquisition_id == 0));
    ROOT.key(&segments)
}

/// Acknowledges the revocation of the grant with this token and no acquisition id. `owner` is as in
/// [`key`]. Returns whether there was one; the caller must then run the transitions that are due.
pub(crate) async fn acknowledge<P: Primitives>(
    primitives: &P,
    session: SessionId,
    name: &str,
    owner: Option<&str>,
    token: Token,
) -> Result<bool, Failure> {
    let has_token =
        |pending: &Pending| pending.record.revocation.as_ref().is_some_and(|one| one.token() == token);

    // The start of the timer changes the record, so read until it is gone.
    for attempt in 0..ATTEMPTS_MAX {
        let reads = Reads::default().key(key(session, 0, name, owner)).key(mark_key(session, 0, token, name));
        let mut found = reads.run(primitives, Freshness::Linearizable).await?;

        let mut step = Step::default();
        if let Some(pending) = found.take_one().map(Pending::decode).transpose()?.filter(has_token) {
            pending.remove(&mut step);
        }
        if let Some(mark) = found.take_one() {
            step.delete(mark.key);
        }

        if step.changes_nothing() {
            return Ok(attempt > 0);
        }
        step.run(primitives).await?;
    }
    Err(Failure::contended(format!("too many concurrent changes to the revocation of token {token}; retry")))
}

/// Returns whether a session has a revocation of which a renewal cannot tell: any if the renewal has
/// no report, and otherwise one of a grant without an acquisition id.
pub async fn is_untold<P: Primitives>(
    primitives: &P,
    session: SessionId,
    has_report: bool,
) -> Result<bool, Failure> {
    let (records, marks) = if has_report {
        (range_of(session, 0), marks_of(session, 0))
    } else {
        (range(session), ROOT.below(&[super::NOTICE, session.segment().as_str()]))
    };
    let found = Reads::default().count(records).count(marks).run(primitives, Freshness::Linearizable).await?;
    Ok(found.counts.iter().any(|count| *count > 0) && !planted::is(Bug::SilentRenewal))
}

fn range_of(session: SessionId, acquisition_id: i64) -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND, session.segment().as_str(), &hexadecimal(acquisition_id)])
}

/// Returns the key range of a session's records.
pub(crate) fn range(session: SessionId) -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND, session.segment().as_str()])
}

/// Returns the revocations of a session. Linearizable.
pub(crate) async fn pending<P: Primitives>(
    primitives: &P,
    session: SessionId,
) -> Result<Vec<Pending>, Failure> {
    let all_ids = None;
    pending_of(primitives, session, all_ids).await
}

/// Returns the revocations of a session's acquisitions with these `ids`, or else of all. The
/// records of each acquisition are read linearizably.
pub(crate) async fn pending_of<P: Primitives>(
    primitives: &P,
    session: SessionId,
    ids: Option<&BTreeSet<i64>>,
) -> Result<Vec<Pending>, Failure> {
    let range_of = |id: &i64| range_of(session, *id);
    let ranges = ids.map_or_else(|| vec![range(session)], |ids| ids.iter().map(range_of).collect());

    let mut records = Vec::new();
    let mut freshness = Freshness::Linearizable;
    for batch in ranges.chunks(IDS_PER_READ) {
        let reads = batch.iter().cloned().fold(Reads::default(), Reads::full_range);
        let found = reads.run(primitives, freshness).await?;
        freshness = Freshness::AtLeast(found.revision);
        records.extend(found.into_kvs());
    }
    records.into_iter().map(Pending::decode).collect()
}

/// Returns the acquisition id in the key of a record.
pub fn acquisition_id(key: &[u8]) -> Option<i64> {
    i64::from_str_radix(ROOT.segments(key)?.get(2)?, 16).ok()
}

/// Starts a timer for each of the session's revocations that has none. The timers last for the
/// session's remaining TTL. Safe to call at any time by any process.
pub async fn start_timers<P: Primitives>(primitives: &P, session: SessionId) -> Result<(), Failure> {
    let all_ids = None;
    start_timers_of(primitives, session, all_ids).await
}

/// Runs [`start_timers`] for the acquisitions with these `ids`, or else for all.
pub async fn start_timers_of<P: Primitives>(
    primitives: &P,
    session: SessionId,
    ids: Option<&BTreeSet<i64>>,
) -> Result<(), Failure> {
    for _ in 0..ATTEMPTS_MAX {
        let mut untimed = pending_of(primitives, session, ids).await?;
        untimed.retain(|pending| pending.stored.lease == NO_LEASE);
        if untimed.is_empty() {
            return Ok(());
        }

        // Read the TTL after the revocations, so that it includes every renewal that the holder
        // received while its grants were still valid.
        let ttl_s = remaining_s(primitives, session.lease()).await?;
        let start = |pending: Pending| async move { pending.start_timer(primitives, ttl_s).await };
        stream::iter(untimed).map(Ok).try_for_each_concurrent(CONCURRENCY, start).await?;
    }
    Err(Failure::contended(format!(
        "too many concurrent changes to the revocations of session {session}; retry"
    )))
}

/// Returns the seconds until all of these revocation keys have expired, or 0 if `keys` is empty.
pub(crate) async fn max_wait_s<P: Primitives>(primitives: &P, keys: &[KeyValue]) -> Result<i64, Failure> {
    // A later revocation of a session never ends before an earlier one.
    let Some(latest) = keys.iter().max_by_key(|kv| kv.mod_revision) else { return Ok(0) };
    Ok(remaining_s(primitives, latest.lease).await?.unwrap_or(0))
}

/// Returns the seconds for which a session's revocations may still block successors.
pub async fn session_wait_s<P: Primitives>(primitives: &P, session: SessionId) -> Result<i64, Failure> {
    let pending = pending(primitives, session).await?;
    let blocking = pending.into_iter().filter(|pending| !pending.record.barrier.is_empty());
    let keys: Vec<KeyValue> = blocking.map(|pending| pending.stored).collect();
    max_wait_s(primitives, &keys).await
}

/// Returns a lease's remaining seconds, rounded up, or `None` if it has ended.
pub(crate) async fn remaining_s<P: Primitives>(primitives: &P, lease: i64) -> Result<Option<i64>, Failure> {
    let ttl = primitives.time_to_live(lease).await?;
    Ok(ttl.map(|ttl| (ttl.remaining_s + 1).min(ttl.granted_s)))
}
