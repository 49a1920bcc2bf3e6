//! Watches that survive broken connections. After a reconnect, to any member, a watch continues
//! after the last revision it reported, so that it neither misses nor repeats a change. If the
//! revisions it needs were compacted, or the cluster was recovered or its revision went back, it
//! returns an error.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tenure_proto::mvccpb::Change;
use tenure_proto::mvccpb::Event;
use tokio::sync::Notify;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::key;
use crate::connection::backoff::Backoff;
use crate::connection::client::{Client, OpenStream};
use crate::connection::clock::Moment;
use crate::connection::error::Error;
use crate::connection::pin::Generation;

/// A watch under construction. Await it to start the watch.
#[derive(Clone)]
#[must_use = "a watch does not start unless awaited"]
pub struct WatchBuilder {
    client: Client,
    generation: Generation,
    create: WatchCreateRequest,
}

impl WatchBuilder {
    pub(crate) fn new(client: Client, key: impl AsRef<[u8]>) -> WatchBuilder {
        let create = WatchCreateRequest {
            key: key::bytes(key),
            // Fragments allow a revision that is larger than one message. Progress notifications
            // advance an idle watch, so that compactions do not overtake it.
            fragment: true,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        WatchBuilder { generation: client.generation(), client, create }
    }

    /// Selects all keys that start with the given key. An empty key selects all keys.
    pub fn prefix(mut self) -> WatchBuilder {
        (self.create.key, self.create.range_end) = key::range_of_prefix(self.create.key);
        self
    }

    /// Selects all keys from the given one up to `end`, which is excluded.
    pub fn to(mut self, end: impl AsRef<[u8]>) -> WatchBuilder {
        self.create.range_end = key::bytes(end);
        self
    }

    /// Starts the watch at this revision, which may be in the past. By default it starts with the
    /// next change.
    pub fn from(mut self, revision: i64) -> WatchBuilder {
        self.create.start_revision = revision;
        self
    }

    /// Adds the previous key-value pair to each event.
    pub fn with_previous(mut self) -> WatchBuilder {
        self.create.prev_kv = true;
        self
    }
}

impl IntoFuture for WatchBuilder {
    type Output = Result<Watch, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut watch = Watch {
                client: self.client,
                generation: self.generation,
                create: self.create,
                stream: None,
                partial_events: Vec::new(),
                ready: VecDeque::new(),
                error: None,
                backoff: Backoff::default(),
                logins: 0,
                creations: 0,
                missing_revision: None,
                reported_revision: 0,
                progress: Progress::new(),
            };

            // A watch with a start revision misses nothing, however late its stream is opened.
            // Revision 0 means the current revision, which only the server can determine.
            if watch.create.start_revision == 0 {
                watch.wait_until_created().await?;
            }
            Ok(watch)
        })
    }
}

/// The changes of the watched keys, one revision at a time, in order and without gaps.
///
/// ```no_run
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let found = client.kv().get("jobs/").prefix().await?;
/// let mut watch = client.watch("jobs/").prefix().from(found.revision + 1).await?;
/// loop {
///     let change = watch.next().await?;
///     for event in change.events {
///         println!("{}: {:?}", change.revision, event);
///     }
/// }
/// # }
/// ```
pub struct Watch {
    client: Client,
    /// The generation of the cluster that the start revision refers to.
    generation: Generation,
    /// The request for the next opening of the stream. Its start revision is the next one to
    /// report, once that is known.
    create: WatchCreateRequest,
    stream: Option<OpenStream<Streaming<WatchResponse>>>,
    /// Events of a revision whose last fragment has not arrived.
    partial_events: Vec<Event>,
    ready: VecDeque<Change>,
    error: Option<Error>,
    backoff: Backoff,
    /// Number of logins since the server last accepted the watch.
    logins: u32,
    /// Number of times that a server has accepted the watch.
    creations: u64,
    /// A revision that the watch has passed, but that its member lacked when it accepted the watch.
    missing_revision: Option<i64>,
    /// The highest revision in a response. A member that has skipped it ends the reopened watch.
    reported_revision: i64,
    progress: Progress,
}

/// Progress requests of an idle watch. They keep proxies from closing it, and let it resume after a
/// compaction. Older etcd versions may respond ahead of pending events, so a response is relied on
/// only where the watch would otherwise fail.
struct Progress {
    /// Makes the stream send a request.
    request: Arc<Notify>,
    due: Moment,
    /// The revision of the last response, if no event has followed it.
    revision: i64,
    /// The value of `revision` when the current stream was opened.
    revision_at_open: i64,
    /// Number of requests since the last event or progress.
    pending_requests: u32,
}

impl Progress {
    fn new() -> Progress {
        let due = Moment::now().after(PROGRESS_INTERVAL);
        Progress { request: Arc::default(), due, revision: 0, revision_at_open: 0, pending_requests: 0 }
    }

    /// Sends a progress request. Returns false if so many requests are unanswered that the member
    /// may be frozen and the caller should reopen the stream.
    fn send_request(&mut self) -> bool {
        self.request.notify_one();
        self.pending_requests = self.pending_requests.wrapping_add(1);

        // Reopen at growing intervals, because silence can be normal: a server ignores progress
        // requests until it has reached the watch's start revision.
        let should_reopen =
            matches!(self.pending_requests, 5 | 15 | 40) || self.pending_requests.is_multiple_of(100);
        !should_reopen
    }
}

/// Idle time after which a watch requests its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The watch id of responses to progress requests.
const PROGRESS_WATCH_ID: i64 = -1;
/// Maximum number of logins for one opening of a watch.
const LOGINS_MAX: u32 = 2;

impl Watch {
    /// Returns the next revision that changed a watched key. While no member can be reached, keeps
    /// trying without a time limit. Cancel-safe: no change is lost if the future is dropped. After
    /// an error, every further call returns the same error.
    pub async fn next(&mut self) -> Result<Change, Error> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }
            if let Some(error) = &self.error {
                return Err(error.clone());
            }
            self.receive().await;
        }
    }

    /// Waits until the keys may have changed: a change arrives, or the watch has reconnected. For
    /// callers that then read the keys again. Unlike [`Watch::next`], this covers a cluster that
    /// lost its history and has passed the watch's revision again.
    pub async fn invalidated(self) -> Result<(), Error> {
        self.invalidated_by(|_| true).await
    }

    /// Like [`Watch::invalidated`], but ignores the changes of keys that are not relevant.
    pub async fn invalidated_by(mut self, is_relevant: impl Fn(&[u8]) -> bool) -> Result<(), Error> {
        let has_relevant_key = |event: Event| event.kv.is_some_and(|kv| is_relevant(&kv.key));
        while self.creations <= 1
            && !self.ready.drain(..).flat_map(|change| change.events).any(has_relevant_key)
        {
            if let Some(error) = self.error {
                return Err(error);
            }
            self.receive().await;
        }
        Ok(())
    }

    /// Waits until the server has confirmed the revision at which the watch starts.
    async fn wait_until_created(&mut self) -> Result<(), Error> {
        while self.create.start_revision == 0 {
            if let Some(error) = &self.error {
                return Err(error.clone());
            }

            // Open the stream here so that an outage fails the call. `receive` would retry forever.
            // After a rejected auth token, `receive` logs in and reopens the stream.
            if self.stream.is_none() && self.logins == 0 {
                self.stream = Some(self.open().await?);
            }
            self.receive().await;
        }
        Ok(())
    }

    /// Opens the stream if necessary, or else handles its next response or idle timeout. Changes
    /// are queued in `ready`, and a final error is stored in `error`.
    async fn receive(&mut self) {
        // The changes that a recovery has undone cannot be reported.
        if self.create.start_revision != 0 && self.generation != self.client.generation() {
            self.stream = None;
            self.error = Some(Error::Compacted { at: 0 });
            return;
        }

        if let Some(revision) = self.missing_revision {
            return self.require_revision(revision).await;
        }

        let Some(stream) = &mut self.stream else {
            match self.open().await {
                Ok(stream) => self.stream = Some(stream),
                Err(error) if error.is_transient() => tokio::time::sleep(self.backoff.next_delay()).await,
                Err(error) => self.error = Some(error),
            }
            return;
        };

        let no_deadline = Moment(Duration::MAX);
        let receiving = self.client.receive(stream, no_deadline);
        let received = tokio::time::timeout(self.progress.due.since(Moment::now()), receiving).await;
        self.progress.due = Moment::now().after(PROGRESS_INTERVAL);

        match received {
            // The watch is idle. Request its progress, and fail over if requests get no response.
            Err(_) => {
                let is_responsive = self.progress.send_request();
                if is_responsive {
                    return;
                }
                self.client.pool().fail_over(stream.route);
            }
            Ok(Ok(Some(response))) => {
                // Only a watch without a start revision can arrive here in a new generation.
                self.generation = stream.route.generation;
                return self.handle_response(response);
            }
            // The stream broke, and is reopened by the next call.
            Ok(Ok(None)) => {}
            Ok(Err(error)) => self.error = Some(error),
        }

        self.stream = None;
        if self.error.is_none() {
            tokio::time::sleep(self.backoff.next_delay()).await;
        }
    }

    /// Fails the watch unless the cluster has reached `revision`. The read is linearizable, so a
    /// member that only lags passes. It uses a watched key, as the user may read no other.
    async fn require_revision(&mut self, revision: i64) {
        match self.client.kv().get(&self.create.key).count_only().await {
            Ok(found) if found.revision >= revision => self.missing_revision = None,
            Ok(found) => {
                tracing::warn!("the cluster's revision went back from {revision} to {}", found.revision);
                self.error = Some(Error::Compacted { at: 0 });
            }
            Err(error) if error.is_transient() => tokio::time::sleep(self.backoff.next_delay()).await,
            Err(error) => self.error = Some(error),
        }
    }

    /// Opens a stream that sends the create request, and then progress requests on demand.
    async fn open(&mut self) -> Result<OpenStream<Streaming<WatchResponse>>, Error> {
        // The member refused the auth token on the previous stream.
        if self.logins > 0 {
            self.client.log_in().await?;
        }

        // An incomplete revision is discarded, as the server sends it again.
        self.partial_events.clear();
        self.progress.revision_at_open = self.progress.revision;
        self.progress.request = Arc::default();

        self.client
            .open_stream(|channel| {
                let create = RequestUnion::CreateRequest(self.create.clone());
                let create = WatchRequest { request_union: Some(create) };
                let progress = stream::unfold(self.progress.request.clone(), |requested| async move {
                    requested.notified().await;
                    let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    Some((WatchRequest { request_union: Some(request) }, requested))
                });

                // With `hasleader`, a member that loses its leader ends the stream.
                let mut request = Request::new(stream::iter([create]).chain(progress));
                request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
                request.metadata_mut().insert("tenure-reached", self.reported_revision.into());
                let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
                async move { client.watch(request).await }
            })
            .await
    }

    /// Returns whether `response` cancels the watch. If so, either drops the stream so that it is
    /// reopened, or stores the permanent error.
    fn handle_cancellation(&mut self, response: &WatchResponse) -> bool {
        // A member reports a missing or invalid token here, and not when the stream opens.
        let needs_login = self.client.login().is_needed_after_reason(&response.cancel_reason);
        if response.canceled && needs_login && self.logins < LOGINS_MAX {
            self.logins += 1;
            self.stream = None;
            return true;
        }

        // If the compacted revisions are known to contain no events, resume after them.
        let resume_at = self.progress.revision_at_open + 1;
        // A `compact_revision` of 0 means that the response does not report a compaction.
        let is_gap_empty = (1..=resume_at).contains(&response.compact_revision);
        if is_gap_empty && resume_at > self.create.start_revision {
            self.create.start_revision = resume_at;
            self.stream = None;
            return true;
        }

        if response.canceled {
            self.error = Some(match response.compact_revision {
                0 => Error::refused(format!("the watch was refused: {}", response.cancel_reason)),
                at => Error::Compacted { at },
            });
            return true;
        }
        false
    }

    /// Handles a cancellation, confirmation, progress notification or batch of events.
    fn handle_response(&mut self, response: WatchResponse) {
        let is_handled = self.handle_cancellation(&response);
        if is_handled {
            return;
        }

        let revision = response.header.map_or(0, |header| header.revision);
        self.reported_revision = self.reported_revision.max(revision);
        self.backoff = Backoff::default();
        if response.created {
            self.logins = 0;
            self.creations += 1;
            // Pin the start revision, so that a reconnect misses no change.
            if self.create.start_revision == 0 {
                self.create.start_revision = revision + 1;
            }

            // A start revision may be in the future, so only one that the client has seen counts.
            let passed = self.progress.revision.max(self.create.start_revision.saturating_sub(1));
            let seen = passed.min(self.client.pool().pin.revision());
            self.missing_revision = (revision < seen).then_some(seen);
            return;
        }

        // Both events and progress show that the member responds.
        self.progress.pending_requests = 0;
        let has_events = !response.events.is_empty();
        if has_events {
            // The last progress response no longer proves that a compacted range has no events.
            self.progress.revision = 0;
            self.progress.revision_at_open = 0;
        } else if response.watch_id == PROGRESS_WATCH_ID {
            // Requested progress may overtake events, so it does not advance the start revision.
            self.progress.revision = revision;
            return;
        }

        self.partial_events.extend(response.events);
        if response.fragment {
            return;
        }
        self.queue_changes();

        if let Some(last_queued) = self.ready.back().map(|change| change.revision) {
            self.resume_after(last_queued);
        } else if !has_events {
            // The server has reported everything up to this revision.
            self.resume_after(revision);
        }
    }

    /// Makes a reopened stream start after `revision`. Never moves the start revision back.
    fn resume_after(&mut self, revision: i64) {
        self.create.start_revision = self.create.start_revision.max(revision + 1);
    }

    /// Moves the received events to `ready`, grouped by revision. Skips revisions that were already
    /// reported.
    fn queue_changes(&mut self) {
        let next_revision = self.create.start_revision;
        for event in self.partial_events.drain(..) {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            match self.ready.back_mut() {
                Some(change) if change.revision == revision => change.events.push(event),
                _ if revision >= next_revision => {
                    self.ready.push_back(Change { revision, events: vec![event] })
                }
                _ => {}
            }
        }
    }
}
