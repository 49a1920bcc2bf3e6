//! Serves `/v2/keys`. Each request passes the pipeline, and runs the recipe on behalf of its caller.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use serde_json::json;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::internal::{Author, Claims, KeyClaim};
use tenure_recipes::{Cause, Failure, Outage};
use tenure_v2::{self as v2, Action, Event, Path, Watcher, Write};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response, StatusCode};

use super::error::{Error, INVALID_FIELD, INVALID_FORM};
use super::form::Operation;
use super::{JSON, PATIENCE, WRITES_MAX};
use crate::api;
use crate::api::GUARD_HEADERS;
use crate::budget::{Refused, Reservation};
use crate::gateway::body::{self, Unread};
use crate::gateway::{Shared, call};
use crate::methods::{V2_DELETE, V2_READ, V2_WRITE};
use crate::node::LocalStore;
use crate::runtime::offload::{self, Job, Lane};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Size up to which a read does not wait for other reads.
const SMALL_READ_BYTES: usize = 256 << 10;
/// Number of bytes that take as long to parse or encode as a key takes to handle.
const BYTES_PER_KEY: usize = 128;

pub async fn handle(
    shared: &Arc<Shared>,
    head: &Parts,
    key: &str,
    body: Body,
) -> Result<Response<Body>, Error> {
    // The form holds its share of the request budget until this function returns.
    let form = read_form(shared, head, body).await?;
    if call::metadata(head).keys().any(|name| GUARD_HEADERS.contains(name)) {
        return Err(INVALID_FIELD.because("the v2 API does not support tenure-guard"));
    }
    let query = head.uri.query().unwrap_or_default().to_owned();
    let operation =
        offload::run(Lane::Bulk, parse(head.method.clone(), key.to_owned(), query, form.clone())).await?;

    let (key, range_end) = operation.path().subtree();
    let (method, range_end) = match head.method {
        Method::PUT | Method::POST => (&V2_WRITE, Bytes::new()),
        Method::DELETE => (&V2_DELETE, range_end.into()),
        _ => (&V2_READ, range_end.into()),
    };
    // The audit log shows these fields, which are the same in all requests of the KV service.
    let logged = RangeRequest { key: key.into(), range_end, ..RangeRequest::default() };

    let owned = shared.clone();
    let run = |author| async move { execute(owned, author, &operation).await.map_err(Error::into_status) };
    Ok(shared.api.call(method, call::local_head(head), &logged, run).await?)
}

/// Reads the body. Like etcd, ignores it unless it is the form of a PUT or POST.
async fn read_form(shared: &Shared, head: &Parts, body: Body) -> Result<Bytes, Error> {
    // An escaped byte takes three.
    let bytes_max = shared.api.message_bytes_max().saturating_mul(3);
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

/// Executes an operation. Repeats it for [`PATIENCE`] while it certainly had no effect.
async fn execute(
    shared: Arc<Shared>,
    author: Author,
    operation: &Operation,
) -> Result<Response<Body>, Error> {
    // A write returns the previous value, so it needs both permissions.
    let (key, range_end) = operation.path().subtree();
    let read = KeyClaim { key: key.into(), range_end: range_end.into(), write: false };
    let write =
        matches!(operation, Operation::Write { .. }).then(|| KeyClaim { write: true, ..read.clone() });
    let claims = Claims { keys: write.into_iter().chain([read]).collect(), ..Claims::default() };

    let caller = Caller { store: shared.api.store.open(&author, claims).await?, shared };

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
            api::confirm_claims(&caller.store).await?;
        }
        return Ok(result?);
    }
}

/// A store that writes on behalf of a request's author.
#[derive(Clone)]
struct Caller {
    shared: Arc<Shared>,
    store: LocalStore,
}

impl Caller {
    async fn get(&self, path: &Path, recursive: bool) -> Result<Response<Body>, v2::Error> {
        let budget = self.shared.api.store.budget();
        let read = |bytes_max| {
            let store = self.store.clone();
            let path = path.clone();
            offload::run(Lane::Bulk, async move {
                let event = v2::get(&store, &path, recursive, bytes_max, store.unix_ms()).await?;
                Ok((event.index, encode(event).await))
            })
        };

        let build = || async {
            let (index, text) = match read(SMALL_READ_BYTES).await {
                Err(v2::Error::TooLarge) => {
                    let _permit = self.shared.v2.large_reads.acquire().await;
                    // The nodes and their text are in memory together.
                    read(budget.bytes_max() / 2).await?
                }
                result => result?,
            };
            let bytes = text.len();
            Ok(((index, text), bytes))
        };
        let to_error = |refused| match refused {
            Refused::TooLarge(_) => v2::Error::TooLarge,
            Refused::Congested => Failure::contended(refused.to_string()).into(),
        };

        let ((index, text), reservation) = budget.reserve_built(build, to_error).await?;
        Ok(self.complete_response(StatusCode::OK, index, text, reservation))
    }

    async fn write(&self, write: &Write, omits_nodes: bool) -> Result<Response<Body>, v2::Error> {
        let state = &self.shared.v2;
        let semaphore = if write.in_order {
            &state.in_order_writes
        } else if write.action == Action::Set && !write.refresh {
            &state.writes
        } else {
            &state.dependent_writes[crc32c::crc32c(write.path.to_string().as_bytes()) as usize % WRITES_MAX]
        };
        let permit = timeout(PATIENCE, semaphore.acquire())
            .await
            .map_err(|_| Failure::Unavailable(Cause::Overloaded.into()))?;

        let store = &self.store;
        let event = v2::write(store, write, || store.next_lease_id(), store.unix_ms()).await?;
        drop(permit);

        let status = if event.prev_node.is_none() { StatusCode::CREATED } else { StatusCode::OK };
        let index = event.index;
        let text = if omits_nodes {
            action_only(event.action)
        } else {
            offload::run(Lane::Bulk, encode(event)).await
        };

        // The write was applied, so its response is never too large.
        let budget = self.shared.api.store.budget();
        let reserved = budget.reserve(text.len().min(budget.bytes_max())).await;
        let reservation = reserved
            .map_err(|refused| Failure::Unknown(Outage::new(Cause::Overloaded, refused.to_string())))?;
        Ok(self.complete_response(status, index, text, reservation))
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
                    api::confirm_claims(&caller.store).await.ok()?;
                    return Some((encode(event).await, (caller, watcher)));
                }
            }
        });

        // Like any watch, this holds one event at a time, outside the response budget.
        let lines = Job::new(Lane::Bulk, lines.boxed()).take(if is_stream { usize::MAX } else { 1 });
        let frames = lines.flat_map(|line| BodyStream::new(api::reserved_body(line, Reservation::default())));
        Ok(self.response(index, Body::new(StreamBody::new(frames))))
    }

    fn complete_response(
        &self,
        status: StatusCode,
        index: i64,
        text: Bytes,
        reservation: Reservation,
    ) -> Response<Body> {
        let length = text.len();
        let mut response = self.response(index, api::reserved_body(text, reservation));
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
