//! A queue entry of etcd's Lock or Election service, held on behalf of a call. The entry is removed
//! when the caller disconnects. If the caller sent no lease, the call creates one.

use std::time::Duration;

use bytes::Bytes;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_recipes::etcd::line::{self, QueuePlace, Waited};
use tenure_recipes::etcd::lock::LEASE_TTL_S;
use tenure_recipes::{Cause, Failure, Primitives};
use tokio::sync::oneshot;

use crate::api::grpc::QueuedCharge;
use crate::budget::FREE_BYTES;
use crate::node::LocalStore;

/// Interval at which the call's own lease is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(LEASE_TTL_S as u64 / 3);
/// Maximum number of attempts to dequeue a disconnected caller, and the delay between them.
/// Together they cover a leader outage. After that, the entry expires with its lease.
const DEQUEUE_ATTEMPTS_MAX: usize = 120;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The kind of a queue, which decides how long a lease lasts that was created for a call.
#[derive(Clone, Copy)]
pub enum Queue {
    /// The lease ends with the entry.
    Lock,
    /// The response names the lease, so the caller may use it again after it has resigned.
    Election,
}

/// A queue entry that is removed on drop, unless [`QueueGuard::keep`] was called.
pub struct QueueGuard {
    store: LocalStore,
    pub entry: QueuePlace,
    pub lease: i64,
    /// The lease was created for this call.
    owns_lease: bool,
    kept: bool,
}

impl QueueGuard {
    /// Joins the queue of the lock or election `name`. If `lease` is 0, grants a lease for the
    /// call.
    pub async fn enqueue(
        store: &LocalStore,
        queue: Queue,
        name: Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<QueueGuard, Failure> {
        // Spawn a task, so that a disconnect cannot cancel the join halfway and leak the entry.
        let (sender, receiver) = oneshot::channel();
        let store = store.clone();
        tokio::spawn(async move {
            // If the caller has disconnected, the send fails and the dropped guard removes the
            // entry.
            let _ = sender.send(join(store, queue, name, lease, value).await);
        });

        receiver.await.unwrap_or_else(|_| Err(Failure::Unavailable(Cause::Stopping.into())))
    }

    /// Waits until the entry is first in the queue or is removed. If the lease was granted for this
    /// call, keeps the lease alive while waiting. The caller must have dropped its request.
    pub async fn wait(&mut self, charge: Option<QueuedCharge>) -> Result<Waited, Failure> {
        // Keep only the name. It is copied, because a slice would keep the whole request.
        self.entry.name = Bytes::copy_from_slice(&self.entry.name);
        self.entry.value = Bytes::new();
        let _charge = charge.filter(|_| self.entry.name.len() > FREE_BYTES);

        if !self.owns_lease {
            return line::wait(&self.store, &self.entry).await;
        }

        let keep_alive = async {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                // Ignore errors: if the lease expires, the key is deleted and the wait below ends.
                let _ = self.store.keep_alive(self.lease).await;
            }
        };
        let outcome = tokio::select! {
            outcome = line::wait(&self.store, &self.entry) => outcome?,
            // Never taken, because the renewal loop does not end.
            () = keep_alive => return Ok(Waited::Gone),
        };

        // Renews once more, so that the caller starts with the full TTL however long it waited.
        let _ = self.store.keep_alive(self.lease).await;
        Ok(outcome)
    }

    /// Disarms the guard, so that the queue entry outlives the call.
    pub fn keep(mut self) {
        self.kept = true;
    }
}

/// Creates the queue entry, after granting a lease for it if `lease` is 0.
async fn join(
    store: LocalStore,
    queue: Queue,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<QueueGuard, Failure> {
    let owns_lease = lease == 0;

    // A repeated call finds its entry, and needs no space.
    if let Err(failure) = store.check_space(name.len() + value.len()).await {
        let entry = RangeRequest { key: line::key(&name, lease), count_only: true, ..Default::default() };
        if owns_lease || store.range(entry).await?.count == 0 {
            return Err(failure);
        }
    }

    let lease = if owns_lease { store.next_lease_id() } else { lease };
    if owns_lease {
        match queue {
            Queue::Lock => store.grant_for_keys(lease, LEASE_TTL_S).await?,
            Queue::Election => store.grant(lease, LEASE_TTL_S).await?,
        };
    }

    let entry = line::enqueue(&store, name, lease, value).await?;
    Ok(QueueGuard { store, entry, lease, owns_lease, kept: false })
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        // An entry that an earlier call created belongs to that call.
        if self.kept || !self.entry.fresh {
            return;
        }

        // There may be no runtime during shutdown. The entry then expires with its lease.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(dequeue_with_retries(
            self.store.as_system(),
            self.entry.clone(),
            self.owns_lease.then_some(self.lease),
        ));
    }
}

/// Removes a disconnected caller's entry, by revoking its lease if the call created one. Retries to
/// outlast a leader outage. Gives up after [`DEQUEUE_ATTEMPTS_MAX`] attempts, and the entry then
/// ends with its lease.
async fn dequeue_with_retries(store: LocalStore, entry: QueuePlace, owned_lease: Option<i64>) {
    for _ in 0..DEQUEUE_ATTEMPTS_MAX {
        let result = match owned_lease {
            Some(lease) => store.revoke(lease).await.map(drop),
            None => line::leave(&store, &entry.key, entry.create_revision).await.map(drop),
        };
        match result {
            Ok(()) => return,
            Err(failure) => tracing::debug!(%failure, "cannot remove a disconnected caller from the queue"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
