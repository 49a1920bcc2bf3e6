//! Sends the acquisitions and releases of a busy client over one stream, which costs less than a
//! unary call for each. No call waits for the stream: until that is known to work, calls are unary.
//! Timeouts and retries stay with the caller, so they are the same for both kinds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tenure_grpc::tenure_v1::multiplexer_client::MultiplexerClient;
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::{MultiplexedRequest, MultiplexedResponse};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use super::error::hint;
use super::hint::{EXECUTED, Hint, RETRY};

/// Number of unary calls before each stream. This spares short-lived clients its cost, and ensures
/// progress behind a proxy that breaks every stream.
const CALLS_BEFORE_STREAM: usize = 16;
/// Limit of a stream's unanswered calls. Further ones are unary.
const CALLS_MAX: usize = 256;
/// Room for each unanswered call, its cancellation, and a cancellation that crossed a response.
const QUEUE_MAX: usize = 3 * CALLS_MAX;
/// Size above which a request is unary, so that it delays no release.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Size after which a stream is replaced. Proxies limit request bodies, nginx to 1 MiB by default.
const STREAM_BYTES_MAX: usize = 512 << 10;
/// Upper bound of the bytes that a call and its cancellation need besides the request.
const FRAMING_BYTES: usize = 32;
/// Time for which calls are unary after a stream has failed.
const REOPEN_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct Multiplexer {
    /// Used for nothing else: the streams must not take the HTTP/2 streams that renewals need, and
    /// their releases must not wait behind large messages.
    connection: Channel,
    runtime: Handle,
    state: Mutex<State>,
}

enum State {
    Unary { calls: usize },
    Streaming(Arc<CallStream>),
}

impl Multiplexer {
    /// Creates a multiplexer whose streams run in the current runtime.
    pub fn new(connection: Channel) -> Multiplexer {
        Multiplexer { connection, runtime: Handle::current(), state: Mutex::new(State::Unary { calls: 0 }) }
    }

    /// Makes a call, and returns its encoded response. Returns `None` if the call was not executed,
    /// and must be unary. Dropping the future cancels the call.
    pub async fn call(
        &self,
        method: Method,
        metadata: HeaderMap,
        request: &impl Message,
    ) -> Result<Option<Bytes>, Status> {
        let Some(stream) = self.stream(metadata) else { return Ok(None) };
        let Some(mut call) = stream.start(method, request) else { return Ok(None) };

        // The stream's own status says nothing about its calls, and could pass for a refusal.
        let response = (&mut call.response).await.map_err(|_| Status::unavailable("the stream has ended"))?;
        if response.code == 0 {
            return Ok(Some(response.message));
        }

        // Credentials that a proxy has added to the stream may have expired since.
        let status = into_status(response);
        if hint(&status) == Hint::Login {
            stream.calls.lock().phase = Phase::Retired;
            if status.metadata().get(EXECUTED).is_some_and(|value| value == "no") {
                return Ok(None);
            }
        }
        Err(status)
    }

    /// Returns the stream for calls with `metadata`, if there is one. Opens it when it is due.
    fn stream(&self, metadata: HeaderMap) -> Option<Arc<CallStream>> {
        let mut state = self.state.lock();
        *state = match &*state {
            State::Streaming(stream) if stream.is_current(&metadata) => return Some(stream.clone()),
            State::Streaming(_) => State::Unary { calls: 1 },
            State::Unary { calls } if calls + 1 < CALLS_BEFORE_STREAM => State::Unary { calls: calls + 1 },
            State::Unary { .. } => State::Streaming(Arc::new(self.open(metadata))),
        };
        None
    }

    /// Opens a stream in the background.
    fn open(&self, metadata: HeaderMap) -> CallStream {
        let (requests, mut queue) = mpsc::channel(QUEUE_MAX);
        let body = futures::stream::poll_fn(move |context| queue.poll_recv(context));
        let request =
            Request::from_parts(MetadataMap::from_headers(metadata.clone()), Extensions::new(), body);
        let mut client =
            MultiplexerClient::new(self.connection.clone()).max_decoding_message_size(usize::MAX);

        let calls = Arc::new(Mutex::new(Calls::default()));
        let shared = calls.clone();
        let receiver = self.runtime.spawn(async move {
            let receive = async {
                let mut responses = client.run(request).await?.into_inner();
                while let Some(response) = responses.message().await? {
                    shared.lock().deliver(response);
                }
                Ok::<_, Status>(())
            };
            let result = receive.await;
            tracing::debug!(?result, "the multiplexer's stream has ended");

            // Dropping the unanswered calls fails them.
            *shared.lock() = Calls::default();
            tokio::time::sleep(REOPEN_DELAY).await;
            shared.lock().phase = Phase::Retired;
        });
        CallStream { metadata, requests, calls, receiver }
    }
}

/// One stream of `Multiplexer.Run`. It closes once the multiplexer and all callers have dropped it.
struct CallStream {
    /// The token and the cluster ID. The server checks them for each call.
    metadata: HeaderMap,
    requests: mpsc::Sender<MultiplexedRequest>,
    calls: Arc<Mutex<Calls>>,
    receiver: JoinHandle<()>,
}

impl CallStream {
    fn is_current(&self, metadata: &HeaderMap) -> bool {
        self.metadata == *metadata && self.calls.lock().phase != Phase::Retired
    }

    /// Sends a request. Returns `None` if the stream cannot take it.
    fn start(&self, method: Method, request: &impl Message) -> Option<Call<'_>> {
        let message = Bytes::from(request.encode_to_vec());
        let (id, response) = self.calls.lock().add(message.len())?;

        let call = Call { stream: self, id, response };
        self.send(id, method, message).then_some(call)
    }

    /// Queues a message. Returns false if the stream has ended or its queue is full.
    fn send(&self, id: u64, method: Method, message: Bytes) -> bool {
        let request = MultiplexedRequest { id, method: method.into(), message, ..Default::default() };
        self.requests.try_send(request).is_ok()
    }
}

impl Drop for CallStream {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

#[derive(Default)]
struct Calls {
    phase: Phase,
    last_id: u64,
    sent_bytes: usize,
    /// Includes cancelled calls, because they count against the server's limit.
    unanswered: BTreeMap<u64, oneshot::Sender<MultiplexedResponse>>,
}

#[derive(Default, PartialEq, Eq)]
enum Phase {
    /// The stream's first response has not arrived, or the stream has failed recently.
    #[default]
    Unusable,
    Open,
    /// The stream finishes its calls, and is replaced.
    Retired,
}

impl Calls {
    /// Registers a call if the limits allow it, and returns its id and its future response.
    fn add(&mut self, message_bytes: usize) -> Option<(u64, oneshot::Receiver<MultiplexedResponse>)> {
        if self.phase != Phase::Open
            || self.unanswered.len() >= CALLS_MAX
            || message_bytes > MESSAGE_BYTES_MAX
        {
            return None;
        }

        self.sent_bytes += message_bytes + FRAMING_BYTES;
        if self.sent_bytes >= STREAM_BYTES_MAX {
            self.phase = Phase::Retired;
        }

        let (sender, receiver) = oneshot::channel();
        self.last_id += 1;
        self.unanswered.insert(self.last_id, sender);
        Some((self.last_id, receiver))
    }

    fn deliver(&mut self, response: MultiplexedResponse) {
        if self.phase == Phase::Unusable {
            self.phase = Phase::Open;
        } else if let Some(caller) = self.unanswered.remove(&response.id) {
            // Fails only if the call was cancelled.
            let _ = caller.send(response);
        }
    }
}

/// A call in progress, which is cancelled if it is dropped before its response.
struct Call<'a> {
    stream: &'a CallStream,
    id: u64,
    response: oneshot::Receiver<MultiplexedResponse>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if !self.response.is_terminated() {
            self.stream.send(self.id, Method::Cancel, Bytes::new());
        }
    }
}

/// Returns the error that the unary call would have returned.
fn into_status(response: MultiplexedResponse) -> Status {
    let mut metadata = MetadataMap::new();
    for name in [RETRY, EXECUTED] {
        if let Some(value) = response.metadata.get(name).and_then(|value| value.parse().ok()) {
            metadata.insert(name, value);
        }
    }
    Status::with_details_and_metadata(response.code.into(), response.error, response.details, metadata)
}
