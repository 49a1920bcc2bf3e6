//! openraft's calls to other members, over gRPC. Entries go through one long-lived stream for each
//! follower, with as many messages in flight as its connection allows. Heartbeats and vote requests
//! have a connection of their own. `network/service.rs` is the receiving side.
//!
//! The memory held for a peer that does not read is bounded by its connection's window and one
//! message. If a peer falls silent, the connection itself fails (`peers.rs`), which ends its
//! streams.

mod chunks;
mod heartbeat;
mod heartbeat_stream;
mod inbound;
mod message;
mod service;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::future::{BoxFuture, join, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tenure_data::ids::MemberId;
use tenure_disk::store::Snapshot as StoreSnapshot;
use tenure_grpc::internal::replication_client::ReplicationClient;
use tenure_proto::internal::{AppendResponse, SnapshotPiece};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

pub use inbound::Inbound;
pub use service::{Service, SnapshotReceiver};

use super::contacts::Contacts;
use super::distance::Distance;
use super::log_holds::LogHolds;
use super::own_vote::OwnVote;
use super::snapshot::{Data, Snapshot};
use super::types::{Peer, TypeConfig, Vote};
use crate::metrics::{self, Meters};
use crate::peers::{Peers, Purpose};
use crate::runtime::background::{Background, Priority};
use crate::runtime::offload::Large;
use chunks::SnapshotSplitter;
use heartbeat_stream::HeartbeatStream;

/// Metadata that marks a stream of heartbeats.
const HEARTBEATS: &str = "tenure-heartbeats";
/// Metadata of the response to such a stream, with the follower's leader priority.
const PRIORITY: &str = "tenure-leader-priority";
/// First pause after a peer could not be reached. Each further pause is twice as long, up to one
/// election timeout.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Pause between two chunks of a snapshot, as a multiple of the time that the last chunk took.
const THROTTLE_FACTOR: u32 = 1;
/// Maximum pause between two chunks of a snapshot.
const THROTTLE_MAX: Duration = Duration::from_millis(100);
/// Number of a snapshot's chunks that are read ahead.
const READ_AHEAD_CHUNKS: usize = 2;

/// Creates connections to peers.
pub struct Network {
    peers: Peers,
    heartbeats: Heartbeats,
    own_vote: OwnVote,
    holds: LogHolds,
    meters: Arc<Meters>,
}

/// State that a leader's connections share.
#[derive(Clone)]
pub struct Heartbeats {
    pub interval: Duration,
    pub contacts: Contacts,
}

impl Network {
    pub fn new(
        peers: Peers,
        heartbeats: Heartbeats,
        own_vote: OwnVote,
        holds: LogHolds,
        meters: Arc<Meters>,
    ) -> Network {
        Network { peers, heartbeats, own_vote, holds, meters }
    }

    /// Creates a lazy connection to `target`, and stores its addresses in the peer table.
    fn connection(&self, target: u64, node: &Peer, payload: Payload) -> Connection {
        self.peers.set_addresses(target, &node.peer_urls);
        Connection {
            peers: self.peers.clone(),
            target,
            payload,
            heartbeats: self.heartbeats.clone(),
            heartbeat_stream: None,
            own_vote: self.own_vote.clone(),
            distance: Distance::default(),
            silence: Silence::default(),
            holds: self.holds.clone(),
            meter: self.meters.peers.for_member(target),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Payload {
    Entries,
    Heartbeats,
}

/// The connection to one peer, for one kind of payload.
pub struct Connection {
    peers: Peers,
    target: u64,
    payload: Payload,
    heartbeats: Heartbeats,
    /// The stream of heartbeats, as long as it works.
    heartbeat_stream: Option<HeartbeatStream>,
    own_vote: OwnVote,
    distance: Distance,
    silence: Silence,
    holds: LogHolds,
    meter: metrics::Peer,
}

/// Maximum number of different errors that are logged during one outage of a peer.
const LOGGED_ERRORS_MAX: usize = 8;

/// Tracks how long a peer has not responded to heartbeats.
#[derive(Default)]
struct Silence {
    since: Option<Instant>,
    /// The errors that have been logged, at most [`LOGGED_ERRORS_MAX`].
    logged_errors: Vec<String>,
    /// The loss of acknowledged entries has been logged.
    loss_logged: bool,
}

/// Records the acknowledgements on one stream of entries to the peer `target`.
struct AckRecorder {
    target: u64,
    term: u64,
    /// The index after which the peer still needs this log.
    acknowledged: Arc<AtomicU64>,
    contacts: Contacts,
}

impl AckRecorder {
    /// Decodes a response and records the index that it reports as durable. Fails if the stream has
    /// failed, if the response is malformed, or if the peer has lost entries that it acknowledged.
    fn decode_and_record(
        &self,
        received: Result<AppendResponse, tonic::Status>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let target = self.target;
        let response = received.map_err(|status| self.fail(status.message()))?;
        let result = message::decode_append_response(response).map_err(|error| self.fail(error))?;

        match &result {
            Ok(Some(durable)) => {
                self.acknowledged.fetch_max(durable.index, Ordering::Relaxed);
                self.contacts.lock().acknowledge(target, self.term, durable.index);
            }
            // Report an error, or openraft would retry this conflict forever without backoff.
            Err(AppendError::Conflict { log_id, .. })
                if self.contacts.lock().has_acknowledged(target, self.term, log_id.index) =>
            {
                return Err(self.fail("the member has lost acknowledged entries"));
            }
            _ => {}
        }
        Ok(result)
    }

    /// Reports that the stream broke, and returns the error for openraft.
    fn fail(&self, reason: impl std::fmt::Display) -> RPCError<TypeConfig> {
        self.contacts.replication_failed(self.target, &reason);
        Unreachable::from_string(format!("the stream of entries to member {:x} ended: {reason}", self.target))
            .into()
    }
}

impl Connection {
    fn client(&self, purpose: Purpose) -> Result<ReplicationClient<Channel>, Unreachable<TypeConfig>> {
        // Unlike an empty member, a seed has a membership from the start, so openraft campaigns.
        if self.peers.timeline().is_some() && !self.peers.incarnations().was_admitted() {
            return Err(self.unreachable("this member has not been admitted yet"));
        }

        let channel = self
            .peers
            .channel(self.target, purpose)
            .ok_or_else(|| self.unreachable("its address is unknown"))?;
        Ok(ReplicationClient::new(channel))
    }

    fn unreachable(&self, reason: impl std::fmt::Display) -> Unreachable<TypeConfig> {
        Unreachable::from_string(format!("member {:x} cannot be reached: {reason}", self.target))
    }

    /// Converts a gRPC error for openraft, first checking whether it reports this member's removal.
    fn status_error(&self, status: &tonic::Status) -> Unreachable<TypeConfig> {
        self.peers.detect_removal(status);
        self.unreachable(status.message())
    }

    fn report(&self, error: &dyn std::fmt::Display) {
        self.heartbeats.contacts.replication_failed(self.target, error);
    }

    /// Makes a unary call to the peer. Gives up after one election timeout, but not before `obsolete`
    /// has completed.
    async fn unary_call<T, R>(
        &self,
        message: T,
        obsolete: impl Future<Output = ()>,
        call: impl AsyncFnOnce(
            ReplicationClient<Channel>,
            tonic::Request<T>,
        ) -> Result<tonic::Response<R>, tonic::Status>,
    ) -> Result<R, RPCError<TypeConfig>> {
        let pending = call(self.client(Purpose::Control)?, self.peers.request_to(self.target, message));
        let timed_out = join(tokio::time::sleep(self.peers.response_timeout()), obsolete);

        tokio::select! {
            biased;
            response = pending => Ok(response.map_err(|status| self.status_error(&status))?.into_inner()),
            _ = timed_out => Err(self.unreachable("the request timed out").into()),
        }
    }

    /// Streams entries to the peer and returns its responses, tracking the acknowledged indexes.
    async fn replicate<S>(&self, mut input: S) -> Result<AppendResponses<'static>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
        let term = first.vote.leader_id.term;
        let acknowledged = Arc::new(AtomicU64::new(first.prev_log_id.map_or(0, |id| id.index)));

        let first = stream::iter([message::encode_append_request(first)]);
        let rest = input.map(message::encode_next_append_request);
        let requests = self.peers.request_to(self.target, first.chain(rest));
        let mut client = self.client(Purpose::Entries)?;
        let call = tokio::time::timeout(self.peers.response_timeout(), client.append(requests));
        let mut responses = match call.await {
            Ok(Ok(responses)) => responses.into_inner(),
            Ok(Err(status)) => return Err(self.status_error(&status).into()),
            Err(_) => return Err(self.unreachable("the request timed out").into()),
        };

        let contacts = self.heartbeats.contacts.clone();
        let mut overflow = self.holds.clone().wait_for_overflow(acknowledged.clone()).boxed().fuse();
        let recorder = AckRecorder { target: self.target, term, acknowledged, contacts };
        let responses = stream::poll_fn(move |context| {
            if overflow.poll_unpin(context).is_ready() {
                return Poll::Ready(Some(Err(recorder.fail("the member is too far behind"))));
            }
            responses.poll_next_unpin(context).map(|response| Some(recorder.decode_and_record(response?)))
        });
        Ok(responses.boxed())
    }
}

impl Connection {
    /// Counts a failed heartbeat. Logs once when heartbeats have failed for an election timeout,
    /// once for each different error after that, and once when they succeed again. `failure` is
    /// `None` after a successful heartbeat.
    fn log_connectivity(&mut self, failure: Option<&RPCError<TypeConfig>>) {
        let Some(error) = failure else {
            let silence = std::mem::take(&mut self.silence);
            if !silence.logged_errors.is_empty() {
                tracing::info!(member = %MemberId(self.target), "the connection to a member is restored");
            }
            return;
        };

        self.meter.record_failure();
        self.heartbeats.contacts.lock().member(self.target).replication_failures = 0;
        let since = *self.silence.since.get_or_insert_with(Instant::now);
        if since.elapsed() < self.peers.response_timeout() {
            return;
        }

        let why = error.to_string();
        let logged_errors = &mut self.silence.logged_errors;
        if logged_errors.contains(&why) || logged_errors.len() == LOGGED_ERRORS_MAX {
            return;
        }

        let member = MemberId(self.target);
        let address = self.peers.urls(self.target);
        if logged_errors.is_empty() {
            tracing::warn!(%member, address, %why, "lost the connection to a member");
        } else {
            tracing::warn!(%member, address, %why, "the connection to a member fails with a different error");
        }
        logged_errors.push(why);
    }
}

/// Notifies `voter` that this member has resigned as leader, without naming a successor.
pub async fn resign(peers: &Peers, voter: u64, vote: Vote) {
    let Some(channel) = peers.channel(voter, Purpose::Control) else { return };
    let request =
        message::encode_transfer_request(&TransferLeaderRequest::new(vote, peers.local_id().0, None));
    let mut client = ReplicationClient::new(channel);

    // After a failure, the voter's election timeout applies.
    let call = client.transfer(peers.request_to(voter, request));
    let _ = tokio::time::timeout(peers.response_timeout(), call).await;
}

/// Asks `voter` for a pre-vote. Returns false if it does not respond within an election timeout.
pub async fn grants_pre_vote(peers: &Peers, voter: u64, request: &VoteRequest<TypeConfig>) -> bool {
    let Some(channel) = peers.channel(voter, Purpose::Control) else { return false };
    let is_pre_vote = true;
    let request = message::encode_ballot_request(request, is_pre_vote);
    let mut client = ReplicationClient::new(channel);

    let call = client.ballot(peers.request_to(voter, request));
    let response = tokio::time::timeout(peers.response_timeout(), call).await;
    matches!(response, Ok(Ok(response)) if response.get_ref().granted)
}

type AppendResponses<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Connection {
        self.connection(target, node, Payload::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Connection {
        self.connection(target, node, Payload::Heartbeats)
    }
}

impl NetStreamAppend<TypeConfig> for Connection {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            match self.payload {
                Payload::Entries => self.replicate(input).await.inspect_err(|error| self.report(error)),
                Payload::Heartbeats => self.send_heartbeat(input).await,
            }
        })
    }
}

impl NetVote<TypeConfig> for Connection {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The voter responds once its vote is on disk, which may take any time.
        let is_pre_vote = false;
        self.request_vote(&request, is_pre_vote, self.own_vote.wait_for_end_of(request.vote)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.own_vote.is_protecting() {
            return Err(self.unreachable("the previous election may still succeed").into());
        }

        let is_pre_vote = true;
        self.request_vote(&request, is_pre_vote, ready(())).await
    }
}

impl Connection {
    async fn request_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
        obsolete: impl Future<Output = ()>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = message::encode_ballot_request(request, is_pre_vote);
        let response = self
            .unary_call(message, obsolete, async |mut client, request| client.ballot(request).await)
            .await?;
        message::decode_ballot_response(response).map_err(|error| self.unreachable(error).into())
    }
}

impl NetTransferLeader<TypeConfig> for Connection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = message::encode_transfer_request(&request);
        let response = self
            .unary_call(message, ready(()), async |mut client, request| client.transfer(request).await)
            .await?;
        message::decode_transfer_response(response, &request).map_err(|error| self.unreachable(error).into())
    }
}

impl NetBackoff<TypeConfig> for Connection {
    fn backoff(&self) -> Option<Backoff> {
        let backoff_max = self.peers.response_timeout().max(BACKOFF_MIN);
        let delays =
            std::iter::successors(Some(BACKOFF_MIN), move |delay| Some((*delay * 2).min(backoff_max)));
        Some(Backoff::new(delays))
    }
}

impl NetSnapshot<TypeConfig> for Connection {
    type SnapshotData = Data;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Data::Local(local) = snapshot.snapshot else {
            return Err(self.unreachable("a received snapshot cannot be forwarded").into());
        };

        let _sending = self.holds.begin_snapshot();
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, local, option.soft_ttl()) => Ok(sent.inspect_err(|error| self.report(error))?),
        }
    }
}

impl Connection {
    /// Streams a snapshot to the peer, and waits for its installation. That may take `install_timeout`,
    /// and so may each chunk, because the peer creates a whole store before it reads on.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: StoreSnapshot,
        install_timeout: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, Unreachable<TypeConfig>> {
        let background =
            Background::start("snapshot-send", Priority::Low).map_err(|error| self.unreachable(error))?;
        let open = move || SnapshotSplitter::new(&snapshot, message::encode_vote(&vote)).map(Large::new);
        let opened = background.run(open).await.map_err(io::Error::other).flatten();
        let splitter = opened.map_err(|error| self.unreachable(error))?;
        let (chunks, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);

        let mut client = self.client(Purpose::Snapshot)?;
        let mut call =
            pin!(client.install(self.peers.request_to(self.target, ReceiverStream::new(receiver))));
        // The peer may respond before it has received everything, for example with a later vote.
        let early_response = tokio::select! {
            biased;
            response = &mut call => Some(response),
            result = send_chunks(splitter, chunks, background, install_timeout) => {
                result.map_err(|error| self.unreachable(error))?;
                None
            }
        };
        let response = match early_response {
            Some(response) => response,
            None => tokio::time::timeout(install_timeout, call)
                .await
                .map_err(|_| self.unreachable("the snapshot installation timed out"))?,
        };

        let receipt = response.map_err(|status| self.status_error(&status))?.into_inner();
        let vote = message::decode_vote(receipt.vote).map_err(|error| self.unreachable(error))?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Reads a snapshot on a background thread and sends it in chunks. Pauses after each chunk in
/// proportion to the time the chunk took, so that the transfer slows down under load.
async fn send_chunks(
    mut splitter: Large<SnapshotSplitter>,
    chunks: mpsc::Sender<SnapshotPiece>,
    background: Background,
    chunk_timeout: Duration,
) -> io::Result<()> {
    loop {
        let started = Instant::now();
        let read = background.run(move || {
            let chunk = splitter.get_mut().next_chunk();
            (splitter, chunk)
        });
        let chunk;
        (splitter, chunk) = read.await.map_err(io::Error::other)?;
        let Some(chunk) = chunk? else { return Ok(()) };

        match tokio::time::timeout(chunk_timeout, chunks.send(chunk)).await {
            Ok(Ok(())) => {}
            // The call has ended, and its result says why.
            Ok(Err(_)) => return Ok(()),
            Err(_) => return Err(io::Error::other("timed out sending a snapshot chunk")),
        }

        tokio::time::sleep((started.elapsed() * THROTTLE_FACTOR).min(THROTTLE_MAX)).await;
    }
}
