//! The `tenure.v1.Multiplexer` service. Each message of a stream is a unary call, which reaches its
//! handler through [`Direct`]. tonic puts the responses that are ready together into one frame.

mod methods;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tenure_grpc::tenure_v1::multiplexer_server::{Multiplexer, MultiplexerServer};
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::{MultiplexedRequest, MultiplexedResponse};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderName, HeaderValue, Request, Response};
use tonic::{Code, Status, Streaming};

use crate::api::middleware::direct::{Call, Direct, Head, Outcome};
use crate::api::middleware::limited::RequestLimits;
use crate::api::reason;
use crate::budget::Charge;
use crate::retry::{self, ErrorKind};
use crate::transport::{self, RequestOrigin};
pub use methods::Handlers;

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

impl<S> Multiplexed<S> {
    /// Wraps `service`. Streams end when `stopping` becomes true, once their calls have finished.
    pub fn new(service: S, direct: Direct<Handlers>, stopping: watch::Receiver<bool>) -> Multiplexed<S> {
        let limits = direct.layers.limited.requests.clone();
        let server = MultiplexerServer::new(Handler { direct: Arc::new(direct), stopping })
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX);
        Multiplexed { service, server, limits }
    }
}

impl<S> Service<Request<Body>> for Multiplexed<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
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

struct Handler {
    direct: Arc<Direct<Handlers>>,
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
        let RequestOrigin { connection, .. } = extensions.get().cloned().unwrap_or_default();
        let head = Arc::new(Head { metadata: headers, connection, _charge: extensions.get().cloned() });

        let mut stopping = self.stopping.clone();
        // Ignore the error: a dropped sender also means shutdown.
        let stopped = async move { drop(stopping.wait_for(|stop| *stop).await) };
        let calls = Calls {
            direct: self.direct.clone(),
            stream_head: head.clone(),
            last_head: (BTreeMap::new(), head),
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
    direct: Arc<Direct<Handlers>>,
    /// The stream's metadata, which each call inherits.
    stream_head: Arc<Head>,
    /// The metadata of the latest call as it was sent, and merged with that of the stream.
    last_head: (BTreeMap<String, String>, Arc<Head>),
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
            self.input = Input::Closed(Some(reason::stopping()));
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
        let call = self.prepare(request);
        let entry = match self.aborts.entry(id) {
            Entry::Vacant(entry) if id != 0 => entry,
            _ => {
                return Err(ErrorKind::Refused
                    .status(Code::InvalidArgument, format!("call id {id} is 0 or already in use")));
            }
        };
        let call = match call {
            Ok(call) => call,
            Err(status) => return Ok(Some(response(id, Err(status)))),
        };

        let (abort, registration) = AbortHandle::new_pair();
        entry.insert(abort);
        let reply = self.direct.clone().run(call);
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

    /// Prepares a new call. Fails if the call is invalid or exceeds a limit.
    fn prepare(&mut self, request: MultiplexedRequest) -> Result<Call<Handlers>, Status> {
        let Some(method) = methods::find(request.method()) else {
            return Err(ErrorKind::Refused
                .status(Code::Unimplemented, format!("unknown multiplexed method {}", request.method)));
        };
        if self.running.len() >= CALLS_MAX {
            let text = format!(
                "the stream has reached its limit of {CALLS_MAX} calls in progress; use another stream"
            );
            return Err(ErrorKind::Busy.status(Code::ResourceExhausted, text));
        }

        if request.metadata != self.last_head.0 {
            let head = self.merge_metadata(&request.metadata, Charge::new(method.path))?;
            self.last_head = (request.metadata, Arc::new(head));
        }
        Ok(Call { method, head: self.last_head.1.clone(), message: request.message })
    }

    /// Returns the head of a call with metadata of its own.
    fn merge_metadata(&self, own: &BTreeMap<String, String>, mut charge: Charge) -> Result<Head, Status> {
        let Head { metadata, connection, .. } = &*self.stream_head;
        check_metadata_count(own.len(), METADATA_MAX)?;

        // The copy of the stream's metadata shares its names and values. The call's are kept twice.
        let own_bytes: usize = own.iter().map(|(name, value)| name.len() + value.len()).sum();
        charge.raise(metadata.len() * transport::HEADER_BYTES + 2 * own_bytes)?;

        let mut headers = metadata.clone();
        for (name, value) in own {
            let invalid = || {
                ErrorKind::Refused
                    .status(Code::InvalidArgument, "a call's metadata has an invalid name or value")
            };
            let name = HeaderName::try_from(name).map_err(|_| invalid())?;
            let value = HeaderValue::try_from(value).map_err(|_| invalid())?;
            headers.insert(name, value);
        }

        Ok(Head { metadata: headers, connection: connection.clone(), _charge: Some(Arc::new(charge)) })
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

fn response(id: u64, result: Outcome) -> MultiplexedResponse {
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
