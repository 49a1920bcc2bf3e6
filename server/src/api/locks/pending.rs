//! A lock acquisition on behalf of a call. It is abandoned when the caller disconnects before it
//! has a response, unless the caller asked to keep its place.

use std::time::Duration;

use tenure_proto::tenure::v1::LockGrant;
use tenure_recipes::lock::{self, Acquired, LockRequest, QueuePlace, Waited};
use tenure_recipes::{Cause, Error, Failure, Root};
use tokio::sync::oneshot;

use crate::node::LocalStore;
use crate::offload::{self, Lane};

/// Maximum number of attempts to give up the place of a disconnected caller, and the pause between
/// them. Together they cover the time that a cluster may be without a leader. After that, the place
/// ends with its session.
const TRIES: usize = 120;
const PAUSE: Duration = Duration::from_millis(500);

pub struct PendingAcquire {
    here: LocalStore,
    request: LockRequest,
    queue: bool,
    pub keep_place: bool,
    /// Place in the queue, given up on drop unless `keep_place` is set.
    place: Option<QueuePlace>,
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
    /// The wait time is over; the place in the queue is still held.
    TimedOut {
        place: QueuePlace,
    },
}

impl PendingAcquire {
    pub fn new(here: &LocalStore, request: LockRequest, queue: bool, keep_place: bool) -> PendingAcquire {
        PendingAcquire { here: here.clone(), request, queue, keep_place, place: None }
    }

    /// Requests the locks and waits until they are granted, at most for `wait`; `None` waits
    /// without limit.
    pub async fn acquire(&mut self, wait: Option<Duration>) -> Result<Outcome, Error> {
        let root = Root::server();
        let mut over = std::pin::pin!(async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        });
        loop {
            let place = match self.ask().await? {
                Acquired::Granted { grants, revision } => return Ok(Outcome::Granted { grants, revision }),
                Acquired::Busy { obstacle, revision } => return Ok(Outcome::Busy { obstacle, revision }),
                Acquired::Queued(place) => place,
            };
            self.place = Some(place.clone());
            let waited = tokio::select! {
                biased;
                waited = lock::wait_unless_left(&self.here, &root, &place) => waited,
                () = &mut over => return Ok(Outcome::TimedOut { place }),
            };
            // The caller gets a response now, so the place is not given up on drop. After a
            // failure, the caller repeats the call and still has its place.
            self.place = None;
            match waited? {
                Waited::Granted { grants, revision } => return Ok(Outcome::Granted { grants, revision }),
                // The session has ended, which the next request reports, or another call of the
                // same owner gave up the place.
                Waited::Gone { .. } => {}
            }
        }
    }

    /// Gives up the place. Returns the grant if it was made in the meantime.
    pub async fn give_up(&mut self) -> Result<Waited, Failure> {
        let Some(place) = self.place.clone() else { return Ok(Waited::Gone { revision: 0 }) };
        let waited =
            lock::abandon(&self.here.of_cluster(), &Root::server(), &place, self.here.unix_ms()).await;
        self.place = None;
        waited
    }

    /// Requests the locks in a task of its own. If the caller disconnected while its own task
    /// joined the queue, the place would be left behind.
    async fn ask(&self) -> Result<Acquired, Error> {
        let (tell, told) = oneshot::channel();
        let here = self.here.clone();
        let request = self.request.clone();
        let queue = self.queue;
        // Without an acquisition id, the caller's Leave may have overtaken this request.
        let keep_place = self.keep_place && request.acquisition_id != 0;
        tokio::spawn(offload::run(Lane::Urgent, async move {
            // A lock's holder may release it at the same time, and that comes first.
            tokio::task::yield_now().await;
            let acquired = lock::acquire(&here, &Root::server(), request, queue).await;
            if let Err(Ok(Acquired::Queued(place))) = tell.send(acquired)
                && !keep_place
            {
                give_up(here.of_cluster(), place).await;
            }
        }));
        let stopping = || Failure::Unavailable(Cause::Stopping.into());
        told.await.unwrap_or_else(|_| Err(stopping().into()))
    }
}

impl Drop for PendingAcquire {
    fn drop(&mut self) {
        let Some(place) = self.place.take().filter(|_| !self.keep_place) else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(offload::run(Lane::Urgent, give_up(self.here.of_cluster(), place)));
    }
}

async fn give_up(here: LocalStore, place: QueuePlace) {
    for _ in 0..TRIES {
        match lock::abandon(&here, &Root::server(), &place, here.unix_ms()).await {
            Ok(_) => return,
            Err(failure) => tracing::debug!(%failure, "could not give up the place of a caller who is gone"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
