//! The node's support for tracked acquisitions: the keys of a session for its report, and the
//! timers of revocations whose member failed before it started them.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};
use std::time::Duration;

use bytes::Bytes;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::acquisitions::LeaseKeys;
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Failure, Primitives, SessionId};
use tenure_state::{Key, Lease, LeaseId, Revision};

use super::error::Error;
use super::primitives::LocalStore;
use super::reconciler::{self, Recipe};
use crate::raft::Unavailable;

/// Number of keys that are read before other tasks run.
const KEYS_PER_YIELD: usize = 256;
/// Time that a renewal's report waits for apply to catch up, before it falls back to waiting only
/// for the entries that concern its sessions.
const CATCH_UP_WAIT: Duration = Duration::from_millis(20);

/// The reconciler's items are session ids, which are the second segment of the keys.
pub const RECIPE: Recipe = Recipe {
    kind: revocation::KIND,
    items_for_events: |_, events| {
        let written = events.iter().filter(|event| !event.record_id.tombstone);
        written.filter_map(|event| reconciler::parse_name(&event.key)).collect()
    },
    item_for_key: reconciler::parse_name,
    reconcile: |store, session, keys| {
        Box::pin(async move {
            let Some(session) = SessionId::from_segment(&session) else { return Ok(()) };
            let ids =
                keys.map(|keys| keys.iter().filter_map(|key| revocation::acquisition_id(key)).collect());
            revocation::start_timers_of(&store, session, ids.as_ref()).await
        })
    },
};

impl LocalStore {
    /// Returns a store that is recent enough to report the acquisitions of the renewed `sessions`.
    ///
    /// Normally waits for a linearizable read. If apply lags and `known_revision` is nonzero, waits
    /// only for that revision and for all revocations that affect `sessions`.
    pub async fn for_reports(
        &self,
        sessions: &[LeaseId],
        known_revision: i64,
    ) -> Result<LocalStore, Failure> {
        tokio::select! {
            biased;
            caught_up = self.authorizer().catch_up() => caught_up.map_err(|error| self.read_failure(error))?,
            Ok(()) = self.wait_for_revocations(sessions, known_revision), if known_revision > 0 => {}
        }

        Ok(self.caught_up())
    }

    /// Returns a store for a call that has caught up with the leader. It serves read-only transactions
    /// and the keys of leases from this member's state, which saves a round trip for each.
    pub fn caught_up(&self) -> LocalStore {
        let mut store = self.clone();
        store.has_caught_up = true;
        store
    }

    /// Returns whether this store has caught up, and so can tell by itself that a lease exists.
    pub(super) fn knows_lease(&self, lease: i64) -> bool {
        self.has_caught_up && self.node.view.machine().leases().get(LeaseId(lease)).is_some()
    }

    /// Waits until `revision` and all revocations that concern the sessions are applied here.
    async fn wait_for_revocations(&self, sessions: &[LeaseId], revision: i64) -> Result<(), Unavailable> {
        // Give the linearizable path of `for_reports` a head start.
        tokio::time::sleep(CATCH_UP_WAIT).await;
        self.node.leases.wait_for_revocations(sessions, Revision(revision)).await
    }
}

impl LeaseKeys for LocalStore {
    async fn lease_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        let select = |lease: &Lease| prefixes.iter().flat_map(|prefix| keys_below(lease, prefix)).collect();
        self.read_lease(lease, select).await
    }

    async fn acquisition_keys(
        &self,
        lease: i64,
        _prefixes: &[Vec<u8>],
        ids: &BTreeSet<i64>,
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        let select = |lease: &Lease| ids.iter().flat_map(|id| lease.acquisitions.get(*id)).cloned().collect();
        self.read_lease(lease, select).await
    }
}

impl LocalStore {
    /// Returns the keys of a lease that start with `prefix`, in this member's state.
    pub fn keys_of_lease(&self, lease: i64, prefix: &[u8]) -> Vec<Key> {
        let machine = self.node.view.machine();
        machine.leases().get(LeaseId(lease)).map_or_else(Vec::new, |lease| keys_below(lease, prefix))
    }

    /// Returns whether a lease was opened as a session.
    pub async fn is_session(&self, lease: LeaseId) -> Result<bool, Error> {
        let read = || {
            let machine = self.node.view.machine();
            machine.leases().get(lease).filter(|lease| !lease.keys.is_empty()).map(Lease::is_session)
        };

        // Catch up if the lease has no keys here, because a session's record may not be applied yet.
        if read().is_none() {
            self.authorizer().catch_up().await?;
        }
        Ok(read() == Some(true))
    }

    /// Reads the keys that `select` chooses from a lease, and returns them with their revision.
    /// Returns `None` if the lease does not exist.
    async fn read_lease(
        &self,
        lease: i64,
        select: impl FnOnce(&Lease) -> Vec<Key>,
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        // Only a member that has caught up may report a lease as missing.
        if !self.knows_lease(lease) {
            self.authorizer().catch_up().await.map_err(|error| self.read_failure(error))?;
        }

        let (keys, revision) = {
            let machine = self.node.view.machine();
            let Some(lease) = machine.leases().get(LeaseId(lease)) else { return Ok(None) };
            (select(lease), machine.revision().0)
        };

        // Read all values at the revision at which the keys were listed.
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let key = Bytes::from_owner(key);
            let range = RangeRequest { key, revision, serializable: true, ..RangeRequest::default() };
            found.extend(self.range(range).await?.kvs);
            if found.len() % KEYS_PER_YIELD == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(Some((found, revision)))
    }
}

fn keys_below(lease: &Lease, prefix: &[u8]) -> Vec<Key> {
    let following = lease.keys.range::<[u8], _>((Included(prefix), Unbounded));
    following.take_while(|key| key.starts_with(prefix)).cloned().collect()
}
