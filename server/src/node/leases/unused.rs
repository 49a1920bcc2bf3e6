//! Revokes the leases that were granted for keys and have none: the request was cancelled, failed or
//! lost its member between the grant and the write, or one command emptied very many leases.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, LeaseRevoke};
use tenure_state::LeaseId;

use super::Leases;

/// Minimum time that a request has to attach the first key. It must exceed the timeout of a write,
/// which adds two election timeouts, by default of a second each.
const INTERVAL: Duration = Duration::from_secs(15);
const _: () = assert!(INTERVAL.as_secs() > crate::node::REQUEST_TIMEOUT.as_secs() + 2);
/// Maximum number of leases per interval, which bounds the time under the state's lock.
const LEASES_MAX: usize = 16_384;
/// Number of revocations that are proposed together.
const BATCH_SIZE: usize = 32;

impl Leases {
    /// Runs the task with which the leader revokes the leases that it finds unused twice in a row.
    pub async fn revoke_unused(self) {
        let mut earlier = BTreeSet::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let unused: BTreeSet<_> =
                self.view.machine().leases().unused().iter().copied().take(LEASES_MAX).collect();
            let due: Vec<_> = unused.intersection(&earlier).copied().collect();
            earlier = unused;

            for batch in due.chunks(BATCH_SIZE) {
                if !self.leadership.borrow().is_leader {
                    break;
                }
                join_all(batch.iter().map(|id| self.revoke_if_unused(*id))).await;
            }
        }
    }

    /// Proposes the revocation. Apply refuses it if the lease has received a key meanwhile.
    async fn revoke_if_unused(&self, id: LeaseId) {
        let operation = Some(Operation::LeaseRevoke(LeaseRevoke { id: id.0, if_unused: true }));
        if let Err(error) = self.writer.write_internal(Command { operation, ..Command::default() }).await {
            tracing::debug!(?error, lease = id.0, "cannot revoke an unused lease");
        }
    }
}
