//! Looks for clients that still use the source at the cutover. A leader that only renews its lease
//! or TTL leaves both sides equal, until its copy expires and the target elects a second one.
//!
//! A client may renew at any time within its TTL, so the source is observed until shortly before the
//! last holder's lease ends.

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use tenure_client::proto::mvccpb::event::EventType;
use tenure_client::{Client, Error, LeaseTtl};
use tenure_data::recovery::HOLDER_TTL_MAX_S;

use super::copy::Migration;
use super::retry::with_retries;
use super::source::{ScanError, Source};
use super::v2::Transfer;
use crate::failure::Failure;
use crate::output::warn;

const PERIOD_MIN: Duration = Duration::from_secs(2);
/// Time that is left of a stopped holder's lease after the observation, so that its keys are copied.
const REMAINDER_S: f64 = 5.0;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const CONCURRENCY: usize = 32;
const SESSIONS: &[u8] = b"/_tenure/session/";

/// A client's lease at the source.
struct Lease {
    id: i64,
    first_key: String,
    ttl_s: u64,
    /// The earliest and latest end, from the start of the observation. Servers report whole seconds.
    ends_after_s: f64,
    ends_before_s: f64,
}

/// Observes the source for `period`, by default until each holder would have renewed. Returns the
/// first key that a client writes or renews.
pub async fn find(
    migration: &Migration,
    mut v2: Option<&mut Transfer>,
    period: Option<Duration>,
) -> Result<Option<String>, Failure> {
    let Source::Live(client) = &migration.source else { return Ok(None) };
    if period == Some(Duration::ZERO) {
        return Ok(None);
    }

    let started = Instant::now();
    let revision = migration.source.revision(&migration.range).await?;
    let mut leases = read_leases(migration, client, migration.leases.source_ids(), started).await?;
    let v2_ttl_s = match &mut v2 {
        Some(transfer) => transfer.start_observing().await?,
        None => 0.0,
    };

    let holders = leases.iter().filter(|lease| lease.ttl_s <= HOLDER_TTL_MAX_S);
    let holder_ids: Vec<i64> = holders.clone().map(|lease| lease.id).collect();
    let due_s = |end_s: f64, ttl_s: f64| end_s - REMAINDER_S.min(ttl_s / 2.0);
    let last_due_s = holders
        .map(|lease| due_s(lease.ends_before_s, lease.ttl_s as f64))
        .fold(due_s(v2_ttl_s, v2_ttl_s), f64::max);
    let period = period.unwrap_or(Duration::from_secs(last_due_s.ceil() as u64).max(PERIOD_MIN));
    warn(&format!("checking for {} s that no client still uses the source", period.as_secs_f64()));

    let poll = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_last = started.elapsed() >= period;

            let mut key = first_renewed(migration, client, &mut leases, started).await?;
            if let (None, Some(transfer)) = (&key, &v2) {
                key = transfer.first_written().await?;
            }
            if key.is_some() || is_last {
                return Ok::<_, Failure>(key);
            }
        }
    };
    let key = tokio::select! {
        key = poll => key?,
        key = next_put(migration, client, revision) => Some(key?),
    };

    // The watch ignores deletions, because it cannot tell them from expiries.
    let key = match (key, migration.first_change_after(revision).await) {
        (Some(key), _) | (None, Ok(Some(key))) => Some(key),
        (None, Ok(None) | Err(ScanError::Compacted)) => None,
        (None, Err(ScanError::Failed(failure))) => return Err(failure),
    };

    // The wait must not shorten the time that stopped holders have to move.
    migration.leases.renew(&holder_ids).await?;
    Ok(key)
}

/// Waits for a put after `revision`, and returns its key. A comparison would miss a lock that is
/// taken and released.
async fn next_put(migration: &Migration, client: &Client, revision: i64) -> Result<String, Error> {
    let range = &migration.range;
    let mut watch = client.watch(&range.start).to(&range.end).from(revision + 1).await?;
    loop {
        let puts = watch.next().await?.events.into_iter().filter(|event| event.r#type() == EventType::Put);
        if let Some(pair) = puts.filter_map(|event| event.kv).find(|pair| is_of_client(migration, &pair.key))
        {
            return Ok(pair.key.escape_ascii().to_string());
        }
    }
}

/// Returns whether a key shows a client that has to move. The server writes and renews other
/// internal keys by itself.
fn is_of_client(migration: &Migration, key: &[u8]) -> bool {
    migration.range.covers(key) || (migration.range.is_everything() && key.starts_with(SESSIONS))
}

/// Reads `leases` again, and returns a key of the first one whose end has moved.
async fn first_renewed(
    migration: &Migration,
    client: &Client,
    leases: &mut [Lease],
    started: Instant,
) -> Result<Option<String>, Error> {
    let ids = leases.iter().map(|lease| lease.id).collect();
    for current in read_leases(migration, client, ids, started).await? {
        let Ok(position) = leases.binary_search_by_key(&current.id, |lease| lease.id) else { continue };
        let earlier = &mut leases[position];

        if current.ends_after_s > earlier.ends_before_s {
            return Ok(Some(current.first_key));
        }
        earlier.ends_before_s = earlier.ends_before_s.min(current.ends_before_s);
    }
    Ok(None)
}

/// Returns those of the leases that have time left and a client's key, in the order of `ids`.
async fn read_leases(
    migration: &Migration,
    client: &Client,
    ids: Vec<i64>,
    started: Instant,
) -> Result<Vec<Lease>, Error> {
    let leases = client.leases();
    let read = async |id| {
        let sent_s = started.elapsed().as_secs_f64();
        let found = with_retries(|| leases.time_to_live(id)).await?;

        Ok::<_, Error>(found.and_then(|LeaseTtl { remaining_s, granted_s, keys }| {
            let key = keys.iter().find(|key| is_of_client(migration, key))?;
            (remaining_s > 0).then(|| Lease {
                id,
                first_key: key.escape_ascii().to_string(),
                ttl_s: granted_s.unsigned_abs(),
                ends_after_s: sent_s + remaining_s as f64,
                // One second for the rounding, and a margin for the drift of the clocks.
                ends_before_s: started.elapsed().as_secs_f64() + remaining_s as f64 + 1.1,
            })
        }))
    };

    let found: Vec<_> = stream::iter(ids).map(read).buffered(CONCURRENCY).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
