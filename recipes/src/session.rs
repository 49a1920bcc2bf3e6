//! Sessions: etcd leases with a record of their owner, and a record of their end if they did not
//! expire. Knows nothing of the keys attached to a session.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::{RangeRequest, TxnRequest};
use tenure_proto::range::key_after;
use tenure_proto::tenure::v1::kill_session_request::Condition;
use tenure_proto::tenure::v1::{Belonging, Ended, Session, ended};

use crate::check;
use crate::key::ROOT;
use crate::layout::InternalKey;
use crate::numbers::{HasSession, SessionId};
use crate::primitives::{Failure, Primitives, grant_timer_lease};
use crate::reads::{Freshness, ReadResults, Reads, decode, range_request, read_keys};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::{Step, txn_with_retry};

/// Time in seconds that the end of a session stays on record. Longer than a client that reports the
/// loss may be disconnected.
pub const ENDED_TTL_S: i64 = 600;
/// The records of the sessions that end within such a period share a lease.
const ENDED_PERIOD_MS: i64 = 10_000;
/// Maximum number of sessions per page.
pub const PAGE_MAX: i64 = 1_000;
/// First segments of the keys that describe sessions themselves.
const SESSION_KINDS: [&str; 5] = ["session", "opened", "ended", "slot", "notice"];
/// Maximum number of attempts of one call. Each failed attempt means that another client's
/// succeeded.
const ATTEMPTS_MAX: usize = 16;

/// A request to open a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenRequest {
    pub ttl_s: i64,
    pub labels: BTreeMap<String, String>,
    /// Empty: retries are not recognised.
    pub client_key: String,
    /// For display only.
    pub unix_ms: i64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Opened {
    pub session: Session,
    /// The session was opened by an earlier call with the same client key.
    pub existed: bool,
    pub revision: i64,
}

/// Opens a session with the lease id `unused_lease`. If a live session has the request's client
/// key, renews and returns that session instead.
pub async fn open<P: Primitives>(
    primitives: &P,
    unused_lease: i64,
    request: &OpenRequest,
) -> Result<Opened, Error> {
    check::ttl_s(request.ttl_s)?;
    check::labels(&request.labels)?;
    check::printable_labels(&request.labels)?;
    check::optional_id("client key", &request.client_key)?;

    // On a slow disk, an attempt can time out before its two writes are done. If every retry needed as
    // many, none would succeed. The local read spares a first attempt the round trip to the leader.
    if find_opened(primitives, &request.client_key, Freshness::Serializable).await?.is_some()
        && let Some(opened) = reopen(primitives, &request.client_key).await?
    {
        return Ok(opened);
    }

    let mut session = Session {
        id: unused_lease,
        ttl: request.ttl_s,
        labels: request.labels.clone(),
        client_key: request.client_key.clone(),
        opened_unix_ms: request.unix_ms,
    };
    if let Err(failure) = primitives.check_space(session.encoded_len()).await {
        return Ok(reopen(primitives, &request.client_key).await?.ok_or(failure)?);
    }
    session.ttl = grant(primitives, unused_lease, request.ttl_s).await?;

    for _ in 0..ATTEMPTS_MAX {
        let (existing, revision) = match write_record(primitives, &session).await {
            Ok(recorded) => recorded,
            // The session was so short that it has already expired.
            Err(Failure::LeaseUnknown) => return Err(Refusal::session_gone(session.session()).into()),
            Err(failure) => return Err(failure.into()),
        };
        let Some(existing) = existing else { return Ok(Opened { session, existed: false, revision }) };

        // The client key is taken, by an earlier attempt of this call or by another session.
        if existing.id == unused_lease {
            return Ok(Opened { session: existing, existed: false, revision });
        }
        let renewed = primitives.keep_alive(existing.id).await;
        if renewed != Ok(None) {
            // The new lease is not needed. Ignore errors, because the lease expires anyway.
            let _ = primitives.revoke(unused_lease).await;
            renewed?;
            return Ok(Opened { session: existing, existed: true, revision });
        }
        // The other session has just ended, which frees the client key for the next attempt.
    }
    Err(Failure::contended(
        "cannot reuse the session of this client key: it ended during every attempt; retry",
    )
    .into())
}

/// Renews and returns the live session with this client key, if there is one. Writes nothing.
async fn reopen<P: Primitives>(primitives: &P, client_key: &str) -> Result<Option<Opened>, Failure> {
    let Some(opened) = find_opened(primitives, client_key, Freshness::Linearizable).await? else {
        return Ok(None);
    };
    let is_renewed = primitives.keep_alive(opened.session.id).await?.is_some();
    Ok(is_renewed.then_some(opened))
}

/// Reads the session that was opened with this client key.
async fn find_opened<P: Primitives>(
    primitives: &P,
    client_key: &str,
    freshness: Freshness,
) -> Result<Option<Opened>, Failure> {
    if client_key.is_empty() {
        return Ok(None);
    }

    let reads = Reads::default().key(opened_key(client_key));
    let mut found = reads.run(primitives, freshness).await?;
    let Some(kv) = found.take_one() else { return Ok(None) };
    Ok(Some(Opened { session: decode(&kv)?, existed: true, revision: found.revision }))
}

/// Grants a lease and returns the granted TTL. Retries once if the response is lost. The id must be
/// unused, so that `LeaseExists` on the retry proves that the first attempt succeeded.
async fn grant<P: Primitives>(primitives: &P, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
    let outage = match primitives.grant(lease, ttl_s).await {
        Err(Failure::Unknown(outage)) => outage,
        result => return result,
    };

    // The response was lost, so retry once.
    match primitives.grant(lease, ttl_s).await {
        Err(Failure::LeaseExists) => match primitives.time_to_live(lease).await? {
            Some(ttl) => Ok(ttl.granted_s),
            // The first attempt's lease has ended already, so nothing remains of this call.
            None => Err(Failure::Unavailable(outage)),
        },
        result => result,
    }
}

/// Writes the session's record, unless a session with the same client key exists. Returns that
/// existing session, if any, and the transaction's revision.
async fn write_record<P: Primitives>(
    primitives: &P,
    session: &Session,
) -> Result<(Option<Session>, i64), Failure> {
    let mut step = Step::default();
    step.put(session_key(session.session()), session, session.id);
    // Deduplicate by client key. The first session stores a copy of its record at `opened_key`, on
    // its own lease. While that key exists, the transaction reads it and writes nothing.
    let mut otherwise = Reads::default();
    if !session.client_key.is_empty() {
        let key = opened_key(&session.client_key);
        step.require_absent(key.clone());
        step.put(key.clone(), session, session.id);
        otherwise = otherwise.key(key);
    }

    // If a lost attempt was committed, the second one finds this session.
    let txn = TxnRequest { failure: otherwise.into_operations(), ..step.into_txn() };
    let mut found = ReadResults::from(txn_with_retry(primitives, txn).await?);
    Ok((found.take().first().map(decode::<Session>).transpose()?, found.revision))
}

/// Closes a session at the owner's request. Returns whether the session existed. `unused_lease` is
/// a free lease id for the record of the session's end.
pub async fn close<P: Primitives>(
    primitives: &P,
    unused_lease: i64,
    session: SessionId,
    unix_ms: i64,
) -> Result<bool, Error> {
    check::session(session)?;
    let ended = Ended { session: session.0, how: ended::How::Closed.into(), unix_ms, ..Ended::default() };

    let existed = record_end(primitives, unused_lease, &ended).await?;
    if !existed {
        return Ok(false);
    }
    let revoked = revoke(primitives, session).await?;
    Ok(revoked)
}

/// Records that a session is being killed. Returns whether it exists.
pub(crate) async fn record_kill<P: Primitives>(
    primitives: &P,
    unused_lease: i64,
    ended: &Ended,
) -> Result<bool, Error> {
    check::session(ended.session())?;
    check::note(&ended.reason)?;
    check::optional_id("requester", &ended.by)?;

    let killed = Ended { how: ended::How::Killed.into(), ..ended.clone() };
    record_end(primitives, unused_lease, &killed).await
}

/// Records why a session ends, unless a reason is recorded already. Returns whether the session
/// exists.
///
/// Call this before revoking the lease, so that a client that sees the session's keys disappear can
/// look up the reason.
async fn record_end<P: Primitives>(primitives: &P, unused_lease: i64, ended: &Ended) -> Result<bool, Error> {
    if !primitives.has_lease(ended.session().lease()).await? {
        return Ok(false);
    }

    let lease = lease_for_end(primitives, unused_lease, ended.unix_ms).await?;
    let key = ended_key(ended.session());
    let mut step = Step::default();
    step.require_absent(key.clone());
    step.put(key, ended, lease);

    // A retry is safe, because the condition keeps an existing record.
    txn_with_retry(primitives, step.into_txn()).await?;
    Ok(true)
}

/// Returns a lease with [`ENDED_TTL_S`] left, for the record of an end at `unix_ms`. Uses
/// `unused_lease` only if the lease of that period cannot be obtained.
async fn lease_for_end<P: Primitives>(
    primitives: &P,
    unused_lease: i64,
    unix_ms: i64,
) -> Result<i64, Failure> {
    let parts: [&[u8]; 2] = [&ROOT.key(&["ended"]), &(unix_ms / ENDED_PERIOD_MS).to_be_bytes()];
    let (shared, granted) = grant_timer_lease(primitives, &parts, ENDED_TTL_S).await;
    let is_usable = match granted {
        Ok(_) => true,
        Err(Failure::LeaseExists | Failure::Unknown(_)) => {
            primitives.keep_alive(shared).await == Ok(Some(ENDED_TTL_S))
        }
        Err(failure) => return Err(failure),
    };
    if is_usable {
        return Ok(shared);
    }

    grant(primitives, unused_lease, ENDED_TTL_S).await?;
    Ok(unused_lease)
}

/// Revokes a session's lease. Returns whether it existed.
pub(crate) async fn revoke<P: Primitives>(primitives: &P, session: SessionId) -> Result<bool, Error> {
    match primitives.revoke(session.lease()).await {
        // The response was lost, so retry. Report success even if the lease is gone, because the
        // first attempt may have revoked it.
        Err(Failure::Unknown(_)) => Ok(primitives.revoke(session.lease()).await.map(|_| true)?),
        result => Ok(result?),
    }
}

/// Returns the record of a recently closed or killed session. Returns `None` if the session is
/// alive, has expired, was revoked as a plain lease, or ended more than [`ENDED_TTL_S`] seconds
/// ago.
pub async fn ended<P: Primitives>(primitives: &P, session: SessionId) -> Result<Option<Ended>, Failure> {
    read_record(primitives, ended_key(session)).await
}

/// Returns whether successors may start without a lock delay after this end of a session.
pub(crate) fn waives_delay(ended: &Ended) -> bool {
    ended.how() == ended::How::Closed || ended.skip_delay
}

/// Returns a session's record, or `None` if the lease was not opened as a session.
pub async fn get<P: Primitives>(primitives: &P, session: SessionId) -> Result<Option<Session>, Failure> {
    read_record(primitives, session_key(session)).await
}

/// Describes a key attached to a session's lease; `None` for the session's own records.
pub fn belonging(key: Bytes) -> Option<Belonging> {
    let Some(mut segments) = ROOT.segments(&key) else {
        return Some(Belonging { key, ..Belonging::default() });
    };

    // A recipe's key has the form `<kind>/<name>/<role...>`.
    let role = segments.split_off(segments.len().min(2));
    let mut segments = segments.into_iter();
    let kind = segments.next().unwrap_or_default();
    let name = segments.next().unwrap_or_default();
    let is_session_record = SESSION_KINDS.contains(&&*kind);
    (!is_session_record).then_some(Belonging { key, kind, name, role })
}

/// The names of the locks that a session holds, and of the elections that it leads.
#[derive(Debug, Default)]
pub struct Grants {
    pub locks: BTreeSet<String>,
    pub elections: BTreeSet<String>,
}

impl Grants {
    /// Finds the grants among the keys of a session.
    pub fn among(belongings: &[Belonging]) -> Grants {
        let keys = belongings.iter().filter_map(|belonging| InternalKey::parse(&belonging.key));
        let mut grants = Grants::default();
        for key in keys.filter(InternalKey::is_holder) {
            match key {
                InternalKey::Lock(name, _) => grants.locks.insert(name),
                InternalKey::Election(name, _) => grants.elections.insert(name),
                _ => continue,
            };
        }
        grants
    }

    /// Returns whether `seen` names all of these grants.
    pub fn are_within(&self, seen: Condition) -> bool {
        self.locks.is_subset(&seen.locks.into_iter().collect())
            && self.elections.is_subset(&seen.elections.into_iter().collect())
    }
}

/// Lists up to `limit` sessions after the id `after`, or from the beginning if `after` is 0.
/// Returns the sessions, the `after` value for the next page (0 on the last page), and the read
/// revision.
pub async fn list<P: Primitives>(
    primitives: &P,
    after: SessionId,
    limit: i64,
) -> Result<(Vec<Session>, SessionId, i64), Error> {
    if !(1..=PAGE_MAX).contains(&limit) {
        let text = format!("limit must be between 1 and {PAGE_MAX}, got {limit}");
        return Err(Refusal::new(Reason::Invalid, text).into());
    }

    let (mut from, end) = ROOT.below(&["session"]);
    if after != SessionId::NONE {
        from = key_after(&session_key(after));
    }
    let range = RangeRequest { limit, ..range_request((from, end)) };
    let response = primitives.range(range).await?;

    let sessions = response.kvs.iter().map(decode::<Session>).collect::<Result<Vec<_>, _>>()?;
    let next_after = sessions.last().filter(|_| response.more).map_or(SessionId::NONE, Session::session);
    let revision = response.header.map_or(0, |header| header.revision);
    Ok((sessions, next_after, revision))
}

pub fn session_key(session: SessionId) -> Vec<u8> {
    ROOT.key(&["session", session.segment().as_str()])
}

fn opened_key(client_key: &str) -> Vec<u8> {
    ROOT.key(&["opened", client_key])
}

pub(crate) fn ended_key(session: SessionId) -> Vec<u8> {
    ROOT.key(&["ended", session.segment().as_str()])
}

async fn read_record<P: Primitives, M: Message + Default>(
    primitives: &P,
    key: Vec<u8>,
) -> Result<Option<M>, Failure> {
    let (_, [record]) = read_keys(primitives, [&key]).await?;
    record.as_ref().map(decode).transpose()
}
