//! The `tenure.v1.Multiplexer` service. Each message of a stream is a unary call, which reaches its
//! handler through the pipeline. tonic puts the responses that are ready together into one frame.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use tenure_grpc::tenure_v1::multiplexer_server::Multiplexer;
use tenure_proto::tenure::v1::multiplexed_request::Method as MethodId;
use tenure_proto::tenure::v1::{MultiplexedRequest, MultiplexedResponse};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::PollSender;
use tonic::codegen::http::{HeaderName, HeaderValue};
use tonic::{Code, Status, Streaming};

use super::frequent::{FrequentCalls, Outcome};
use crate::api::local::Head;
use crate::api::reason;
use crate::budget::Charge;
use crate::methods::Rpc;
use crate::retry::{self, ErrorKind};
use crate::transport::{self, RequestOrigin};

/// Maximum number of calls in progress on one stream.
const CALLS_MAX: usize = 1_024;
/// Maximum number of metadata entries of a call, and of the stream.
const METADATA_MAX: usize = 32;
const STREAM_METADATA_MAX: usize = 1_024;
/// Number of responses that wait for the client before the stream starts no further call.
const UNREAD_MAX: usize = 64;

#[derive(Clone)]
pub struct MultiplexerService {
    pub calls: Arc<FrequentCalls>,
    /// Streams end when this becomes true, once their calls have finished.
    pub stopping: watch::Receiver<bool>,
}

/// Returns the method that `id` stands for, if there is one.
fn rpc_of(id: MethodId) -> Option<Rpc> {
    match id {
        MethodId::Acquire => Some(Rpc::LocksAcquire),
        MethodId::Release => Some(Rpc::LocksRelease),
        MethodId::Beat => Some(Rpc::SessionsBeat),
        MethodId::EndAcquisitions => Some(Rpc::SessionsEndAcquisitions),
        MethodId::Cancel | MethodId::Unspecified => None,
    }
}

#[tonic::async_trait]
impl Multiplexer for MultiplexerService {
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
        let (sender, mut receiver) = mpsc::channel(UNREAD_MAX);
        let mut calls = Calls {
            services: self.calls.clone(),
            stream_head: head.clone(),
            last_head: (BTreeMap::new(), head),
            input: Input::Open { requests: Box::new(requests), stopped: stopped.boxed() },
            running: transport::quiet_set(std::future::pending().boxed()),
            aborts: HashMap::new(),
            // A first response with the unused id 0 tells the client that the stream is ready.
            unsent: VecDeque::from([MultiplexedResponse::default()]),
            output: PollSender::new(sender.clone()),
        };

        // The calls run beside the response, so that they end and free what they hold even if the
        // client does not read. They are cancelled with the response stream.
        let (served, cancel) = abortable(async move {
            if let Err(status) = poll_fn(move |context| calls.poll(context)).await {
                // An error means that the client is gone.
                let _ = sender.send(Err(status)).await;
            }
        });
        transport::beside_request(served.map(drop));
        let cancel_on_drop = CancelOnDrop(cancel);
        let responses = stream::poll_fn(move |context| {
            let _cancel_on_drop = &cancel_on_drop;
            receiver.poll_recv(context)
        });
        Ok(tonic::Response::new(responses.boxed()))
    }
}

struct CancelOnDrop(AbortHandle);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The calls of one stream.
struct Calls {
    services: Arc<FrequentCalls>,
    /// The stream's metadata, which each call inherits.
    stream_head: Arc<Head>,
    /// The metadata of the latest call as it was sent, and merged with that of the stream.
    last_head: (BTreeMap<String, String>, Arc<Head>),
    input: Input,
    running: FuturesUnordered<BoxFuture<'static, MultiplexedResponse>>,
    /// Cancels the running calls, by id.
    aborts: HashMap<u64, AbortHandle>,
    unsent: VecDeque<MultiplexedResponse>,
    output: PollSender<Result<MultiplexedResponse, Status>>,
}

enum Input {
    Open {
        requests: Box<Streaming<MultiplexedRequest>>,
        stopped: BoxFuture<'static, ()>,
    },
    /// No further call starts. Holds the error with which the stream ends after its last call.
    Closed(Option<Status>),
}

impl Calls {
    /// Sends the responses of finished or refused calls, and starts new calls while the client reads.
    /// Once the input is closed, completes after the last running call.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        loop {
            if let Poll::Ready(Some(response)) = self.running.poll_next_unpin(context) {
                self.aborts.remove(&response.id);
                self.unsent.push_back(response);
            } else {
                ready!(self.poll_send(context));
                match &mut self.input {
                    Input::Closed(_) if !self.aborts.is_empty() => return Poll::Pending,
                    Input::Closed(error) => return Poll::Ready(error.take().map_or(Ok(()), Err)),
                    Input::Open { .. } => {}
                }

                let Some(request) = ready!(self.poll_request(context))? else { continue };
                let refusal = self.accept(request)?;
                self.unsent.extend(refusal);
            }

            // Yield if a burst of requests has used up the connection's time slice.
            if transport::is_time_slice_over() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Passes all unsent responses on. If the client is gone, they are dropped with the calls.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.unsent.is_empty()
            && ready!(self.output.poll_reserve(context)).is_ok()
            && let Some(response) = self.unsent.pop_front()
        {
            let _ = self.output.send_item(Ok(response));
        }
        Poll::Ready(())
    }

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
        let request = ready!(requests.poll_next_unpin(context))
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
        if request.method() == MethodId::Cancel {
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
        let call = Abortable::new(call, registration).map(move |outcome| match outcome {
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
    fn prepare(
        &mut self,
        request: MultiplexedRequest,
    ) -> Result<impl Future<Output = Outcome> + use<>, Status> {
        let Some(call) = rpc_of(request.method()).and_then(|rpc| self.services.find(rpc)) else {
            return Err(ErrorKind::Refused
                .status(Code::Unimplemented, format!("unknown multiplexed method {}", request.method)));
        };
        if self.aborts.len() >= CALLS_MAX {
            let text = format!(
                "the stream has reached its limit of {CALLS_MAX} calls in progress; use another stream"
            );
            return Err(ErrorKind::Busy.status(Code::ResourceExhausted, text));
        }

        if request.metadata != self.last_head.0 {
            let head = self.merge_metadata(&request.metadata, Charge::new(Some(call.method)))?;
            self.last_head = (request.metadata, Arc::new(head));
        }

        Ok(call.run(self.last_head.1.clone(), request.message))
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
