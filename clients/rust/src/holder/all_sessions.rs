//! The methods of a client that concern all its sessions: reporting their states, and ending them.

use std::sync::Weak;
use std::time::Duration;

use futures::future::{join, join_all};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::broadcast::error::RecvError;

use super::{nesting, running};
use crate::connection::client::Client;
use crate::connection::error::Error;
use crate::connection::lifecycle::{ConnectionEvent, Resource};

impl Client {
    /// Streams the connection state changes of all sessions until the client is closed. A slow
    /// reader never delays renewals, but loses the oldest events if it lags by more than 1,024.
    pub fn connection_events(&self) -> BoxStream<'static, ConnectionEvent> {
        let events = stream::unfold(self.lifecycle().subscribe(), |mut events| async move {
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

    /// Shuts this client and all its clones down, at the end of an application.
    ///
    /// Nothing new starts: waiters and candidates fail with [`Error::Closed`], instances are drained,
    /// and leaders are asked to stop. Work under a lock gets `grace` to finish, and may take further
    /// locks meanwhile. The client [closes](Client::close) when all grants have ended, or after
    /// `grace`. A job that has not returned by then is recorded as failed. A [`Locked`](crate::Locked)
    /// counts as work, and keeps its lock until it is released or dropped.
    ///
    /// If called from work under one of this client's grants, returns immediately.
    pub async fn shutdown(&self, grace: Duration) -> Result<(), Error> {
        for resource in self.lifecycle().begin_shutdown() {
            resource.wind_down(grace);
        }

        // A task continues even if this call is cancelled.
        let client = self.clone();
        let grace_period = tokio::spawn(async move {
            let _ = tokio::time::timeout(grace, client.lifecycle().valid_grants.closed()).await;
            client.begin_closing();
        });
        if !nesting::enclosing_in(self).is_empty() {
            return Ok(());
        }

        let _ = grace_period.await;
        self.close().await
    }

    /// Closes this client and all its clones without a grace period; applications usually end with
    /// [`Client::shutdown`]. Closes every session (see [`Session::close`]) and
    /// deregisters every instance. Afterwards, all calls and streams fail with [`Error::Closed`].
    /// The client is closed even on error; any remaining sessions and instances then expire.
    /// While work runs under a lock or term, all sessions are renewed and calls are served.
    ///
    /// If called from work that runs under one of this client's locks or terms, returns immediately
    /// and finishes closing after that work has returned.
    ///
    /// [`Session::close`]: crate::Session::close
    pub async fn close(&self) -> Result<(), Error> {
        self.begin_closing();

        // Closing waits for all work under this client's grants, so waiting from there would
        // deadlock.
        if !nesting::enclosing_in(self).is_empty() {
            return Ok(());
        }

        running::wait_until_idle(self.work_ended()).await?;
        self.lifecycle().closed().await
    }

    /// Asks all work to stop, and starts the task that closes the client. Only the first call does.
    fn begin_closing(&self) {
        let Some(resources) = self.lifecycle().begin_closing() else { return };
        let (needed, others): (Vec<_>, Vec<_>) =
            resources.iter().filter_map(Weak::upgrade).partition(|resource| resource.ask_to_stop());
        let at_once = join_all(others.into_iter().map(Resource::close));

        let client = self.clone();
        tokio::spawn(async move {
            let after_work = async {
                client.work_ended().await;
                let closing: Vec<_> = needed.into_iter().map(Resource::close).collect();
                join_all(closing).await
            };
            let (first, last) = join(at_once, after_work).await;
            let result = first.into_iter().chain(last).collect();
            client.lifecycle().finish_closing(result);
            client.pool().disconnect();
        });
    }

    /// Waits until no work runs. A shutdown also waits for grants that their holders release.
    async fn work_ended(&self) {
        self.lifecycle().running.closed().await;
        if self.lifecycle().is_shutting_down() {
            self.lifecycle().grants.closed().await;
        }
    }
}
