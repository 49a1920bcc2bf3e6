//! Carries out one call: converts an HTTP request to the gRPC request that it maps to, and the
//! response back.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, Limited, StreamBody};
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, TE};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use tonic::{Code, Status};

use super::frames::{Unframer, frame};
use super::json::Decoded;
use super::routes::Route;
use super::split::Splitter;
use super::{GrpcRoutes, json, refusal, typed, unknown};
use crate::transport::RequestOrigin;

/// HTTP headers that become metadata under the same name. Other metadata needs the prefix
/// [`METADATA_PREFIX`].
const PASSED_ON: [HeaderName; 3] =
    [AUTHORIZATION, HeaderName::from_static("grpc-timeout"), HeaderName::from_static("tenure-guard")];
const METADATA_PREFIX: &str = "grpc-metadata-";
const JSON: &str = "application/json";

pub async fn call<S: GrpcRoutes>(
    route: &Route,
    service: S,
    request: Request<Body>,
    body_bytes_max: usize,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let strict = unknown::are_refused(&head.headers);
    if route.asks_many {
        let messages = StreamBody::new(Box::pin(requests(route, body, body_bytes_max, strict)));
        return forward(route, service, &head, Body::new(messages)).await;
    }
    let message = match one(route, body, body_bytes_max).await {
        Ok(message) => message,
        Err(status) => return refused(&status),
    };
    if strict && !message.unknown.is_empty() {
        return refused(&unknown::refusal(&message.unknown));
    }
    let body = Body::new(Full::from(frame(&message.bytes)));
    let mut response = forward(route, service, &head, body).await;
    if let Some(names) = unknown::named(&message.unknown) {
        response.headers_mut().insert(unknown::UNKNOWN_FIELDS, names);
    }
    response
}

/// Sends the call to the services, and converts their response to HTTP.
async fn forward<S: GrpcRoutes>(route: &Route, service: S, head: &Parts, messages: Body) -> Response<Body> {
    let response = ask(service, grpc_request(&route.method, head, messages)).await;
    if let Some(status) = Status::from_header_map(response.headers())
        && status.code() != Code::Ok
    {
        return if route.answers_many { ended(&status) } else { refused(&status) };
    }
    if route.answers_many { lines(route, response.into_body()).await } else { whole(route, response).await }
}

pub async fn ask<S: GrpcRoutes>(mut service: S, request: Request<Body>) -> Response<Body> {
    // `Service` requires `poll_ready` on each clone before a call, although the routes are always
    // ready.
    let ready = std::future::poll_fn(|task| service.poll_ready(task)).await;
    let answered = match ready {
        Ok(()) => service.call(request).await,
        Err(never) => match never {},
    };
    answered.unwrap_or_else(|never: Infallible| match never {})
}

/// Builds the gRPC request for an HTTP request. The caller stays the same: its headers and its
/// connection, with the certificate, belong to the new request too.
pub fn grpc_request(method: &str, given: &Parts, messages: Body) -> Request<Body> {
    let mut request = Request::new(messages);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::try_from(method).expect("names of services and methods are plain");
    if let Some(origin) = given.extensions.get::<RequestOrigin>() {
        request.extensions_mut().insert(origin.clone());
    }
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    for (name, value) in &given.headers {
        if PASSED_ON.contains(name) {
            headers.append(name.clone(), value.clone());
        } else if let Some(rest) = name.as_str().strip_prefix(METADATA_PREFIX)
            && let Ok(name) = HeaderName::try_from(rest)
        {
            headers.append(name, value.clone());
        }
    }
    request
}

/// Reads the body of a unary request.
async fn one(route: &Route, body: Body, bytes_max: usize) -> Result<Decoded, Status> {
    let body = Limited::new(body, bytes_max).collect().await.map_err(|error| {
        Status::invalid_argument(format!(
            "the request cannot be read, or is larger than the server reads: {error}"
        ))
    })?;
    json::read(&body.to_bytes(), &route.input).map_err(Status::invalid_argument)
}

type Frame = http_body::Frame<Bytes>;

/// Converts the body of a streaming request. Returns a gRPC frame for each JSON object as soon as
/// it has arrived. The stream ends with an error at invalid JSON, and with `strict` at an unknown
/// field too.
fn requests(
    route: &Route,
    body: Body,
    bytes_max: usize,
    strict: bool,
) -> impl Stream<Item = Result<Frame, Status>> + Send + use<> {
    let kind = route.input.clone();
    let begun = Some((BodyStream::new(body), Splitter::new(bytes_max)));
    stream::unfold(begun, move |state| {
        let kind = kind.clone();
        async move {
            let (mut body, mut splitter) = state?;
            loop {
                match splitter.next() {
                    Ok(Some(object)) => {
                        return Some(match json::read(&object, &kind) {
                            Ok(message) if strict && !message.unknown.is_empty() => {
                                (Err(unknown::refusal(&message.unknown)), None)
                            }
                            Ok(message) => (Ok(Frame::data(frame(&message.bytes))), Some((body, splitter))),
                            Err(text) => (Err(Status::invalid_argument(text)), None),
                        });
                    }
                    Ok(None) => {}
                    Err(malformed) => {
                        return Some((Err(Status::invalid_argument(malformed.to_string())), None));
                    }
                }
                match body.next().await {
                    Some(Ok(piece)) => {
                        if let Some(piece) = piece.data_ref() {
                            splitter.push(piece);
                        }
                    }
                    Some(Err(status)) => return Some((Err(status), None)),
                    None => {
                        let end = splitter.end().err()?;
                        return Some((Err(Status::invalid_argument(end.to_string())), None));
                    }
                }
            }
        }
    })
}

/// Returns the message of the response to a unary request.
///
/// # Errors
/// The call failed.
pub async fn message(response: Response<Body>) -> Result<Bytes, Status> {
    let failed = |headers: &HeaderMap| Status::from_header_map(headers).filter(|it| it.code() != Code::Ok);
    if let Some(status) = failed(response.headers()) {
        return Err(status);
    }
    let collected = response.into_body().collect().await?;
    if let Some(status) = collected.trailers().and_then(failed) {
        return Err(status);
    }
    let mut messages = Unframer::default();
    messages.push(&collected.to_bytes());
    Ok(messages.next().unwrap_or_default())
}

/// Converts the response to a unary request.
async fn whole(route: &Route, response: Response<Body>) -> Response<Body> {
    let message = match message(response).await {
        Ok(message) => message,
        Err(status) => return refused(&status),
    };
    match json::write(&message, &route.output) {
        Ok(text) => typed(StatusCode::OK, JSON, text),
        Err(text) => refused(&Status::internal(format!("an answer cannot be written as JSON: {text}"))),
    }
}

/// Converts the responses of a stream to one line each. The HTTP status is sent when the first line
/// is available or the stream has ended.
async fn lines(route: &Route, body: Body) -> Response<Body> {
    let mut answers = Answers {
        body: Some(BodyStream::new(body)),
        messages: Unframer::default(),
        kind: route.output.clone(),
    };
    let first = match answers.next().await {
        None => return typed(StatusCode::OK, JSON, String::new()),
        Some(Err(status)) => return ended(&status),
        Some(Ok(line)) => line,
    };
    let rest = stream::unfold(answers, |mut answers| async move {
        let line = answers.next().await?;
        Some((line.unwrap_or_else(|status| refusal::line(&status)), answers))
    });
    let body = stream::iter([first]).chain(rest).map(|line| Ok::<_, Status>(Frame::data(Bytes::from(line))));
    let mut response = Response::new(Body::new(StreamBody::new(Box::pin(body))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    // By default, nginx holds lines back until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

struct Answers {
    /// `None` once the stream has ended.
    body: Option<BodyStream<Body>>,
    messages: Unframer,
    kind: prost_reflect::MessageDescriptor,
}

impl Answers {
    async fn next(&mut self) -> Option<Result<String, Status>> {
        loop {
            if let Some(message) = self.messages.next() {
                let line = json::write(&message, &self.kind).map(|json| format!("{{\"result\":{json}}}\n"));
                return Some(line.map_err(Status::internal));
            }
            let frame = self.body.as_mut()?.next().await;
            let end = match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => {
                        self.messages.push(&piece);
                        continue;
                    }
                    Err(frame) => frame.into_trailers().ok().as_ref().and_then(Status::from_header_map),
                },
                Some(Err(status)) => Some(status),
                None => None,
            };
            self.body = None;
            if let Some(status) = end
                && status.code() != Code::Ok
            {
                return Some(Err(status));
            }
        }
    }
}

/// Returns the error response to a unary call.
fn refused(status: &Status) -> Response<Body> {
    typed(refusal::http_status(status.code()), JSON, refusal::unary(status))
}

/// Returns the error response for a stream that failed before its first message.
fn ended(status: &Status) -> Response<Body> {
    typed(refusal::http_status(status.code()), JSON, refusal::line(status))
}
