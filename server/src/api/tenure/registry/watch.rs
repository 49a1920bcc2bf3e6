//! The messages of a `Registry.Watch` stream: a snapshot in parts, changes and bookmarks.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use prost::Message;
use tenure_proto::tenure::v1::watch_instances_response::{Bookmark, Event, Reset, SnapshotEnd, SnapshotPart};
use tenure_proto::tenure::v1::{Instance, WatchInstancesResponse};
use tenure_recipes::registry::{Delta, Follow, Update};
use tenure_state::Revision;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::api::header::Headers;
use crate::api::reason;
use crate::api::reply::{self, Item};
use crate::api::streams::{self, ResponseStream};
use crate::budget::Budget;
use crate::node::LocalStore;
use crate::runtime::bulk;

/// Maximum time between two messages.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);

type Next = Result<Item<WatchInstancesResponse>, Status>;

struct InstancesWatch {
    headers: Headers,
    budget: Budget,
    follow: Follow<LocalStore>,
    /// Time for which changes are held back, so that later ones can be merged into them; 0 disables
    /// this.
    coalesce: Duration,
    /// Changes that are held back, and the timer after which they are sent.
    pending: Option<(Delta, Pin<Box<Sleep>>)>,
    /// Timer for the next bookmark.
    bookmark: Pin<Box<Sleep>>,
}

/// Streams the updates of `follow` until an error occurs.
pub fn messages(
    headers: Headers,
    budget: Budget,
    follow: Follow<LocalStore>,
    coalesce: Duration,
) -> ResponseStream<Item<WatchInstancesResponse>> {
    let bookmark = Box::pin(sleep(BOOKMARK_INTERVAL));
    let watch = InstancesWatch { headers, budget, follow, coalesce, pending: None, bookmark };
    streams::produced(stream::unfold(watch, |mut watch| async move { Some((watch.next().await, watch)) }))
}

impl InstancesWatch {
    /// Returns the next message of the stream, coalescing changes if the client requested it.
    async fn next(&mut self) -> Next {
        loop {
            // Timers fire only after the snapshot is complete. While changes are being coalesced,
            // their timer replaces that of the bookmark.
            let update = if self.follow.is_current() {
                let timer = self.pending.as_mut().map_or(&mut self.bookmark, |(_, timer)| timer);
                tokio::select! {
                    biased;
                    () = timer => return self.on_timer().await,
                    update = self.follow.next() => update,
                }
            } else if let Some(reset) = self.follow.load().await.transpose() {
                reset
            } else if let Some(part) = self.follow.next_part() {
                if !part.is_empty() {
                    return self.part(part).await;
                }
                bulk::turn().await;
                continue;
            } else {
                self.follow.next().await
            };

            match update.map_err(reason::from_failure)? {
                Update::Part(instances) => {
                    return self.part(instances.into_iter().map(Arc::new).collect()).await;
                }
                Update::End(revision) => {
                    return self.notice(revision, Event::SnapshotEnd(SnapshotEnd { revision })).await;
                }
                Update::Resumed(revision) => {
                    return self.notice(revision, Event::Bookmark(Bookmark { revision })).await;
                }
                Update::Delta(delta) if self.coalesce.is_zero() => return self.delta(delta).await,
                Update::Delta(delta) => match &mut self.pending {
                    Some((pending, _)) => pending.join(delta),
                    None => self.pending = Some((delta, Box::pin(sleep(self.coalesce)))),
                },
                Update::Reset(compact_revision) => {
                    // Drop the coalesced changes: the snapshot that follows includes them.
                    self.pending = None;
                    return self
                        .notice(self.follow.reported(), Event::Reset(Reset { compact_revision }))
                        .await;
                }
            }
        }
    }

    /// Handles a timer expiry. Returns the coalesced changes if there are any, or else a bookmark.
    async fn on_timer(&mut self) -> Next {
        if let Some((delta, _)) = self.pending.take() {
            return self.delta(delta).await;
        }

        let revision = self.follow.reported();
        // Lets the next bookmark advance even if no instance changes.
        self.follow.request_progress();
        self.notice(revision, Event::Bookmark(Bookmark { revision })).await
    }

    async fn part(&mut self, instances: Vec<Arc<Instance>>) -> Next {
        let bytes = instances.iter().map(|instance| instance.encoded_len()).sum();
        let build = || {
            let instances = instances.into_iter().map(Arc::unwrap_or_clone).collect();
            Event::SnapshotPart(SnapshotPart { instances })
        };
        self.message(self.follow.reported(), bytes, build).await
    }

    async fn delta(&mut self, delta: Delta) -> Next {
        self.message(delta.revision, delta.size(), || Event::Delta(delta.into_response())).await
    }

    async fn notice(&mut self, revision: i64, event: Event) -> Next {
        self.message(revision, 0, || event).await
    }

    /// Builds a message of about `bytes` within the budget, and restarts the bookmark timer.
    async fn message(
        &mut self,
        revision: i64,
        bytes: usize,
        event: impl FnOnce() -> Event + Send + 'static,
    ) -> Next {
        let header = Some(self.headers.at(Revision(revision)));
        let build = move || WatchInstancesResponse { header, event: Some(event()) };
        let item = reply::budgeted_item(&self.budget, bytes, build).await;

        self.bookmark.set(sleep(BOOKMARK_INTERVAL));
        item
    }
}
