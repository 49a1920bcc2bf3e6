//! Authorizes renewals, by whichever call they arrive. A session outlasts the loss of a permission,
//! so its renewal also starts the removal of what its owner may no longer hold. A renewal that cannot
//! tell the owner of a revocation ends the session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use tenure_proto::internal::Author;
use tenure_proto::tenure::v1::{Ended, ended};
use tenure_recipes::tracking::{self, revocation};
use tenure_recipes::{Failure, SessionId, acquisitions};
use tenure_state::{Access, Lease, LeaseId, Machine};

use super::error::Error;
use super::primitives::LocalStore;
use crate::runtime::offload::{self, Lane};

/// Maximum number of keys that one renewal has removed. Later renewals continue.
const FORFEITED_KEYS_MAX: usize = 4_096;

const UNTOLD: &str = "one of its grants was revoked, which its renewals could not report";

/// The leases that this member is killing, or whose forfeited keys it is removing, by one task each.
#[derive(Default)]
pub(super) struct Forfeitures(Mutex<BTreeSet<LeaseId>>);

impl Forfeitures {
    /// Returns false if the lease already has a task.
    fn begin(&self, lease: LeaseId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(lease)
    }

    fn end(&self, lease: LeaseId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&lease);
    }
}

impl LocalStore {
    /// Checks that `author` may renew these leases. Keys that it has forfeited are removed in the
    /// background, so that the renewal neither waits for that nor fails with it.
    pub async fn authorize_renewal(&self, author: &Author, leases: &[LeaseId]) -> Result<(), Error> {
        let may_renew = |access: Access<'_>, machine: &Machine| {
            access.require_user()?;
            leases.iter().try_for_each(|id| access.check_lease_id(*id, machine.leases()))
        };
        self.authorizer().check(author, may_renew).await?;

        if self.authorizer().is_enabled() {
            for lease in leases {
                self.spawn_forfeiture(author, *lease);
            }
        }
        Ok(())
    }

    /// Returns whether `author` has no valid login, and none of the leases serves Tenure's own
    /// services. A user with a valid login gets no more than its permissions.
    pub fn is_legacy_renewal(&self, author: &Author, leases: &[LeaseId]) -> bool {
        let machine = self.node.view.machine();
        let has_login = machine.access(Some(author)).and_then(Access::require_user).is_ok();
        !has_login && !leases.iter().filter_map(|id| machine.leases().get(*id)).any(Lease::is_internal)
    }

    /// Kills each renewed session that has a revocation which the renewal's response cannot report, and
    /// returns how these ended. The caller must then fail their renewals. `reports` is the store from
    /// which the response's reports are read, if it has any.
    pub async fn kill_untold(
        &self,
        renewed: impl Iterator<Item = LeaseId>,
        reports: Option<&LocalStore>,
    ) -> Result<BTreeMap<LeaseId, Ended>, Failure> {
        let sessions: Vec<LeaseId> = renewed.collect();
        let store = match reports {
            _ if sessions.is_empty() => return Ok(BTreeMap::new()),
            Some(store) => store.clone(),
            None => self.for_reports(&sessions, 1).await?,
        };

        let mut ends = BTreeMap::new();
        for session in sessions {
            // Skip the read for a session without a notice. Every revocation writes one, under a key in
            // memory.
            let id = SessionId(session.0);
            let has_notice = !self.keys_of_lease(id.lease(), &tracking::notice_key(id)).is_empty();
            if has_notice && revocation::is_untold(&store, id, reports.is_some()).await? {
                ends.insert(session, self.spawn_kill(session));
            }
        }
        Ok(ends)
    }

    /// Returns whether this member knows of Tenure's own keys on a lease.
    pub fn is_internal(&self, lease: LeaseId) -> bool {
        self.node.view.machine().leases().get(lease).is_some_and(Lease::is_internal)
    }

    /// Kills a session in the background, so that other renewals do not wait for the writes. After a
    /// failure, the next renewal tries again.
    fn spawn_kill(&self, session: LeaseId) -> Ended {
        let how = ended::How::Killed.into();
        let end = Ended {
            session: session.0,
            how,
            reason: UNTOLD.into(),
            unix_ms: self.unix_ms(),
            ..Ended::default()
        };

        if self.node.forfeitures.begin(session) {
            let (store, end) = (self.as_system(), end.clone());
            tokio::spawn(offload::run(Lane::Bulk, async move {
                if let Err(error) = acquisitions::kill(&store, store.next_lease_id(), &end).await {
                    tracing::debug!(%error, session = session.0, "cannot kill a session with a revoked grant");
                }
                store.node.forfeitures.end(session);
            }));
        }
        end
    }

    /// Starts a task if the lease has forfeited keys and no task yet.
    fn spawn_forfeiture(&self, author: &Author, lease: LeaseId) {
        if !self.forfeited_keys(author, lease, 1).is_empty() && self.node.forfeitures.begin(lease) {
            tokio::spawn(offload::run(Lane::Bulk, self.as_system().forfeit(author.clone(), lease)));
        }
    }

    /// Removes the keys that `author` has forfeited. After a failure, the next renewal tries again.
    async fn forfeit(self, author: Author, lease: LeaseId) {
        // This member may not know yet that the permission was granted again.
        if self.authorizer().catch_up().await.is_ok() {
            let keys = self.forfeited_keys(&author, lease, FORFEITED_KEYS_MAX);
            let result = acquisitions::forfeit(&self, SessionId(lease.0), keys, self.unix_ms()).await;
            if let Err(error) = result {
                tracing::debug!(%error, lease = lease.0, "cannot remove a key that its user may not write");
            }
        }
        self.node.forfeitures.end(lease);
    }

    /// Returns up to `limit` keys of the lease that `author` has forfeited, in this member's state.
    fn forfeited_keys(&self, author: &Author, lease: LeaseId, limit: usize) -> Vec<Vec<u8>> {
        let machine = self.node.view.machine();
        let (Ok(access), Some(lease)) = (machine.access(Some(author)), machine.leases().get(lease)) else {
            return Vec::new();
        };
        access.forfeited_keys(lease).take(limit).map(|key| key.to_vec()).collect()
    }
}
