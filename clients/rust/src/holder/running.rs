//! The work that runs under grants. Closing a session or a client waits for it.

use std::time::Duration;

use tokio::sync::watch;

use crate::connection::error::Error;

/// Time that work has to return after its session was closed. Its future is then dropped.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_secs(5);

/// A guard that keeps a closed session renewed, and a closed client serving.
pub(crate) struct Running {
    _subscriptions: [watch::Receiver<()>; 2],
}

impl Running {
    pub fn new(session: &watch::Sender<()>, client: &watch::Sender<()>) -> Running {
        Running { _subscriptions: [session.subscribe(), client.subscribe()] }
    }
}

/// Waits until no work runs. Fails if some cannot be dropped, because it blocks or is never polled.
pub(crate) async fn wait_until_idle(work_ended: impl Future<Output = ()>) -> Result<(), Error> {
    let limit = CLOSE_GRACE * 2;
    tokio::time::timeout(limit, work_ended).await.map_err(|_| {
        Error::refused(format!(
            "tasks are still running {limit:?} after closing; their grants are kept until they return"
        ))
    })
}
