//! The life of a client: the connection states of its sessions, and closing it with everything that
//! it holds.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::error::Error;

/// Number of connection events that are kept for a slow reader.
const EVENTS_MAX: usize = 1_024;

/// The state of a session's connection to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// The session was opened, or is renewed again.
    Connected,
    /// A renewal has failed. Grants are still valid, but may be lost soon.
    Suspended,
    /// The session is lost, with all its grants.
    Lost,
}

/// A change of a session's connection state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionEvent {
    pub session: i64,
    pub state: ConnectionState,
}

/// A session or a registration, which [`Client::close`](crate::Client::close) ends.
pub(crate) trait Resource: Send + Sync {
    /// Stops the resource locally at once, and returns a future that removes it from the server.
    fn close(self: Arc<Self>) -> BoxFuture<'static, Result<(), Error>>;

    /// Announces that the client is closing. Returns true if work under a grant may need the
    /// resource, which is then closed after all such work.
    fn ask_to_stop(&self) -> bool;

    /// Announces that the client is shutting down, and will close within `grace`.
    fn wind_down(self: Arc<Self>, _grace: Duration) {}
}

pub(crate) struct Lifecycle {
    /// `None` once closing has begun.
    resources: Mutex<Option<Vec<Weak<dyn Resource>>>>,
    /// The result of closing, once it is complete.
    closed: watch::Sender<Option<Result<(), Error>>>,
    events: broadcast::Sender<ConnectionEvent>,
    /// Has one receiver for each piece of user code that runs under a grant of any session.
    pub running: watch::Sender<()>,
    /// Has one receiver for each grant that has not been released.
    pub grants: watch::Sender<()>,
    /// Has one receiver for each grant that has not ended. Only those get a grace period.
    pub valid_grants: watch::Sender<()>,
    is_shutting_down: watch::Sender<bool>,
}

impl Lifecycle {
    pub fn new() -> Lifecycle {
        Lifecycle {
            resources: Mutex::new(Some(Vec::new())),
            closed: watch::Sender::new(None),
            events: broadcast::Sender::new(EVENTS_MAX),
            running: watch::Sender::new(()),
            grants: watch::Sender::new(()),
            valid_grants: watch::Sender::new(()),
            is_shutting_down: watch::Sender::new(false),
        }
    }

    /// Registers a resource to be closed by [`Client::close`](crate::Client::close). If the client
    /// is already closing, closes the resource now and returns [`Error::Closed`].
    pub async fn adopt(&self, resource: Arc<dyn Resource>) -> Result<(), Error> {
        if let Some(resources) = self.resources.lock().as_mut() {
            // Prune dropped resources only when the vector is full, and leave half of it free, so
            // that pruning takes amortized constant time.
            if resources.len() == resources.capacity() {
                resources.retain(|resource| resource.strong_count() > 0);
                resources.reserve(resources.len());
            }
            resources.push(Arc::downgrade(&resource));
            return Ok(());
        }

        // If this fails, the resource expires.
        let _ = resource.close().await;
        Err(Error::Closed)
    }

    /// Waits until the client is closed, and returns the result of closing.
    pub async fn closed(&self) -> Result<(), Error> {
        let mut closed = self.closed.subscribe();
        let result = closed.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or(Ok(()))
    }

    pub fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    /// Publishes a session's new state to the readers of
    /// [`Client::connection_events`](crate::Client::connection_events).
    pub fn announce(&self, session: i64, state: ConnectionState) {
        // Fails only if there are no subscribers.
        let _ = self.events.send(ConnectionEvent { session, state });
    }

    pub fn subscribe(&self) -> broadcast::Receiver<ConnectionEvent> {
        self.events.subscribe()
    }

    /// Marks the client as shutting down, and returns the resources that are still open.
    pub fn begin_shutdown(&self) -> Vec<Arc<dyn Resource>> {
        self.is_shutting_down.send_replace(true);
        self.resources.lock().iter().flatten().filter_map(Weak::upgrade).collect()
    }

    pub fn is_shutting_down(&self) -> bool {
        *self.is_shutting_down.borrow()
    }

    /// Waits until a shutdown has begun.
    pub async fn shutdown_begun(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.is_shutting_down.subscribe().wait_for(|has_begun| *has_begun).await;
    }

    /// Refuses new resources, and returns the adopted ones. Returns `None` after the first call.
    pub fn begin_closing(&self) -> Option<Vec<Weak<dyn Resource>>> {
        self.resources.lock().take()
    }

    /// Marks the client as closed, and wakes the callers of [`Lifecycle::closed`].
    pub fn finish_closing(&self, result: Result<(), Error>) {
        self.closed.send_replace(Some(result));
    }
}
