//! The methods of a client that concern all its sessions: reporting their states, and closing them.

use std::sync::Weak;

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

    /// Closes this client and all its clones. Closes every session (see [`Session::close`]) and
    /// deregisters every instance. Afterwards, all calls and streams fail with [`Error::Closed`].
    /// The client is closed even on error; any remaining sessions and instances then expire.
    /// While work runs under a lock or term, all sessions are renewed and calls are served.
    ///
    /// If called from work that runs under one of this client's locks or terms, returns immediately
    /// and finishes closing after that work has returned.
    ///
    /// [`Session::close`]: crate::Session::close
    pub async fn close(&self) -> Result<(), Error> {
        // Only the first call starts closing. A task completes it even if that call is cancelled.
        let resources = self.lifecycle().begin_closing();
        if let Some(resources) = resources {
            let (needed, others): (Vec<_>, Vec<_>) =
                resources.iter().filter_map(Weak::upgrade).partition(|resource| resource.ask_to_stop());
            let at_once = join_all(others.into_iter().map(Resource::close));
            let client = self.clone();
            tokio::spawn(async move {
                let after_work = async {
                    client.lifecycle().running.closed().await;
                    let closing: Vec<_> = needed.into_iter().map(Resource::close).collect();
                    join_all(closing).await
                };
                let (first, last) = join(at_once, after_work).await;
                let result = first.into_iter().chain(last).collect();
                client.lifecycle().finish_closing(result);
                client.pool().disconnect();
            });
        }

        // Closing waits for all work under this client's grants, so waiting from there would
        // deadlock.
        let is_under_grant = nesting::enclosing()
            .iter()
            .any(|grant| std::ptr::eq(grant.session.client().lifecycle(), self.lifecycle()));
        if is_under_grant {
            return Ok(());
        }

        running::wait_until_idle(&self.lifecycle().running).await?;
        self.lifecycle().closed().await
    }
}
