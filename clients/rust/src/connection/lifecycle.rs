//! The life of a client: the connection states of its sessions, and closing it with everything that
//! it holds.

use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use super::client::Client;
use super::error::Error;
use crate::holder::nesting;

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

/// A session or a registration, which [`Client::close`] ends.
pub(crate) trait Resource: Send + Sync {
    /// Stops the resource locally at once, and returns a future that removes it from the server.
    fn close(self: Arc<Self>) -> BoxFuture<'static, Result<(), Error>>;
}

pub(crate) struct Lifecycle {
    /// `None` once closing has begun.
    resources: Mutex<Option<Vec<Weak<dyn Resource>>>>,
    /// The result of closing, once it is complete.
    closed: watch::Sender<Option<Result<(), Error>>>,
    events: broadcast::Sender<ConnectionEvent>,
}

impl Lifecycle {
    pub fn new() -> Lifecycle {
        Lifecycle {
            resources: Mutex::new(Some(Vec::new())),
            closed: watch::Sender::new(None),
            events: broadcast::Sender::new(EVENTS_MAX),
        }
    }

    /// Registers a resource to be closed by [`Client::close`]. If the client is already closing,
    /// closes the resource now and returns [`Error::Closed`].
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

    /// Publishes a session's new state to the readers of [`Client::connection_events`].
    pub fn announce(&self, session: i64, state: ConnectionState) {
        // Fails only if there are no subscribers.
        let _ = self.events.send(ConnectionEvent { session, state });
    }
}

impl Client {
    /// Streams the connection state changes of all sessions until the client is closed. A slow
    /// reader never delays renewals, but loses the oldest events if it lags by more than 1,024.
    pub fn connection_events(&self) -> BoxStream<'static, ConnectionEvent> {
        let events = stream::unfold(self.lifecycle().events.subscribe(), |mut events| async move {
            loop {
                match events.recv().await {
                    Ok(event) => return Some((event, events)),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        });

        let client = self.clone();
        events.take_until(async move { client.lifecycle().closed().await }).boxed()
    }

    /// Closes this client and all its clones. Closes every session (see [`Session::close`]) and
    /// deregisters every instance. Afterwards, all calls and streams fail with [`Error::Closed`].
    /// The client is closed even on error; any remaining sessions and instances then expire.
    ///
    /// If called from work that runs under one of this client's locks or terms, returns immediately
    /// and finishes closing after that work has returned.
    ///
    /// [`Session::close`]: crate::Session::close
    pub async fn close(&self) -> Result<(), Error> {
        // Only the first call starts closing. A task completes it even if that call is cancelled.
        let resources = self.lifecycle().resources.lock().take();
        if let Some(resources) = resources {
            let closing: Vec<_> = resources.iter().filter_map(Weak::upgrade).map(Resource::close).collect();
            let client = self.clone();
            tokio::spawn(async move {
                let result = join_all(closing).await.into_iter().collect();
                client.lifecycle().closed.send_replace(Some(result));
                client.pool().disconnect();
            });
        }

        // Closing waits for all work under this client's grants, so waiting from there would
        // deadlock.
        let is_under_grant = nesting::enclosing()
            .iter()
            .any(|grant| std::ptr::eq(grant.session.client().lifecycle(), self.lifecycle()));
        if is_under_grant { Ok(()) } else { self.lifecycle().closed().await }
    }
}
