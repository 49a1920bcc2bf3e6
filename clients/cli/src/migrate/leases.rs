//! Copies leases to the target and keeps them alive for as long as they exist at the source. A
//! lease keeps its ID unless the target uses that ID for another lease.
//!
//! A lease with more than half of its time left is probably being renewed by a client. It gets its
//! full TTL at the target, so that the client finds the usual TTL. Any other lease gets its
//! remaining time. So no lease ends earlier than it would have at the source.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tenure_client::{Client, Error, LeaseTtl};
use tokio::task::{JoinHandle, JoinSet};

use super::source::{Source, with_retries};
use crate::failure::Failure;
use crate::running::warn;

/// Maximum number of concurrent requests.
const CONCURRENCY: usize = 32;
/// Interval at which the renewal task looks for due leases, and the longest time between two checks
/// of the same lease.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A practically infinite duration.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The state of a source lease.
#[derive(Clone, Copy, Debug)]
enum LeaseState {
    Copied(Copied),
    /// The source no longer has the lease. Holds its ID at the target, if it was copied.
    Expired(Option<i64>),
}

#[derive(Clone, Copy, Debug)]
struct Copied {
    id: i64,
    ttl: Duration,
    /// Time just before the last renewal, so the lease lasts at least its TTL from then on.
    renewed: Instant,
    /// Time of the next check whether the source's lease was renewed.
    due: Instant,
}

impl Copied {
    /// Creates the record of a copied lease, and schedules the next check before the copy expires.
    fn new(id: i64, ttl: Duration, renewed: Instant) -> Copied {
        let remaining = ttl.saturating_sub(renewed.elapsed());
        let due = Instant::now() + (ttl / 4).min(remaining / 2).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX);
        Copied { id, ttl, renewed, due }
    }
}

#[derive(Clone)]
struct Shared {
    source: Source,
    target: Client,
    known: Arc<Mutex<BTreeMap<i64, LeaseState>>>,
}

/// All known leases, and the task that renews them until this value is dropped.
pub struct Leases {
    shared: Shared,
    renewal_task: JoinHandle<()>,
}

impl Drop for Leases {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

impl Leases {
    pub fn new(source: Source, target: Client) -> Leases {
        let shared = Shared { source, target, known: Arc::default() };
        let renewal_task = tokio::spawn(shared.clone().run_renewals());
        Leases { shared, renewal_task }
    }

    /// Grants the given source leases at the target, skipping ID 0 and leases seen before.
    pub async fn copy_missing(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), Failure> {
        let mut new_ids: Vec<i64> = {
            let known = self.shared.lock();
            ids.into_iter().filter(|id| *id != 0 && !known.contains_key(id)).collect()
        };
        new_ids.sort_unstable();
        new_ids.dedup();

        for batch in new_ids.chunks(CONCURRENCY) {
            let mut tasks: JoinSet<Result<(), Error>> = JoinSet::new();
            for id in batch {
                let shared = self.shared.clone();
                let id = *id;
                tasks.spawn(async move {
                    let state = shared.copy(id).await?;
                    shared.lock().insert(id, state);
                    Ok(())
                });
            }
            while let Some(result) = tasks.join_next().await {
                result.map_err(|error| Failure::failed(format!("a lease copy task failed: {error}")))??;
            }
        }
        Ok(())
    }

    /// Copies all leases, including those without keys.
    pub async fn copy_all(&self) -> Result<(), Failure> {
        let ids = match &self.shared.source {
            Source::Live(client) => with_retries(|| async { client.leases().list().await }).await?,
            Source::File(file) => file.leases(),
        };
        self.copy_missing(ids).await
    }

    /// Maps a source lease ID to the ID of its copy at the target. ID 0 (no lease) maps to 0.
    /// Returns `None` if the lease has expired or has not been copied.
    pub fn target_id(&self, id: i64) -> Option<i64> {
        if id == 0 {
            return Some(0);
        }
        match self.shared.lock().get(&id) {
            Some(LeaseState::Copied(copied)) => Some(copied.id),
            Some(LeaseState::Expired(_)) | None => None,
        }
    }

    /// Returns the number of leases that still exist.
    pub fn count(&self) -> usize {
        self.shared.lock().values().filter(|state| matches!(state, LeaseState::Copied(_))).count()
    }

    /// Revokes the target's copies of expired source leases, unless keys are still attached.
    pub async fn revoke_expired(&self) -> Result<(), Failure> {
        let expired: Vec<i64> = {
            let known = self.shared.lock();
            let expired = known.values().filter_map(|state| match state {
                LeaseState::Expired(target_id) => *target_id,
                LeaseState::Copied(_) => None,
            });
            expired.collect()
        };

        let leases = self.shared.target.leases();
        for id in expired {
            let lease = with_retries(|| async { leases.time_to_live(id).await }).await?;
            if lease.is_some_and(|lease| lease.keys.is_empty()) {
                with_retries(|| async { leases.revoke(id).await }).await?;
            }
        }
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<i64, LeaseState>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read_source_lease(&self, id: i64) -> Result<Option<LeaseTtl>, Error> {
        match &self.source {
            Source::Live(client) => with_retries(|| async { client.leases().time_to_live(id).await }).await,
            Source::File(file) => Ok(file.lease(id).cloned()),
        }
    }

    /// Grants the source's lease `id` at the target, under the same ID if that is free.
    async fn copy(&self, id: i64) -> Result<LeaseState, Error> {
        let Some(source_lease) = self.read_source_lease(id).await? else {
            return Ok(match &self.source {
                Source::Live(_) => LeaseState::Expired(None),
                // The file has the key but no longer its lease. An etcd started from this file
                // would keep the key, so it is copied without a lease.
                Source::File(_) => LeaseState::Copied(Copied::new(0, FOREVER, Instant::now())),
            });
        };

        // A lease with over half of its TTL left is probably being renewed, so keep the full TTL.
        let is_being_renewed = source_lease.remaining_s.saturating_mul(2) > source_lease.granted_s;
        let ttl_s = if is_being_renewed { source_lease.granted_s } else { source_lease.remaining_s }.max(1);

        let renewed = Instant::now();
        let leases = self.target.leases();
        let grant = || async { leases.grant_as(id, ttl_s).await };
        let (target_id, ttl_s) = match with_retries(grant).await? {
            Some(ttl_s) => (id, ttl_s),
            None => self.resolve_id_conflict(id, ttl_s, &source_lease).await?,
        };
        Ok(LeaseState::Copied(Copied::new(target_id, clamped_duration(ttl_s), renewed)))
    }

    /// Handles a source lease whose ID already exists at the target. Returns the ID and TTL to use.
    ///
    /// The existing lease is reused if all its keys also belong to the source lease, as after an
    /// interrupted migration. Otherwise a lease with a new ID is granted.
    async fn resolve_id_conflict(
        &self,
        id: i64,
        ttl_s: i64,
        source_lease: &LeaseTtl,
    ) -> Result<(i64, i64), Error> {
        let leases = self.target.leases();
        if let Some(existing) = with_retries(|| async { leases.time_to_live(id).await }).await?
            && existing.keys.iter().all(|key| source_lease.keys.contains(key))
            && let Some(ttl_s) = with_retries(|| async { leases.keep_alive(id).await }).await?
        {
            return Ok((id, ttl_s));
        }

        let (new_id, ttl_s) = with_retries(|| async { leases.grant(ttl_s).await }).await?;
        warn(&format!(
            "lease ID {id:x} is already in use at the target; the source's lease gets ID {new_id:x}"
        ));
        Ok((new_id, ttl_s))
    }

    /// Renews leases that have less time left at the target than at the source.
    async fn run_renewals(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let due: Vec<(i64, Copied)> = {
                let known = self.lock();
                let copied = known.iter().filter_map(|(id, state)| match state {
                    LeaseState::Copied(copied) => Some((*id, *copied)),
                    LeaseState::Expired(_) => None,
                });
                // ID 0 marks a lease that was missing from a snapshot and has no copy.
                copied.filter(|(_, copied)| copied.id != 0 && copied.due <= Instant::now()).collect()
            };

            for batch in due.chunks(CONCURRENCY) {
                let mut tasks = JoinSet::new();
                for (id, copied) in batch {
                    let shared = self.clone();
                    let id = *id;
                    let copied = *copied;
                    tasks.spawn(async move { shared.renew(id, copied).await });
                }
                // Leases whose check failed stay due.
                while tasks.join_next().await.is_some() {}
            }
        }
    }

    fn record(&self, id: i64, copied: Copied) {
        self.lock().insert(id, LeaseState::Copied(copied));
    }

    /// Renews the target's copy of lease `id` if it would expire before the original. After an
    /// error the lease stays due, so the next round retries.
    async fn renew(&self, id: i64, copied: Copied) {
        let source_remaining = match &self.source {
            Source::Live(client) => match client.leases().time_to_live(id).await {
                Ok(Some(lease)) => clamped_duration(lease.remaining_s),
                Ok(None) => {
                    // The lease's keys are deleted at the target when their watch events arrive.
                    self.lock().insert(id, LeaseState::Expired(Some(copied.id)));
                    return;
                }
                Err(_) => return,
            },
            // Leases in a snapshot never expire, so always renew their copies.
            Source::File(_) => FOREVER,
        };

        let target_remaining = copied.ttl.saturating_sub(copied.renewed.elapsed());
        if target_remaining >= source_remaining {
            self.record(id, Copied::new(copied.id, copied.ttl, copied.renewed));
            return;
        }

        let renewed = Instant::now();
        match self.target.leases().keep_alive(copied.id).await {
            Ok(Some(ttl_s)) => {
                self.record(id, Copied::new(copied.id, clamped_duration(ttl_s), renewed));
            }
            // The lease has expired at the target. Removing it here lets it be copied again, and
            // the final comparison restores its keys.
            Ok(None) => drop(self.lock().remove(&id)),
            Err(_) => {}
        }
    }
}

/// Converts a number of seconds from a response, which may be negative or very large.
fn clamped_duration(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or_default()).min(FOREVER)
}
