//! The `tenure.v1.Multiplexer` service. It converts each message of a stream to the unary call that
//! it stands for. The call passes all layers, so that it cannot be treated differently.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use http_body_util::Full;
use tenure_grpc::tenure_v1::multiplexer_server::{Multiplexer, MultiplexerServer};
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::{MultiplexedRequest, MultiplexedResponse};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use tonic::{Code, Status, Streaming};

use super::{GrpcRoutes, call};
use crate::api::{self, RequestLimits};
use crate::budget::Charge;
use crate::retry::{self, ErrorKind};
use crate::transport::{self, RequestOrigin};

const PATH: &str = "/tenure.v1.Multiplexer/Run";
/// Maximum number of calls in progress on one stream.
const CALLS_MAX: usize = 1_024;
/// Maximum number of metadata entries of a call, and of the stream.
const METADATA_MAX: usize = 32;
const STREAM_METADATA_MAX: usize = 1_024;

/// Serves the multiplexer's streams, and passes all other requests to `S`.
#[derive(Clone)]
pub struct Multiplexed<S> {
    service: S,
    server: MultiplexerServer<Handler>,
    limits: RequestLimits,
}

impl<S: GrpcRoutes> Multiplexed<S> {
    /// Wraps `service`. Streams end when `stopping` becomes true, once their calls have finished.
    pub fn new(service: S, limits: RequestLimits, stopping: watch::Receiver<bool>) -> Multiplexed<S> {
        let routes = service.clone();
        let dispatch = Arc::new(move |request| call::send(routes.clone(), request).boxed());
        let server = MultiplexerServer::new(Handler { dispatch, stopping })
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX);
        Multiplexed { service, server, limits }
    }
}

impl<S: GrpcRoutes> Service<Request<Body>> for Multiplexed<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = futures::future::Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path() == PATH {
            let (request, _) = self.limits.apply(request);
            return self.server.call(request).right_future();
        }
        self.service.call(request).left_future()
    }
}

/// Sends a gRPC request to the services.
type Dispatch = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

struct Handler {
    dispatch: Dispatch,
    stopping: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Multiplexer for Handler {
    type RunStream = BoxStream<'static, Result<MultiplexedResponse, Status>>;

    async fn run(
        &self,
        request: tonic::Request<Streaming<MultiplexedRequest>>,
    ) -> Result<tonic::Response<Self::RunStream>, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let mut headers = metadata.into_headers();
        check_metadata_count(headers.len(), STREAM_METADATA_MAX)?;
        // The stream's timeout would start anew for each call.
        headers.remove("grpc-timeout");

        let mut stopping = self.stopping.clone();
        // Ignore the error: a dropped sender also means shutdown.
        let stopped = async move { drop(stopping.wait_for(|stop| *stop).await) };
        let calls = Calls {
            dispatch: self.dispatch.clone(),
            headers,
            origin: extensions.get().cloned().unwrap_or_default(),
            _headers_charge: extensions.get().cloned(),
            input: Input::Open { requests: Box::new(requests), stopped: stopped.boxed() },
            running: FuturesUnordered::new(),
            aborts: HashMap::new(),
        };

        // A first response with the unused id 0 tells the client that the stream is ready.
        let ready = stream::iter([Ok(MultiplexedResponse::default())]);
        Ok(tonic::Response::new(ready.chain(calls).boxed()))
    }
}

/// The calls of one stream. They run while the stream's responses are polled.
struct Calls {
    dispatch: Dispatch,
    /// The stream's metadata, which each call inherits.
    headers: HeaderMap,
    _headers_charge: Option<Arc<Charge>>,
    origin: RequestOrigin,
    input: Input,
    running: FuturesUnordered<BoxFuture<'static, MultiplexedResponse>>,
    /// Cancels the running calls, by id.
    aborts: HashMap<u64, AbortHandle>,
}

enum Input {
    Open {
        requests: Box<Streaming<MultiplexedRequest>>,
        stopped: BoxFuture<'static, ()>,
    },
    /// No further call starts. Holds the error with which the stream ends after its last call.
    Closed(Option<Status>),
}

impl Stream for Calls {
    type Item = Result<MultiplexedResponse, Status>;

    /// Returns the response of a finished or refused call, and starts new calls in the meantime.
    /// Once the input is closed, the stream ends after the last running call.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Poll::Ready(Some(response)) = self.running.poll_next_unpin(context) {
                self.aborts.remove(&response.id);
                return Poll::Ready(Some(Ok(response)));
            }

            let is_idle = self.running.is_empty();
            if let Input::Closed(error) = &mut self.input {
                return if is_idle { Poll::Ready(error.take().map(Err)) } else { Poll::Pending };
            }

            let Some(request) = std::task::ready!(self.poll_request(context))? else { continue };
            if let Some(refusal) = self.accept(request)? {
                return Poll::Ready(Some(Ok(refusal)));
            }

            // Yield if a burst of requests has used up the connection's time slice.
            if transport::is_turn_over() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}

impl Calls {
    /// Returns the next request. Closes the input and returns `None` if there will be no more.
    fn poll_request(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<MultiplexedRequest>, Status>> {
        let Input::Open { requests, stopped } = &mut self.input else { return Poll::Ready(Ok(None)) };
        if stopped.poll_unpin(context).is_ready() {
            self.input = Input::Closed(Some(api::stopping_status()));
            return Poll::Ready(Ok(None));
        }

        // Drop the reason, which would tell the client that the running calls were not executed.
        let request = std::task::ready!(requests.poll_next_unpin(context))
            .transpose()
            .map_err(|status| retry::restate(&status, status.code(), status.message(), None))?;
        if request.is_none() {
            self.input = Input::Closed(None);
        }
        Poll::Ready(Ok(request))
    }

    /// Starts or cancels a call. Returns the response if the call is refused, and an error if the
    /// stream must end.
    fn accept(&mut self, request: MultiplexedRequest) -> Result<Option<MultiplexedResponse>, Status> {
        let id = request.id;
        if request.method() == Method::Cancel {
            if let Some(abort) = self.aborts.get(&id) {
                abort.abort();
            }
            return Ok(None);
        }

        // An invalid ID ends the stream, so it takes precedence over a refusal of the call.
        let unary = self.unary_request(request);
        let entry = match self.aborts.entry(id) {
            Entry::Vacant(entry) if id != 0 => entry,
            _ => {
                return Err(ErrorKind::Refused
                    .status(Code::InvalidArgument, format!("call id {id} is 0 or already in use")));
            }
        };
        let unary = match unary {
            Ok(unary) => unary,
            Err(status) => return Ok(Some(response(id, Err(status)))),
        };

        let (abort, registration) = AbortHandle::new_pair();
        entry.insert(abort);
        let reply = (self.dispatch)(unary).then(call::read_message);
        let call = Abortable::new(reply, registration).map(move |outcome| match outcome {
            Ok(result) => response(id, result),
            Err(_aborted) => response(
                id,
                Err(ErrorKind::Interrupted.status(Code::Cancelled, "the client cancelled the call")),
            ),
        });
        self.running.push(call.boxed());
        Ok(None)
    }

    /// Builds the gRPC request for a new call. Fails if the call is invalid or exceeds a limit.
    fn unary_request(&self, request: MultiplexedRequest) -> Result<Request<Body>, Status> {
        let path = match request.method() {
            Method::Acquire => "/tenure.v1.Locks/Acquire",
            Method::Release => "/tenure.v1.Locks/Release",
            Method::Beat => "/tenure.v1.Sessions/Beat",
            Method::EndAcquisitions => "/tenure.v1.Sessions/EndAcquisitions",
            Method::Cancel | Method::Unspecified => {
                return Err(ErrorKind::Refused
                    .status(Code::Unimplemented, format!("unknown multiplexed method {}", request.method)));
            }
        };
        if self.running.len() >= CALLS_MAX {
            let text = format!(
                "the stream has reached its limit of {CALLS_MAX} calls in progress; use another stream"
            );
            return Err(ErrorKind::Busy.status(Code::ResourceExhausted, text));
        }

        // The copy of the stream's metadata shares its names and values.
        check_metadata_count(request.metadata.len(), METADATA_MAX)?;
        let own_bytes: usize = request.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let mut charge = Charge::new(path);
        let message = call::charged_frame(&request.message, charge.sibling())?;
        charge.raise(self.headers.len() * transport::HEADER_BYTES + own_bytes)?;

        let mut headers = self.headers.clone();
        for (name, value) in request.metadata {
            let invalid = || {
                ErrorKind::Refused
                    .status(Code::InvalidArgument, "a call's metadata has an invalid name or value")
            };
            let name = HeaderName::try_from(name).map_err(|_| invalid())?;
            let value = HeaderValue::try_from(value).map_err(|_| invalid())?;
            headers.insert(name, value);
        }

        let mut unary = Request::new(Body::new(Full::new(message)));
        *unary.method_mut() = http::Method::POST;
        *unary.uri_mut() = Uri::from_static(path);
        *unary.headers_mut() = headers;
        unary.extensions_mut().insert(self.origin.clone());
        charge.hold_in(unary.extensions_mut());
        Ok(unary)
    }
}

fn check_metadata_count(count: usize, limit: usize) -> Result<(), Status> {
    if count > limit {
        return Err(ErrorKind::Refused.status(
            Code::InvalidArgument,
            format!("too many metadata entries ({count}); the limit is {limit}"),
        ));
    }
    Ok(())
}

fn response(id: u64, result: Result<Bytes, Status>) -> MultiplexedResponse {
    match result {
        Ok(message) => MultiplexedResponse { id, message, ..MultiplexedResponse::default() },
        Err(status) => MultiplexedResponse {
            id,
            message: Bytes::new(),
            code: status.code().into(),
            error: status.message().to_owned(),
            details: Bytes::copy_from_slice(status.details()),
            metadata: retry::hints(&status).map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        },
    }
}
