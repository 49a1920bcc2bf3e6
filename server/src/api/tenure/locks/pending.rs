//! A lock acquisition on behalf of a call. It is abandoned when the caller disconnects before it
//! has a response, unless the caller asked to keep its queue position.

use std::time::Duration;

use tenure_proto::tenure::v1::LockGrant;
use tenure_recipes::lock::{self, Acquired, LockRequest, QueuePlace, Waited};
use tenure_recipes::{Cause, Error, Failure, Root};
use tokio::sync::oneshot;

use crate::node::LocalStore;
use crate::runtime::offload::{self, Lane};

/// Maximum number of attempts to dequeue a disconnected caller, and the delay between them.
/// Together they cover a leader outage. After that, the waiter is removed with its session.
const DEQUEUE_ATTEMPTS_MAX: usize = 120;
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct PendingAcquire {
    store: LocalStore,
    request: LockRequest,
    may_queue: bool,
    pub keep_place: bool,
    /// The queue entry, removed on drop unless `keep_place` is set.
    waiter: Option<QueuePlace>,
}

/// Result of an acquisition.
pub enum Outcome {
    Granted {
        grants: Vec<LockGrant>,
        revision: i64,
    },
    Busy {
        obstacle: String,
        revision: i64,
    },
    /// The wait timed out; the request is still queued.
    TimedOut {
        waiter: QueuePlace,
    },
}

impl PendingAcquire {
    pub fn new(
        store: &LocalStore,
        request: LockRequest,
        may_queue: bool,
        keep_place: bool,
    ) -> PendingAcquire {
        PendingAcquire { store: store.clone(), request, may_queue, keep_place, waiter: None }
    }

    /// Requests the locks and waits until they are granted, at most for `wait`; `None` waits
    /// without limit. After a timeout the caller is still queued, until [`Self::leave_queue`] is
    /// called or `self` is dropped without `keep_place`.
    pub async fn acquire(&mut self, wait: Option<Duration>) -> Result<Outcome, Error> {
        let root = Root::server();
        let mut timeout = std::pin::pin!(async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        });

        loop {
            let waiter = match self.request_detached().await? {
                Acquired::Granted { grants, revision } => return Ok(Outcome::Granted { grants, revision }),
                Acquired::Busy { obstacle, revision } => return Ok(Outcome::Busy { obstacle, revision }),
                Acquired::Queued(waiter) => waiter,
            };

            self.waiter = Some(waiter.clone());
            let outcome = tokio::select! {
                biased;
                outcome = lock::wait_unless_left(&self.store, &root, &waiter) => outcome,
                () = &mut timeout => return Ok(Outcome::TimedOut { waiter }),
            };

            // Disarm the cleanup on drop. If the wait failed, the queue entry must remain, so that
            // the client keeps its position when it retries.
            self.waiter = None;
            match outcome? {
                Waited::Granted { grants, revision } => return Ok(Outcome::Granted { grants, revision }),
                // The queue entry is gone: the session has ended, or another call by the same owner
                // left the queue. Request the locks again; that fails if the session has ended.
                Waited::Gone { .. } => {}
            }
        }
    }

    /// Leaves the queue. Returns the grant if it was made in the meantime.
    pub async fn leave_queue(&mut self) -> Result<Waited, Failure> {
        // Without a queue entry nothing is read, so there is no revision to report.
        let Some(waiter) = self.waiter.clone() else { return Ok(Waited::Gone { revision: 0 }) };
        let outcome =
            lock::abandon(&self.store.as_system(), &Root::server(), &waiter, self.store.unix_ms()).await;
        self.waiter = None;
        outcome
    }

    /// Requests the locks in a separate task, so that a disconnect cannot cancel the request
    /// halfway and leak a queue entry.
    async fn request_detached(&self) -> Result<Acquired, Error> {
        let (sender, receiver) = oneshot::channel();
        let store = self.store.clone();
        let request = self.request.clone();
        let may_queue = self.may_queue;
        // Without an acquisition id, a `Leave` call that overtook this request cannot be detected.
        // A disconnected caller must then be dequeued even if it set `keep_place`.
        let keep_place = self.keep_place && request.acquisition_id != 0;

        tokio::spawn(offload::run(Lane::Urgent, async move {
            // Yield, so that a concurrent release by the holder is processed first.
            tokio::task::yield_now().await;
            let acquired = lock::acquire(&store, &Root::server(), request, may_queue).await;

            // Sending fails if the caller has disconnected.
            if let Err(Ok(Acquired::Queued(waiter))) = sender.send(acquired)
                && !keep_place
            {
                dequeue_with_retries(store.as_system(), waiter).await;
            }
        }));

        let stopping = || Failure::Unavailable(Cause::Stopping.into());
        receiver.await.unwrap_or_else(|_| Err(stopping().into()))
    }
}

impl Drop for PendingAcquire {
    fn drop(&mut self) {
        if self.keep_place {
            return;
        }
        let Some(waiter) = self.waiter.take() else { return };

        // There may be no runtime during shutdown. The waiter is then removed with its session.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(offload::run(Lane::Urgent, dequeue_with_retries(self.store.as_system(), waiter)));
    }
}

/// Removes a disconnected caller from the queue. Retries to outlast a leader outage. Gives up after
/// [`DEQUEUE_ATTEMPTS_MAX`] attempts, and the waiter then ends with its session.
async fn dequeue_with_retries(store: LocalStore, waiter: QueuePlace) {
    for _ in 0..DEQUEUE_ATTEMPTS_MAX {
        match lock::abandon(&store, &Root::server(), &waiter, store.unix_ms()).await {
            Ok(_) => return,
            Err(failure) => {
                tracing::debug!(%failure, "cannot remove a disconnected caller from the lock queue")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
