//! Copies leases to the target and keeps them alive for as long as they exist at the source. A
//! lease keeps its ID unless the target uses that ID for another lease.
//!
//! A lease with more than half of its time left is probably being renewed by a client. It gets its
//! full TTL at the target, so that the client finds the usual TTL. Any other lease gets its
//! remaining time. So no lease ends earlier than it would have at the source.
//!
//! While the source does not respond, all copies are renewed. A copy that expires nevertheless is
//! granted again, and its keys are copied again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tenure_client::{Client, Error, LeaseTtl};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};

use super::retry::with_retries;
use super::source::{KeyRange, Source};
use crate::failure::Failure;
use crate::output::warn;

/// Maximum number of concurrent requests.
const CONCURRENCY: usize = 32;
/// Interval at which the renewal task looks for due leases, and the longest time between two checks
/// of the same lease.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_mins(10);
/// Time that a renewal waits for the source. It must leave time to renew the shortest lease,
/// which has 2 s by default.
const SOURCE_TIMEOUT: Duration = Duration::from_millis(500);
const _: () = assert!(POLL_INTERVAL.as_millis() + SOURCE_TIMEOUT.as_millis() < 2_000);
/// A practically infinite duration.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The state of a source lease.
#[derive(Clone, Copy, Debug)]
enum LeaseState {
    Copied(Copied),
    /// The source no longer has the lease. Holds its ID at the target, if it was copied.
    Expired(Option<i64>),
}

/// The result of querying the source for a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceResponse {
    /// The lease lasts for at most this long, unless it is renewed.
    Alive {
        remaining: Duration,
    },
    Expired,
    /// The source was not queried, or the query failed or timed out.
    Unknown,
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

    fn remaining(&self) -> Duration {
        self.ttl.saturating_sub(self.renewed.elapsed())
    }
}

#[derive(Clone)]
struct Shared {
    source: Source,
    target: Client,
    known: Arc<Mutex<BTreeMap<i64, LeaseState>>>,
    /// The target's keys that the migration may delete, or `None` if it deletes none.
    replaced: Option<KeyRange>,
    /// Notified when a copy has expired before its original.
    lost: Arc<Notify>,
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
    pub fn new(source: Source, target: Client, replaced: Option<KeyRange>) -> Leases {
        let shared = Shared { source, target, known: Arc::default(), replaced, lost: Arc::default() };
        let renewal_task = tokio::spawn(shared.clone().run_renewals());
        Leases { shared, renewal_task }
    }

    /// Grants the given source leases at the target, skipping ID 0 and leases that have a copy. An
    /// expired lease is looked up again, because clients can reuse its ID.
    pub async fn copy_missing(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), Failure> {
        let mut new_ids: Vec<i64> = {
            let known = self.shared.lock();
            ids.into_iter()
                .filter(|id| *id != 0 && !matches!(known.get(id), Some(LeaseState::Copied(_))))
                .collect()
        };
        new_ids.sort_unstable();
        new_ids.dedup();

        for batch in new_ids.chunks(CONCURRENCY) {
            let mut tasks: JoinSet<Result<(), Error>> = JoinSet::new();
            for id in batch {
                let shared = self.shared.clone();
                let id = *id;
                tasks.spawn(async move {
                    match shared.copy(id).await? {
                        Some(copied) => shared.record(id, copied),
                        None => shared.record_expiry(id),
                    }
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

    /// Checks all copies now. Afterwards each lasts at least as long as its original, or has been
    /// granted again without its keys.
    pub async fn refresh(&self) -> Result<(), Failure> {
        let copies = self.shared.copies();
        for batch in copies.chunks(CONCURRENCY) {
            let checks = batch.iter().map(|(id, copied)| self.shared.verify(*id, *copied));
            futures::future::try_join_all(checks).await?;
        }

        // `verify` forgets the copies that must be granted again.
        self.copy_missing(copies.iter().map(|(id, _)| *id)).await
    }

    /// Returns the source's IDs of the leases that have a copy, in ascending order.
    pub fn source_ids(&self) -> Vec<i64> {
        self.shared.copies().into_iter().map(|(id, _)| id).collect()
    }

    /// Renews the copies of the source's leases `ids`, which must be in ascending order.
    pub async fn renew(&self, ids: &[i64]) -> Result<(), Failure> {
        let mut copies = self.shared.copies();
        copies.retain(|(id, _)| ids.binary_search(id).is_ok());

        for batch in copies.chunks(CONCURRENCY) {
            let renewals =
                batch.iter().map(|(id, copied)| with_retries(|| self.shared.keep_alive(*id, *copied)));
            futures::future::try_join_all(renewals).await?;
        }
        Ok(())
    }

    /// Returns whether the source no longer has the lease `id`. The state of the copy does not
    /// matter. ID 0 and the leases of a snapshot file never expire. An expiry is also recorded, so
    /// that `revoke_expired` revokes the copy.
    pub async fn has_expired(&self, id: i64) -> Result<bool, Failure> {
        if id == 0 || matches!(self.shared.source, Source::File(_)) {
            return Ok(false);
        }

        let has_expired = self.shared.read_source_lease(id).await?.is_none();
        if has_expired {
            self.shared.record_expiry(id);
        }
        Ok(has_expired)
    }

    /// Waits until a copy has expired before its original, and has taken its keys with it.
    pub async fn lost(&self) {
        self.shared.lost.notified().await;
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

    /// Revokes the target's copies of expired source leases, which deletes their keys.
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
        for batch in expired.chunks(CONCURRENCY) {
            futures::future::try_join_all(batch.iter().map(|id| with_retries(|| leases.revoke(*id)))).await?;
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

    /// Grants the source's lease `id` at the target, under the same ID if that is free. Returns
    /// `None` if the lease has expired.
    async fn copy(&self, id: i64) -> Result<Option<Copied>, Error> {
        let Some(source_lease) = self.read_source_lease(id).await? else {
            return Ok(match &self.source {
                Source::Live(_) => None,
                // The file has the key but no longer its lease. An etcd started from this file
                // would keep the key, so it is copied without a lease, which is ID 0.
                Source::File(_) => Some(Copied::new(0, FOREVER, Instant::now())),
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
        Ok(Some(Copied::new(target_id, clamped_duration(ttl_s), renewed)))
    }

    /// Handles a source lease whose ID already exists at the target. Returns the ID and TTL to use.
    ///
    /// The existing lease is reused if each of its keys belongs to the source lease or will be
    /// replaced, as after an earlier migration. Otherwise a lease with a new ID is granted.
    async fn resolve_id_conflict(
        &self,
        id: i64,
        ttl_s: i64,
        source_lease: &LeaseTtl,
    ) -> Result<(i64, i64), Error> {
        let is_replaced = |key: &[u8]| self.replaced.as_ref().is_some_and(|range| range.covers(key));
        let leases = self.target.leases();
        if let Some(existing) = with_retries(|| async { leases.time_to_live(id).await }).await?
            && existing.keys.iter().all(|key| is_replaced(key) || source_lease.keys.contains(key))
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
            let mut due = self.copies();
            due.retain(|(_, copied)| copied.due <= Instant::now());

            // A stalled source delays only the first batch of a round.
            let mut source_responds = true;
            for batch in due.chunks(CONCURRENCY) {
                let renewals = batch.iter().map(|(id, copied)| self.renew(*id, *copied, source_responds));
                let responded = futures::future::join_all(renewals).await;
                source_responds = responded.contains(&true);
            }
        }
    }

    /// Returns the leases that have a copy, by their ID at the source.
    fn copies(&self) -> Vec<(i64, Copied)> {
        let known = self.lock();
        let copies = known.iter().filter_map(|(id, state)| match state {
            // ID 0 marks a lease that was missing from a snapshot and has no copy.
            LeaseState::Copied(copied) if copied.id != 0 => Some((*id, *copied)),
            LeaseState::Copied(_) | LeaseState::Expired(_) => None,
        });
        copies.collect()
    }

    fn record(&self, id: i64, copied: Copied) {
        self.lock().insert(id, LeaseState::Copied(copied));
    }

    /// Records that the source no longer has the lease `id`.
    fn record_expiry(&self, id: i64) {
        let mut known = self.lock();
        let state = known.entry(id).or_insert(LeaseState::Expired(None));
        if let LeaseState::Copied(copied) = *state {
            *state = LeaseState::Expired(Some(copied.id));
        }
    }

    /// Renews the copy of lease `id` unless the source says that it needs no renewal. Returns
    /// whether the source was queried and has responded. Records the expiry if the source no longer
    /// has the lease.
    async fn renew(&self, id: i64, copied: Copied, query_source: bool) -> bool {
        let response = if query_source { self.poll_source(id).await } else { SourceResponse::Unknown };
        let source_remaining = match response {
            SourceResponse::Alive { remaining } => remaining,
            // The lease's keys are deleted at the target when their watch events arrive.
            SourceResponse::Expired => {
                self.record_expiry(id);
                return true;
            }
            // Without a response, assume that the lease is alive.
            SourceResponse::Unknown => FOREVER,
        };

        if copied.remaining() > source_remaining {
            // The copy already outlasts the original, so only schedule the next check.
            self.reschedule(id, Copied::new(copied.id, copied.ttl, copied.renewed));
        } else {
            // After an error the lease stays due, so the next round retries.
            let _ = self.keep_alive(id, copied).await;
        }
        response != SourceResponse::Unknown
    }

    /// Queries the source once for the lease `id`, and waits for at most [`SOURCE_TIMEOUT`].
    async fn poll_source(&self, id: i64) -> SourceResponse {
        let Source::Live(client) = &self.source else { return SourceResponse::Unknown };
        let leases = client.leases();
        let response = tokio::time::timeout(SOURCE_TIMEOUT, leases.time_to_live(id)).await;

        match response {
            // The source rounds the remaining time down.
            Ok(Ok(Some(lease))) => {
                SourceResponse::Alive { remaining: clamped_duration(lease.remaining_s.saturating_add(1)) }
            }
            Ok(Ok(None)) => SourceResponse::Expired,
            Ok(Err(_)) | Err(_) => SourceResponse::Unknown,
        }
    }

    /// Checks the lease `id` on both sides. Records its expiry at the source, or else renews a copy
    /// that would expire first. A copy whose TTL is too short is revoked and forgotten.
    async fn verify(&self, id: i64, copied: Copied) -> Result<(), Error> {
        let Some(original) = self.read_source_lease(id).await? else {
            self.record_expiry(id);
            return Ok(());
        };

        let leases = self.target.leases();
        let copy = with_retries(|| leases.time_to_live(copied.id)).await?;
        match copy {
            Some(copy) if copy.remaining_s >= original.remaining_s => {}
            // The copy got only the remaining time, and the original was renewed later. A TTL
            // cannot be changed, so the lease must be granted again.
            Some(copy) if copy.granted_s < original.remaining_s => {
                self.lock().remove(&id);
                with_retries(|| leases.revoke(copied.id)).await?;
            }
            Some(_) | None => with_retries(|| self.keep_alive(id, copied)).await?,
        }
        Ok(())
    }

    /// Renews the copy of lease `id`. If the copy has expired, forgets it, so that it is granted
    /// again, and notifies `lost`.
    async fn keep_alive(&self, id: i64, copied: Copied) -> Result<(), Error> {
        let renewed = Instant::now();
        match self.target.leases().keep_alive(copied.id).await? {
            Some(ttl_s) => self.reschedule(id, Copied::new(copied.id, clamped_duration(ttl_s), renewed)),
            None => {
                self.lock().remove(&id);
                self.lost.notify_one();
            }
        }
        Ok(())
    }

    /// Updates the record of a copy, unless the lease was meanwhile found to have expired.
    fn reschedule(&self, id: i64, update: Copied) {
        if let Some(LeaseState::Copied(copied)) = self.lock().get_mut(&id) {
            *copied = update;
        }
    }
}

/// Converts a number of seconds from a response, which may be negative or very large.
fn clamped_duration(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or_default()).min(FOREVER)
}
