//! Request/response stream to another member, usually the leader. It carries one request at a time
//! and is cheaper than a call for each. More are never needed, because the callers combine their
//! requests into one.

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use tenure_grpc::internal::forwarding_client::ForwardingClient;
use tenure_proto::internal::{ReadIndexRequest, ReadIndexResponse};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::peers::{Peers, Purpose};
use crate::raft::{LeaderTerm, Unavailable};

/// Stream that is kept between requests. A new one is needed for another leader or after a failure.
pub struct LeaderStream<Q, A> {
    open: Option<OpenStream<Q, A>>,
}

struct OpenStream<Q, A> {
    leader_term: LeaderTerm,
    requests: mpsc::Sender<Q>,
    responses: Streaming<A>,
}

impl<Q, A> Default for LeaderStream<Q, A> {
    fn default() -> Self {
        LeaderStream { open: None }
    }
}

impl<Q: Send + 'static, A> LeaderStream<Q, A> {
    /// Returns whether a stream to this leader is open.
    pub fn is_open_to(&self, leader_term: LeaderTerm) -> bool {
        self.open.as_ref().is_some_and(|open| open.leader_term == leader_term)
    }

    pub fn attach(&mut self, leader_term: LeaderTerm, requests: mpsc::Sender<Q>, responses: Streaming<A>) {
        self.open = Some(OpenStream { leader_term, requests, responses });
    }

    /// Sends a request and waits for its response. Not cancel-safe: dropping the future closes the
    /// stream, since the next response on it would belong to the earlier request.
    pub async fn request(&mut self, request: Q) -> Result<A, Status> {
        let mut open = self.open.take().ok_or_else(stream_closed)?;
        open.requests.try_send(request).map_err(|_| stream_closed())?;
        let response = open.responses.message().await?.ok_or_else(stream_closed)?;
        self.open = Some(open);
        Ok(response)
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the peer closed the stream")
}

/// Creates a channel for requests. Returns its sender, and the stream to start the call with.
pub fn request_channel<Q: Send + 'static>() -> (mpsc::Sender<Q>, BoxStream<'static, Q>) {
    let (requests, mut receiver) = mpsc::channel(1);
    (requests, Box::pin(stream::poll_fn(move |context| receiver.poll_recv(context))))
}

/// Asks a leader on another member for the read index: the log index that a member must have
/// applied before it reads from its own state.
pub struct RemoteReadIndex {
    peers: Peers,
    stream: LeaderStream<ReadIndexRequest, ReadIndexResponse>,
}

impl RemoteReadIndex {
    pub fn new(peers: Peers) -> RemoteReadIndex {
        RemoteReadIndex { peers, stream: LeaderStream::default() }
    }

    pub fn local_id(&self) -> u64 {
        self.peers.local_id().0
    }

    /// Fetches the read index from the leader, which confirms its leadership before responding.
    /// Opens the stream if necessary. All errors are retryable. If the leader reports that this
    /// member was removed, records that in [`Peers`].
    pub async fn fetch(&mut self, leader: LeaderTerm) -> Result<u64, Unavailable> {
        let on_error = |status: Status| {
            self.peers.detect_removal(&status);
            tracing::debug!(%status, member = leader.member, "read index request to the leader failed");
            Unavailable::LeaderChanged
        };

        if !self.stream.is_open_to(leader) {
            let channel =
                self.peers.channel(leader.member, Purpose::Forwarding).ok_or(Unavailable::NoLeader)?;
            let (requests, receiver) = request_channel();
            let request = self.peers.request_to(leader.member, receiver);
            let mut client = ForwardingClient::new(channel);
            // Boxed, because the compiler otherwise cannot resolve the lifetimes when this is
            // spawned.
            let call: BoxFuture<'_, _> = Box::pin(client.read_index(request));
            let responses = call.await.map_err(on_error)?.into_inner();
            self.stream.attach(leader, requests, responses);
        }

        let response = self.stream.request(ReadIndexRequest {}).await.map_err(on_error)?;
        Ok(response.index)
    }
}
