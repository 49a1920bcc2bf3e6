//! Serves `/v2/keys`. Each request is one call of the KV service with a [`Delegate`], which runs the
//! recipe on behalf of the caller.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use serde_json::json;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use tenure_proto::internal::{Author, Claims, KeyClaim};
use tenure_recipes::v2::{self, Action, Event, Path, Watcher, Write};
use tenure_recipes::{Cause, Failure};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, Response, StatusCode};

use super::error::{Error, INVALID_FIELD, INVALID_FORM};
use super::form::Operation;
use super::{JSON, PATIENCE, WRITES_MAX, grpc_request};
use crate::api::{self, Delegate};
use crate::budget::Refused;
use crate::gateway::body::{self, Unread};
use crate::gateway::{GrpcRoutes, Shared, call};
use crate::node::LocalStore;
use crate::runtime::offload::{self, Job, Lane};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Size up to which a read does not wait for other reads.
const SMALL_READ_BYTES: usize = 256 << 10;
/// Number of bytes that take as long to parse or encode as a key takes to handle.
const BYTES_PER_KEY: usize = 128;

pub async fn handle<S: GrpcRoutes>(
    shared: &Arc<Shared>,
    service: S,
    head: &Parts,
    key: &str,
    body: Body,
) -> Result<Response<Body>, Error> {
    // The form holds its share of the request budget until this function returns.
    let form = read_form(shared, head, body).await?;
    if head.headers.contains_key("tenure-guard") || head.headers.contains_key("grpc-metadata-tenure-guard") {
        return Err(INVALID_FIELD.because("the v2 API does not support tenure-guard"));
    }
    let query = head.uri.query().unwrap_or_default().to_owned();
    let operation =
        offload::run(Lane::Bulk, parse(head.method.clone(), key.to_owned(), query, form.clone())).await?;

    let mut request = describe(head, operation.path());
    let outcome = Arc::new(Mutex::new(None));
    let work = Arc::new((shared.clone(), operation, outcome.clone()));
    request.extensions_mut().insert(Delegate(Arc::new(move |author| {
        let work = work.clone();
        Box::pin(async move {
            let (shared, operation, outcome) = &*work;
            let result = execute(shared, author, operation).await;
            let status = result.as_ref().map(|_| ()).map_err(Error::to_status);
            *outcome.lock() = Some(result);
            status
        })
    })));

    // There is no outcome if the middleware has refused or cancelled the call.
    let refusal = call::read_message(call::send(service, request).await).await.err();
    let outcome = outcome.lock().take();
    outcome.unwrap_or_else(|| Err(refusal.unwrap_or_else(api::stopping_status).into()))
}

/// Reads the body. Like etcd, ignores it unless it is the form of a PUT or POST.
async fn read_form(shared: &Shared, head: &Parts, body: Body) -> Result<Bytes, Error> {
    // An escaped byte takes three.
    let bytes_max = shared.message_bytes_max.saturating_mul(3);
    let bytes = body::read(head, body, bytes_max).await.map_err(|error| match error {
        Unread::Failed(status) => status.into(),
        Unread::TooLarge => INVALID_FORM
            .because(format!("the body is larger than {bytes_max} bytes; see --max-request-bytes")),
    })?;

    let content_type = head.headers.get(CONTENT_TYPE).map(|value| value.as_bytes().to_ascii_lowercase());
    let is_form = content_type.is_some_and(|value| value.starts_with(b"application/x-www-form-urlencoded"));
    Ok(if is_form && matches!(head.method, Method::PUT | Method::POST) { bytes } else { Bytes::new() })
}

async fn parse(method: Method, key: String, query: String, form: Bytes) -> Result<Operation, Error> {
    offload::charge((key.len() + query.len() + form.len()) / BYTES_PER_KEY).await;
    Operation::parse(&method, &key, &query, &form)
}

/// Returns the call by which the audit log and the metrics know a request.
fn describe(head: &Parts, path: &Path) -> Request<Body> {
    let (key, range_end) = path.subtree();
    match head.method {
        Method::PUT | Method::POST => grpc_request(
            "/etcdserverpb.KV/Put",
            head,
            &PutRequest { key: key.into(), ..PutRequest::default() },
        ),
        Method::DELETE => {
            let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
            grpc_request("/etcdserverpb.KV/DeleteRange", head, &delete)
        }
        _ => {
            let range =
                RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() };
            grpc_request("/etcdserverpb.KV/Range", head, &range)
        }
    }
}

/// Executes an operation. Repeats it for [`PATIENCE`] while it certainly had no effect.
async fn execute(
    shared: &Arc<Shared>,
    author: Author,
    operation: &Operation,
) -> Result<Response<Body>, Error> {
    // A write returns the previous value, so it needs both permissions.
    let (key, range_end) = operation.path().subtree();
    let read = KeyClaim { key: key.into(), range_end: range_end.into(), write: false };
    let write =
        matches!(operation, Operation::Write { .. }).then(|| KeyClaim { write: true, ..read.clone() });
    let claims = Claims { keys: write.into_iter().chain([read]).collect(), ..Claims::default() };

    let store =
        shared.v2.store.on_behalf(&author, claims.clone()).await.map_err(api::node_status)?.into_owned();
    let caller = Caller { shared: shared.clone(), store, author, claims };

    let mut patience = std::pin::pin!(sleep(PATIENCE));
    loop {
        let result = match operation {
            Operation::Get { path, recursive } => caller.get(path, *recursive).await,
            Operation::Wait { path, recursive, from, stream } => {
                caller.wait(path, *recursive, *from, *stream).await
            }
            Operation::Write { write, omits_nodes } => caller.write(write, *omits_nodes).await,
        };

        let is_transient = match &result {
            Err(v2::Error::Failed(Failure::Unavailable(outage))) => outage.cause != Cause::Stopping,
            Err(v2::Error::Failed(Failure::Compacted { .. })) => true,
            _ => false,
        };
        if is_transient && timeout(RETRY_DELAY, &mut patience).await.is_err() {
            continue;
        }

        // Apply authorizes a change. Anything else that was read is authorized here, because this
        // member may have learned of a revoked permission only during the read.
        if matches!(
            (&result, operation),
            (Err(v2::Error::Refused { .. }), _) | (Ok(_), Operation::Get { .. } | Operation::Wait { .. })
        ) {
            caller.authorize().await?;
        }
        return Ok(result?);
    }
}

/// The author of a request, with a store that writes on its behalf.
#[derive(Clone)]
struct Caller {
    shared: Arc<Shared>,
    store: LocalStore,
    author: Author,
    claims: Claims,
}

impl Caller {
    async fn authorize(&self) -> Result<(), Error> {
        Ok(self
            .store
            .authorizer()
            .check_claims(&self.author, &self.claims)
            .await
            .map_err(api::node_status)?)
    }

    async fn get(&self, path: &Path, recursive: bool) -> Result<Response<Body>, v2::Error> {
        let budget = &self.shared.budget;
        let read = |bytes_max| {
            let store = self.store.clone();
            let path = path.clone();
            offload::run(Lane::Bulk, async move {
                let event = v2::get(&store, &path, recursive, bytes_max, store.unix_ms()).await?;
                Ok((event.index, encode(event).await))
            })
        };

        let (_turn, (index, text)) = match read(SMALL_READ_BYTES).await {
            Err(v2::Error::TooLarge) => {
                let turn = self.shared.v2.large_reads.acquire().await.ok();
                // The nodes and their text are in memory together.
                (turn, read(budget.bytes_max() / 2).await?)
            }
            result => (None, result?),
        };

        // Wait for room in the budget. The body then takes that room.
        drop(budget.reserve(text.len()).await.map_err(|refused| match refused {
            Refused::TooLarge(_) => v2::Error::TooLarge,
            Refused::Congested => Failure::contended(refused.to_string()).into(),
        })?);
        Ok(self.complete_response(StatusCode::OK, index, text))
    }

    async fn write(&self, write: &Write, omits_nodes: bool) -> Result<Response<Body>, v2::Error> {
        let state = &self.shared.v2;
        let turns = if write.in_order {
            &state.in_order_writes
        } else if write.action == Action::Set && !write.refresh {
            &state.writes
        } else {
            &state.dependent_writes[crc32c::crc32c(write.path.to_string().as_bytes()) as usize % WRITES_MAX]
        };
        let _turn = timeout(PATIENCE, turns.acquire())
            .await
            .map_err(|_| Failure::Unavailable(Cause::Overloaded.into()))?;

        let store = &self.store;
        let event = v2::write(store, write, || store.next_lease_id(), store.unix_ms()).await?;

        let status = if event.prev_node.is_none() { StatusCode::CREATED } else { StatusCode::OK };
        let index = event.index;
        let text = if omits_nodes {
            action_only(event.action)
        } else {
            offload::run(Lane::Bulk, encode(event)).await
        };
        Ok(self.complete_response(status, index, text))
    }

    /// Starts a watch, whose headers are sent at once. Any later failure ends the body, as in etcd;
    /// the client's next request then gets the error.
    async fn wait(
        &self,
        path: &Path,
        recursive: bool,
        from: i64,
        is_stream: bool,
    ) -> Result<Response<Body>, v2::Error> {
        let watcher = Watcher::start(self.store.clone(), path.clone(), recursive, from).await?;
        let index = watcher.start_index;

        let lines = stream::unfold((self.clone(), watcher), |(caller, mut watcher)| async move {
            // The removal of a directory arrives as one change of all its keys.
            offload::leave_runtime().await;
            loop {
                let event = watcher.next(|| caller.store.unix_ms()).await.ok()?;
                offload::charge(1).await;
                if let Some(event) = event {
                    caller.authorize().await.ok()?;
                    return Some((encode(event).await, (caller, watcher)));
                }
            }
        });

        let budget = self.shared.budget.clone();
        let lines = Job::new(Lane::Bulk, lines.boxed()).take(if is_stream { usize::MAX } else { 1 });
        let frames = lines.flat_map(move |line| BodyStream::new(api::charged_body(line, &budget)));
        Ok(self.response(index, Body::new(StreamBody::new(frames))))
    }

    fn complete_response(&self, status: StatusCode, index: i64, text: Bytes) -> Response<Body> {
        let length = text.len();
        let mut response = self.response(index, api::charged_body(text, &self.shared.budget));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        response
    }

    fn response(&self, index: i64, body: Body) -> Response<Body> {
        let state = &self.shared.v2;
        let mut response = Response::new(body);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        headers.insert("x-etcd-index", index.into());
        headers.insert("x-raft-index", (*state.applied.borrow()).into());
        headers.insert("x-raft-term", state.leadership.borrow().term.into());
        response
    }
}

/// Returns an event as a line of JSON. Moves the current job off the runtime if it is large.
async fn encode(event: Event) -> Bytes {
    offload::charge(event.value_bytes() / BYTES_PER_KEY).await;
    let mut line = serde_json::to_vec(&event).expect("an event is valid JSON");
    line.push(b'\n');
    line.into()
}

fn action_only(action: Action) -> Bytes {
    format!("{}\n", json!({ "action": action })).into()
}
