//! etcd's Watch service. A stream has no task of its own but is polled by its connection, so a
//! client that does not read causes no work.

mod events;
mod packed;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use serde_json::json;
use tenure_grpc::etcdserverpb::watch_server::Watch;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use tenure_proto::internal::Author;
use tenure_state::{CreateError, Delivery, Fatal, Refusal, Revision, WatchId, WatchSpec};
use tonic::{Request, Response, Status, Streaming};

use crate::api::header::Headers;
use crate::api::pipeline::audit::AuditedCall;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::reply::{self, Item};
use crate::api::status;
use crate::api::streams::{self, ResponseStream};
use crate::budget::Client;
use crate::methods::Rpc;
use crate::metrics::{Counter, Grpc, Origin};
use crate::node::{Error, Next, Node, View, WatchClass, WatchStream, Watches};

/// Silence after which a stream with the metadata `tenure-heartbeat` gets a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

pub struct WatchService {
    headers: Headers,
    view: Arc<View>,
    watches: Watches,
    metrics: Arc<Grpc>,
    /// Counts the events that were sent.
    delivered: Counter,
}

impl WatchService {
    pub fn new(headers: Headers, node: &Node, metrics: Arc<Grpc>) -> WatchService {
        let delivered = node.meters.changes.delivered.clone();
        WatchService { headers, view: node.view.clone(), watches: node.watches.clone(), metrics, delivered }
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        // An invalid token does not fail the stream; each of its watchers is denied instead.
        let author =
            authentication::author(&request).unwrap_or_else(|_| authentication::invalid_token_author());
        let audit = request.extensions().get().cloned();
        let reached = request.metadata().get("tenure-reached").and_then(|value| value.to_str().ok());
        let reached = reached.and_then(|text| text.parse().ok()).map(Revision);
        let state = StreamState {
            reached,
            is_resumed: reached > Some(Revision(0)),
            wants_heartbeats: request.metadata().contains_key("tenure-heartbeat"),
            requests: Some(request.into_inner()),
            stream: self.watches.open(Some(author.clone()), Some(WatchClass::Keys)),
            caller: (Client::current().address(), Arc::new(author)),
            metrics: self.metrics.clone(),
            unsent: VecDeque::new(),
            headers: self.headers.clone(),
            delivered: self.delivered.clone(),
            view: self.view.clone(),
            audit,
            has_denied: false,
        };

        let responses = stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            let response = state.next().await?;
            let response = state.check_history().and(response);
            let next_state = response.is_ok().then_some(state);
            Some((response, next_state))
        });
        Ok(reply::streaming(streams::until_leader_lost(requires_leader, &self.headers, responses)))
    }
}

/// State of one watch stream.
struct StreamState {
    /// For clients that can send neither pings nor progress requests, as over HTTP/1.
    wants_heartbeats: bool,
    /// A revision that the client has got from this cluster, until this member has reached it.
    reached: Option<Revision>,
    /// The client has named such a revision.
    is_resumed: bool,
    /// `None` once the client has closed its side. It may still read responses.
    requests: Option<Streaming<WatchRequest>>,
    stream: WatchStream,
    caller: (Option<SocketAddr>, Arc<Author>),
    metrics: Arc<Grpc>,
    /// Deliveries that were taken from `stream`. They precede all other responses.
    unsent: VecDeque<Delivery>,
    headers: Headers,
    view: Arc<View>,
    delivered: Counter,
    audit: Option<Arc<AuditedCall>>,
    has_denied: bool,
}

impl StreamState {
    /// Returns the next response. An error or `None` ends the stream.
    async fn next(&mut self) -> Option<Result<Item<WatchResponse>, Status>> {
        loop {
            // Yield periodically, so that a busy stream cannot starve other tasks.
            self.stream.pace().await;
            if !self.unsent.is_empty() {
                return Some(self.send_events());
            }
            // Patroni 3 ignores the cancellation of its watcher, and would keep its stale cache.
            if self.has_denied && self.requests.is_none() && self.stream.is_empty() {
                return None;
            }

            let next_request = async {
                match &mut self.requests {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                request = next_request => match request {
                    Some(Ok(request)) => if let Some(response) = self.handle_request(request) {
                        return Some(Ok(Item::Ready(response)));
                    },
                    // The client disconnected, or its message cannot be decoded.
                    Some(Err(status)) => return Some(Err(status)),
                    None => self.requests = None,
                },
                next = self.stream.next() => return Some(self.respond(next)),
                // The async block avoids creating a timer for streams without heartbeats.
                () = async { tokio::time::sleep(HEARTBEAT_INTERVAL).await }, if self.wants_heartbeats => {
                    // A progress request may go unanswered, so send a separate heartbeat as well.
                    // The heartbeat carries no revision, because events may still be pending.
                    self.stream.request_progress();
                    let heartbeat = WatchResponse { watch_id: WatchId::ALL.0, ..WatchResponse::default() };
                    return Some(Ok(Item::Ready(heartbeat)));
                }
            }
        }
    }

    /// Fails if the cluster has lost the revision that the client has reached, and has jumped over it.
    fn check_history(&mut self) -> Result<(), Status> {
        let Some(reached) = self.reached else { return Ok(()) };
        let machine = self.view.machine();
        if machine.has_skipped(reached) {
            return Err(status::from_refusal(&Refusal::Compacted));
        }

        self.reached.take_if(|_| reached <= machine.revision());
        Ok(())
    }

    /// Handles one request. Returns the response if there is an immediate one.
    fn handle_request(&mut self, request: WatchRequest) -> Option<WatchResponse> {
        match request.request_union? {
            RequestUnion::CreateRequest(request) => Some(self.create_watcher(&request)),
            RequestUnion::CancelRequest(cancel) => {
                let existed = self.stream.cancel(WatchId(cancel.watch_id));
                // Cancelling an unknown watcher gets no response.
                existed.then(|| WatchResponse {
                    header: Some(self.headers.at(self.stream.watches().current())),
                    watch_id: cancel.watch_id,
                    canceled: true,
                    ..WatchResponse::default()
                })
            }
            RequestUnion::ProgressRequest(_) => {
                self.stream.request_progress();
                None
            }
        }
    }

    /// Creates a watcher. Like etcd, this reports a failure as both created and canceled.
    fn create_watcher(&mut self, request: &WatchCreateRequest) -> WatchResponse {
        let origin = Origin::new(Rpc::Watch, self.caller.0);
        origin.set_user(&self.caller.1);
        origin.set_key(&request.key);
        self.metrics.callers.count(&origin);

        let result = self.stream.create_or_resume(&WatchSpec::from(request), self.is_resumed);
        if let Err(error @ (CreateError::TooMany | CreateError::TooManyOnConnection)) = result {
            self.metrics.callers.warn_of_limit(&origin, &error);
        }
        match result {
            Ok(created) => WatchResponse {
                header: Some(self.headers.at(created.revision)),
                watch_id: created.watch_id.0,
                created: true,
                ..WatchResponse::default()
            },
            Err(error) => WatchResponse {
                header: Some(self.headers.at(self.stream.watches().current())),
                watch_id: WatchId::ALL.0,
                created: true,
                canceled: true,
                cancel_reason: self.report_failure(request, error),
                ..WatchResponse::default()
            },
        }
    }

    /// Returns the cancel reason for a watcher that was not created, and audits a denial.
    fn report_failure(&mut self, request: &WatchCreateRequest, error: CreateError) -> String {
        let CreateError::Denied(refusal) = error else { return error.to_string() };

        let status = status::denied(refusal);
        let key = String::from_utf8_lossy(&request.key);
        let range_end = String::from_utf8_lossy(&request.range_end);
        let range = || json!({ "key": key, "range_end": range_end });
        self.record_denial(range, &status);
        status::to_go_string(&status)
    }

    fn record_denial(&mut self, request: impl FnOnce() -> serde_json::Value, status: &Status) {
        self.has_denied = true;
        if let Some(audit) = &self.audit {
            audit.log_stream_denial(|| Some(request()), status);
        }
    }

    /// Responds to the first unsent delivery, together with those that can share its frame.
    fn send_events(&mut self) -> Result<Item<WatchResponse>, Status> {
        let sizes = self.unsent.iter().map_while(packed::size);
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        if let Some(delivery) = self.unsent.pop_front_if(|_| count == 0) {
            return events::respond(&self.view, self.headers.at(delivery.header_revision), delivery);
        }

        let wants_previous = self.unsent.iter().any(|delivery| delivery.prev_kv);
        let floors = wants_previous.then(|| self.view.machine().floors());
        let header = self.headers.at(Revision(0));
        let mut frame = Vec::with_capacity(bytes);
        for delivery in self.unsent.drain(..count) {
            let header = ResponseHeader { revision: delivery.header_revision.0, ..header };
            packed::append(header, &delivery, floors.filter(|_| delivery.prev_kv), &mut frame);
        }

        // An idle stream keeps no memory of a burst.
        self.unsent.shrink_to_fit();
        Ok(Item::Encoded(stream::iter([frame.into()]).map(Ok).boxed()))
    }

    /// Converts the stream's next item to a response. Counts events and audits denials.
    fn respond(&mut self, next: Result<Next, Fatal>) -> Result<Item<WatchResponse>, Status> {
        match next.map_err(|fatal| status::from_error(Error::Fatal(fatal)))? {
            Next::Events(delivery) => {
                self.unsent = self.stream.with_pending(delivery, packed::FRAME_BYTES).into();
                self.delivered.increment(self.unsent.iter().map(|delivery| delivery.count() as u64).sum());
                self.send_events()
            }
            Next::Canceled { watch_id, compact_revision } => Ok(Item::Ready(WatchResponse {
                // As in etcd, a cancellation by compaction has no revision in its header.
                header: Some(self.headers.at(Revision(0))),
                watch_id: watch_id.0,
                canceled: true,
                compact_revision: compact_revision.0,
                ..WatchResponse::default()
            })),
            Next::Denied { watch_id, refusal } => {
                let status = status::denied(refusal);
                self.record_denial(|| json!({ "watch_id": watch_id.0 }), &status);
                Ok(Item::Ready(WatchResponse {
                    header: Some(self.headers.at(self.stream.watches().current())),
                    watch_id: watch_id.0,
                    canceled: true,
                    cancel_reason: status::to_go_string(&status),
                    ..WatchResponse::default()
                }))
            }
            Next::Progress { watch_id, revision } => Ok(Item::Ready(WatchResponse {
                header: Some(self.headers.at(revision)),
                watch_id: watch_id.0,
                ..WatchResponse::default()
            })),
            Next::Stopping => Err(status::stopped()),
        }
    }
}
