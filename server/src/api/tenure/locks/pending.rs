//! A lock acquisition on behalf of a call. It is abandoned when the caller disconnects before it
//! has a response, unless the caller asked to keep its queue position.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, IntoStream};
use futures::{FutureExt, StreamExt};
use tenure_proto::tenure::v1::LockGrant;
use tenure_recipes::lock::{self, Acquired, LockRequest, QueuePlace, Waited};
use tenure_recipes::{Error, Failure};

use crate::node::LocalStore;
use crate::runtime::offload::{self, Job, Lane};

/// Maximum number of attempts to dequeue a disconnected caller, and the delay between them.
/// Together they cover a leader outage. After that, the waiter is removed with its session.
const DEQUEUE_ATTEMPTS_MAX: usize = 120;
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Attempt = Job<IntoStream<BoxFuture<'static, Result<Acquired, Error>>>>;

pub struct PendingAcquire {
    store: LocalStore,
    request: Arc<LockRequest>,
    may_queue: bool,
    pub keep_place: bool,
    /// Set on drop, so that `attempt` stops retrying.
    is_cancelled: Arc<AtomicBool>,
    /// The request in progress. A task awaits it after a drop, because a request that is dropped
    /// halfway could leak a queue entry.
    attempt: Option<Attempt>,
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
    /// Prepares the acquisition of a request that [`LockRequest::checked`] has returned.
    pub fn new(
        store: &LocalStore,
        request: LockRequest,
        may_queue: bool,
        keep_place: bool,
    ) -> PendingAcquire {
        PendingAcquire {
            store: store.clone(),
            request: Arc::new(request),
            may_queue,
            keep_place,
            is_cancelled: Arc::default(),
            attempt: None,
            waiter: None,
        }
    }

    /// Requests the locks and waits until they are granted, at most for `wait`; `None` waits
    /// without limit. After a timeout the caller is still queued, until [`Self::leave_queue`] is
    /// called or `self` is dropped without `keep_place`.
    pub async fn acquire(&mut self, wait: Option<Duration>) -> Result<Outcome, Error> {
        let mut timeout = std::pin::pin!(async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        });

        loop {
            let waiter = match self.request_locks().await? {
                Acquired::Granted { grants, revision } => return Ok(Outcome::Granted { grants, revision }),
                Acquired::Busy { obstacle, revision } => return Ok(Outcome::Busy { obstacle, revision }),
                Acquired::Queued(waiter) => waiter,
            };

            self.waiter = Some(waiter.clone());
            let outcome = tokio::select! {
                biased;
                outcome = Box::pin(lock::wait(&self.store, &waiter)) => outcome,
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
        let outcome = lock::abandon(&self.store.as_system(), &waiter, self.store.unix_ms()).await;
        self.waiter = None;
        outcome
    }

    /// Requests the locks. If this future is dropped, the request stays in `self.attempt`.
    async fn request_locks(&mut self) -> Result<Acquired, Error> {
        let store = self.store.clone();
        let request = self.request.clone();
        let may_queue = self.may_queue;
        let is_cancelled = self.is_cancelled.clone();
        let acquire = async move { lock::acquire_checked(&store, &request, may_queue, &is_cancelled).await };

        let acquired =
            self.attempt.insert(Job::new(Lane::Urgent, acquire.boxed().into_stream())).next().await;
        self.attempt = None;
        acquired.expect("a future has one output")
    }
}

impl Drop for PendingAcquire {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);

        // Without an acquisition id, a `Leave` call that overtook the attempt cannot be detected. A
        // disconnected caller must then be dequeued even if it set `keep_place`.
        let keep_place = self.keep_place && (self.attempt.is_none() || self.request.acquisition_id != 0);
        let attempt = self.attempt.take();
        let mut waiter = self.waiter.take();
        if attempt.is_none() && (keep_place || waiter.is_none()) {
            return;
        }

        // There may be no runtime during shutdown. The waiter is then removed with its session.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let store = self.store.as_system();
        runtime.spawn(async move {
            if let Some(mut attempt) = attempt
                && let Some(Ok(Acquired::Queued(queued))) = attempt.next().await
            {
                waiter = Some(queued);
            }
            if let Some(waiter) = waiter.filter(|_| !keep_place) {
                offload::run(Lane::Urgent, dequeue_with_retries(store, waiter)).await;
            }
        });
    }
}

/// Removes a disconnected caller from the queue. Retries to outlast a leader outage. Gives up after
/// [`DEQUEUE_ATTEMPTS_MAX`] attempts, and the waiter then ends with its session.
async fn dequeue_with_retries(store: LocalStore, waiter: QueuePlace) {
    for _ in 0..DEQUEUE_ATTEMPTS_MAX {
        match lock::abandon(&store, &waiter, store.unix_ms()).await {
            Ok(_) => return,
            Err(failure) => {
                tracing::debug!(%failure, "cannot remove a disconnected caller from the lock queue")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
