//! Executes one call: converts an HTTP request to the gRPC request that it maps to, and the
//! response back. The frequent calls of locks reach their handlers without gRPC's framing.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use prost::Message;
use prost_reflect::MessageDescriptor;
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Method, Request, Response, Uri};
use tonic::{Code, Status};

use super::body::{self, Unread};
use super::frames::{Unframer, frame};
use super::parse::{Parsed, parse};
use super::routes::Route;
use super::split::{Malformed, Splitter};
use super::text::Text;
use super::{errors, typed_response, unknown, with_hints};
use crate::api::{Api, FrequentCall, GUARD_HEADERS, Head};
use crate::budget::{Charge, Exhausted, FREE_BYTES};
use crate::methods::{self, Rpc};
use crate::retry::{self, ErrorKind};
use crate::runtime::{bulk, simulation};
use crate::transport::{Paced, RequestOrigin};

/// HTTP headers that become metadata under the same name, like guards. Other metadata needs the prefix
/// [`METADATA_PREFIX`].
const FORWARDED_HEADERS: [HeaderName; 4] = [
    AUTHORIZATION,
    HeaderName::from_static("user-agent"),
    HeaderName::from_static("grpc-timeout"),
    HeaderName::from_static("tenure-cluster-id"),
];
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Metadata that says whether a quorum has confirmed a backup. It becomes a header.
const FRESHNESS: HeaderName = HeaderName::from_static("tenure-freshness");
const JSON: &str = "application/json";
/// Size up to which a request is parsed on the runtime's thread.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// Executes a JSON request as a call of the route's RPC, and returns the response as JSON. Unknown
/// fields fail a strict request. In other unary requests they are ignored, and listed in a response
/// header.
///
/// A small request goes to `frequent` if that is given, and any other to `serve`.
pub async fn call<F: Future<Output = Response<Body>>>(
    route: &Route,
    frequent: Option<FrequentCall>,
    serve: impl FnOnce(Request<Body>) -> F,
    request: Request<Body>,
    body_bytes_max: usize,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let strict = unknown::is_strict(head.uri.path(), &head.headers);
    let charge = Charge::new(methods::Method::at(head.uri.path()));
    if route.client_streaming {
        let messages = StreamBody::new(Box::pin(request_frames(route, body, charge, body_bytes_max, strict)));
        let request = grpc_request(route.rpc, &head, Body::new(Paced::new(messages)));
        return convert(route, serve(request).await).await;
    }

    let Parsed { bytes, unknown } = match read_unary(route, &head, body, body_bytes_max).await {
        Ok(parsed) => parsed,
        Err(status) => return unary_error(&status),
    };
    if strict && !unknown.is_empty() {
        return unary_error(&invalid(unknown::describe(&unknown)));
    }

    let mut response = match frequent.filter(|_| bytes.len() <= FREE_BYTES) {
        Some(call) => match call.run(Arc::new(local_head(&head)), bytes.into()).await {
            Ok(message) => to_json_response(route, Body::new(Full::from(frame(&message)))).await,
            Err(status) => unary_error(&status),
        },
        None => match charged_frame(bytes, charge) {
            Ok(frame) => {
                let request = grpc_request(route.rpc, &head, Body::new(Full::from(frame)));
                convert(route, serve(request).await).await
            }
            Err(exhausted) => return unary_error(&exhausted.into()),
        },
    };
    if let Some(names) = unknown::header_value(&unknown) {
        response.headers_mut().insert(unknown::UNKNOWN_FIELDS, names);
    }
    response
}

/// Prepends gRPC's prefix to a request message, which is charged until the service has read it.
fn charged_frame(message: impl AsRef<[u8]>, mut charge: Charge) -> Result<Bytes, Exhausted> {
    charge.raise(message.as_ref().len())?;
    charge.complete();
    Ok(charge.attach(frame(message.as_ref()).into()))
}

/// Converts a gRPC response to JSON.
async fn convert(route: &Route, response: Response<Body>) -> Response<Body> {
    if let Some(status) = retry::error_in(response.headers()) {
        return if route.server_streaming { stream_error(&status) } else { unary_error(&status) };
    }

    let (head, body) = response.into_parts();
    let mut response = to_json_response(route, body).await;
    response.headers_mut().extend(head.headers.get(FRESHNESS).map(|value| (FRESHNESS, value.clone())));
    response
}

/// Makes a unary call with the caller's credentials.
pub async fn unary<R: Message + Default>(
    api: &Arc<Api>,
    rpc: Rpc,
    head: &Parts,
    request: &impl Message,
) -> Result<R, Status> {
    let message = Body::new(Full::from(frame(&request.encode_to_vec())));
    let response = api.clone().serve(grpc_request(rpc, head, message)).await;
    R::decode(read_message(response).await?)
        .map_err(|error| ErrorKind::Interrupted.status(Code::Internal, error.to_string()))
}

/// Builds the gRPC request for an HTTP request. It keeps the connection with its client certificate,
/// so that the call is authenticated as the same user.
pub fn grpc_request(rpc: Rpc, head: &Parts, messages: Body) -> Request<Body> {
    let mut request = Request::new(messages);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(rpc.signature().path);
    *request.headers_mut() = metadata(head);
    *request.extensions_mut() = head.extensions.clone();
    request
}

/// Returns the head for a call whose handler belongs to the gateway.
pub fn local_head(head: &Parts) -> Head {
    let RequestOrigin { connection, .. } = head.extensions.get().cloned().unwrap_or_default();
    Head { metadata: metadata(head), connection, _charge: None }
}

/// Returns the credentials and the metadata among the headers of an HTTP request.
pub(super) fn metadata(head: &Parts) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in &head.headers {
        if FORWARDED_HEADERS.contains(name) || GUARD_HEADERS.contains(name) {
            metadata.append(name.clone(), value.clone());
        } else if let Some(rest) = name.as_str().strip_prefix(METADATA_PREFIX)
            && let Ok(name) = HeaderName::try_from(rest)
        {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// Reads and parses the body of a unary request, on a blocking thread if it is large.
async fn read_unary(route: &Route, head: &Parts, body: Body, bytes_max: usize) -> Result<Parsed, Status> {
    let text = body::read(head, body, bytes_max).await.map_err(|error| match error {
        Unread::Failed(status) if status.code() == Code::Unavailable => status,
        Unread::Failed(status) => invalid(format!("the request body is unreadable: {}", status.message())),
        Unread::TooLarge => invalid(format!(
            "the request body exceeds the limit of {bytes_max} bytes; see --max-request-bytes"
        )),
    })?;

    let is_small = text.len() <= INLINE_BYTES_MAX;
    let descriptor = route.input.clone();
    let read = move || parse(&text, &descriptor, bytes_max).map_err(invalid);
    if is_small {
        return read();
    }
    bulk::run(read)
        .await
        .map_err(|error| ErrorKind::Interrupted.status(Code::Unavailable, error.to_string()))?
}

/// Parses one JSON message of a client stream. A large message is parsed on a blocking thread, but
/// bypasses the bulk work queue, because it may carry time-critical session renewals.
async fn read_streamed(
    object: Bytes,
    descriptor: MessageDescriptor,
    bytes_max: usize,
) -> Result<Parsed, String> {
    if object.len() <= INLINE_BYTES_MAX {
        return parse(&object, &descriptor, bytes_max);
    }
    simulation::blocking(move || parse(&object, &descriptor, bytes_max))
        .await
        .map_err(|error| error.to_string())?
}

type Frame = http_body::Frame<Bytes>;

/// Converts the JSON objects of a streaming request to gRPC frames as they arrive. Invalid JSON
/// ends the stream with an error. If `strict` is set, so does an unknown field.
fn request_frames(
    route: &Route,
    body: Body,
    charge: Charge,
    bytes_max: usize,
    strict: bool,
) -> impl Stream<Item = Result<Frame, Status>> + Send + use<> {
    let descriptor = route.input.clone();
    let objects = Objects { body: BodyStream::new(body), splitter: Splitter::new(bytes_max), charge };

    stream::try_unfold(objects, move |mut objects| {
        let descriptor = descriptor.clone();
        async move {
            let Some(object) = objects.next().await? else { return Ok(None) };
            let message = read_streamed(object, descriptor, bytes_max).await.map_err(invalid)?;
            if strict && !message.unknown.is_empty() {
                return Err(invalid(unknown::describe(&message.unknown)));
            }
            Ok(Some((Frame::data(frame(&message.bytes)), objects)))
        }
    })
}

/// The JSON objects of a streaming request.
struct Objects {
    body: BodyStream<Body>,
    splitter: Splitter,
    /// Covers the splitter's buffer.
    charge: Charge,
}

impl Objects {
    /// Reads until an object is complete. Returns `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let to_status = |error: Malformed| invalid(error.to_string());
        loop {
            if let Some(object) = self.splitter.next().map_err(to_status)? {
                return Ok(Some(object));
            }

            let Some(chunk) = self.body.next().await.transpose()? else {
                // The body must not end in the middle of an object.
                self.splitter.end().map_err(to_status)?;
                return Ok(None);
            };
            if let Some(data) = chunk.data_ref() {
                self.charge.raise(self.splitter.buffered_bytes() + data.len())?;
                self.splitter.push(data);
            }
        }
    }
}

fn invalid(text: String) -> Status {
    ErrorKind::Refused.status(Code::InvalidArgument, text)
}

/// Reads the encoded message from a unary gRPC response. A response without a message yields the
/// empty message.
///
/// # Errors
/// Returns the gRPC status if the call failed.
async fn read_message(response: Response<Body>) -> Result<Bytes, Status> {
    if let Some(status) = retry::error_in(response.headers()) {
        return Err(status);
    }

    let mut body = response.into_body();
    let mut messages = Unframer::default();
    while let Some(frame) = body.frame().await.transpose()? {
        if let Some(status) = frame.trailers_ref().and_then(retry::error_in) {
            return Err(status);
        }
        messages.push(&frame.into_data().unwrap_or_default());
    }
    Ok(messages.next().unwrap_or_default())
}

/// Converts a gRPC response body to an HTTP response in JSON. Waits for the first chunk, so that an
/// early failure can still set the HTTP status.
async fn to_json_response(route: &Route, body: Body) -> Response<Body> {
    let mut text = Text::new(route, body);
    let body = match text.next().await {
        Err(status) if route.server_streaming => return stream_error(&status),
        Err(status) => return unary_error(&status),
        Ok(None) => Body::empty(),
        // A unary response that is complete in one chunk is sent with a content length.
        Ok(Some(whole)) if !route.server_streaming && !text.is_partial() => Body::new(Full::new(whole)),
        Ok(Some(first)) => Body::new(StreamBody::new(text.into_stream(first).map_ok(Frame::data))),
    };

    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    if route.server_streaming {
        // By default, nginx holds lines back until its buffer is full.
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
    response
}

/// Returns the error response to a unary call. The status is among its extensions.
pub fn unary_error(status: &Status) -> Response<Body> {
    let mut response = typed_response(errors::http_status(status.code()), JSON, errors::unary_body(status));
    response.extensions_mut().insert(status.clone());
    with_hints(response, status)
}

/// Returns the error response for a stream that failed before its first message.
fn stream_error(status: &Status) -> Response<Body> {
    with_hints(typed_response(errors::http_status(status.code()), JSON, errors::stream_line(status)), status)
}
