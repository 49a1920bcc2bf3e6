//! The connection that a reservation is charged to. A connection runs all its requests in its own
//! task, so the task identifies it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};

use super::RequestBudget;
use super::costly::Line;

tokio::task_local! {
    static CURRENT: Client;
}

/// A connection, as the budget knows it.
#[derive(Clone, Default)]
pub struct Client(Arc<Connection>);

#[derive(Default)]
struct Connection {
    address: Option<SocketAddr>,
    abort: Option<AbortHandle>,
    request_budget: Option<RequestBudget>,
    is_multiplexed: AtomicBool,
    costly_writes: Line,
}

impl Client {
    /// Runs a connection until it ends or the budget disconnects it.
    pub fn serve(
        address: Option<SocketAddr>,
        request_budget: Option<RequestBudget>,
        connection: impl Future,
    ) -> impl Future<Output = ()> {
        let (abort, registration) = AbortHandle::new_pair();
        let client = Client(Arc::new(Connection {
            address,
            abort: Some(abort),
            request_budget,
            ..Connection::default()
        }));

        client.scope(Abortable::new(connection, registration)).map(drop)
    }

    /// Runs `future` with [`Client::current`] set to this client.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Returns the client that the current task serves, or a new client outside a connection's
    /// task.
    pub fn current() -> Client {
        CURRENT.try_with(Client::clone).unwrap_or_default()
    }

    /// Marks the connection as multiplexed, so that cancelling a response does not close it.
    pub fn set_multiplexed(&self) {
        self.0.is_multiplexed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_multiplexed(&self) -> bool {
        self.0.is_multiplexed.load(Ordering::Relaxed)
    }

    /// Returns a number that is unique while a clone of this client exists.
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    pub(super) fn costly_writes(&self) -> &Line {
        &self.0.costly_writes
    }

    pub fn request_budget(&self) -> Option<&RequestBudget> {
        self.0.request_budget.as_ref()
    }

    /// Returns `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address
    }

    pub(super) fn address_text(&self) -> String {
        self.0.address.map(|address| address.to_string()).unwrap_or_default()
    }

    pub(super) fn disconnect(&self) {
        if let Some(abort) = &self.0.abort {
            abort.abort();
        }
    }
}
