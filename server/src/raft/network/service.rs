//! Handles the other members' consensus calls. Each call names its caller and the member that it is
//! meant for, and is refused if that is not this member. An invalid message ends the call with an
//! error and changes nothing.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, future};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId;
use parking_lot::Mutex;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::replication_server::{Replication, ReplicationServer};
use tenure_proto::internal::{
    AppendRequest, AppendResponse, BallotRequest, BallotResponse, SnapshotPiece, SnapshotReceipt,
    TransferRequest, TransferResponse, snapshot_piece::Piece,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Request, Response, Status, Streaming};

use super::chunks::{Assembled, SnapshotAssembler, malformed};
use super::{HEARTBEATS, Inbound, PRIORITY, message};
use crate::peers::{Accepted, Peers, Purpose};
use crate::raft::failure_detector::FailureDetector;
use crate::raft::snapshot::{self, Data, Meta, ReceivedState, Snapshot, StateLoader};
use crate::raft::types::{CommittedLeaderId, LeaderTerm, TypeConfig, Vote};
use crate::raft::{Impairment, Raft, View};
use crate::runtime::background::{Background, Priority};
use crate::runtime::offload::Large;

/// Maximum size of one leader's entries that wait for this member's disk, in bytes. Further entries
/// wait in the connection.
const UNWRITTEN_BYTES_MAX: u32 = 8 << 20;
/// Maximum size of a message, in bytes. A message carries up to 2 MiB of entries, or a single entry
/// of any size that the log accepts.
const MESSAGE_BYTES_MAX: usize = tenure_disk::wal::PAYLOAD_BYTES_MAX + (1 << 20);

/// Handles the other members' calls.
#[derive(Clone)]
pub struct Service {
    raft: Raft,
    peers: Peers,
    snapshot_receiver: SnapshotReceiver,
    inbound: Inbound,
    detector: FailureDetector,
    /// Locked until a received snapshot is installed or discarded.
    receiving: Arc<tokio::sync::Mutex<()>>,
    /// Notified when a leader begins a snapshot, which ends the wait for the chunks of an earlier one.
    snapshot_begun: tokio::sync::watch::Sender<()>,
}

/// Resources for receiving a snapshot.
#[derive(Clone)]
pub struct SnapshotReceiver {
    pub view: Arc<View>,
    pub record_bytes_max: usize,
}

impl Service {
    pub fn new(
        raft: Raft,
        peers: Peers,
        snapshot_receiver: SnapshotReceiver,
        inbound: Inbound,
        detector: FailureDetector,
    ) -> ReplicationServer<Service> {
        let service = Service {
            raft,
            peers,
            snapshot_receiver,
            inbound,
            detector,
            receiving: Arc::default(),
            snapshot_begun: tokio::sync::watch::Sender::default(),
        };
        ReplicationServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Serves a stream of heartbeats. The response stream ends after the first rejection. The end of
    /// the stream triggers the failure detector.
    fn serve_heartbeats(
        &self,
        requests: Streaming<AppendRequest>,
        caller: MemberId,
    ) -> impl Stream<Item = Result<AppendResponse, Status>> + use<> {
        // The state becomes `None` after a rejection. Dropping its guard notifies the detector.
        let state = (self.clone(), requests, self.detector.watch_stream());
        futures::stream::try_unfold(Some(state), move |state| async move {
            let Some((service, mut requests, guard)) = state else { return Ok(None) };
            let Some(message) = requests.message().await? else { return Ok(None) };

            let round_trip_us = message.round_trip_us;
            let (request, _) = decode_request(message, caller)?;
            let (response, accepted) = service
                .inbound
                .heartbeat(request, round_trip_us)
                .await
                .map_err(|error| service.stopped(error))?;
            Ok(Some((response, accepted.then_some((service, requests, guard)))))
        })
    }

    fn stopped<E: std::fmt::Display>(&self, error: E) -> Status {
        Status::unavailable(format!("Raft has stopped on member {}: {error}", self.peers.local_id()))
    }
}

#[tonic::async_trait]
impl Replication for Service {
    type AppendStream = BoxStream<'static, Result<AppendResponse, Status>>;

    /// Serves a stream of log entries, or of heartbeats if the `HEARTBEATS` header is set. The
    /// response headers of a heartbeat stream carry this member's leader priority.
    async fn append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let caller = self.peers.caller(request.metadata())?;
        if request.metadata().contains_key(HEARTBEATS) {
            let mut response = Response::new(self.serve_heartbeats(request.into_inner(), caller).boxed());
            response.metadata_mut().insert(PRIORITY, self.inbound.contacts.lock().priority.into());
            return Ok(response);
        }

        let window = Arc::new(AppendWindow::default());
        let input = decode_request_stream(request.into_inner(), caller, window.clone(), self);

        let service = self.clone();
        let response_window = window.clone();
        let responses = self.raft.stream_append(input).filter_map(move |outcome| {
            let silent = response_window.release();
            future::ready(match outcome {
                // The leader marks a request as silent if it needs a response only on failure.
                Ok(Ok(_)) if silent => None,
                Ok(outcome) => Some(Ok(message::encode_append_response(&outcome))),
                Err(fatal) => Some(Err(service.stopped(fatal))),
            })
        });

        // An invalid request is reported after the responses to all earlier ones.
        let trailing_error = futures::stream::iter([()])
            .filter_map(move |()| future::ready(window.error.lock().take().map(Err)));
        Ok(Response::new(responses.chain(trailing_error).boxed()))
    }

    /// Handles a request for a vote or a pre-vote.
    async fn ballot(&self, request: Request<BallotRequest>) -> Result<Response<BallotResponse>, Status> {
        let caller = self.peers.caller(request.metadata())?;
        let message = request.into_inner();
        let is_pre_vote = message.pre;
        let is_transfer = message.transfer;
        let request = message::decode_ballot_request(message).map_err(invalid_argument)?;
        check_voter(request.vote.leader_id.node_id, caller)?;
        if let Some(failure) = self.inbound.guard.failure() {
            return Err(self.stopped(failure));
        }

        let response = if is_pre_vote {
            self.detector.pre_vote(request).await
        } else {
            self.detector.vote(request, is_transfer).await
        };
        let response = response.map_err(|error| self.stopped(error))?;
        Ok(Response::new(message::encode_ballot_response(&response)))
    }

    async fn install(
        &self,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Result<Response<SnapshotReceipt>, Status> {
        let caller = self.peers.caller(request.metadata())?;
        if let Some(connection) = request.extensions().get::<Accepted>() {
            connection.set_purpose(Purpose::Snapshot);
        }
        let service = self.clone();
        let chunks = request.into_inner();

        // Spawn a task, so that a disconnect does not cancel the cleanup of a partial snapshot.
        // That cleanup may block on the disk, and must run on the background thread.
        let task = tokio::spawn(async move { service.receive_snapshot(chunks, caller).await });
        let vote = task.await.map_err(|error| self.stopped(error))??;
        Ok(Response::new(SnapshotReceipt { vote: Some(message::encode_vote(&vote)) }))
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        // Accept removed members, since a leader transfers leadership after removing itself.
        let caller = self.peers.caller_or_removed(request.metadata())?;
        let request = message::decode_transfer_request(request.into_inner()).map_err(invalid_argument)?;
        check_voter(request.from_leader().leader_id.node_id, caller)?;

        // A transfer to the sender itself is the resignation of a restarted leader.
        if *request.to_node_id() == caller.0 {
            self.detector.resigned(*request.from_leader());
        } else if *request.to_node_id() == self.peers.local_id().0 && self.inbound.is_stalled() {
            return Err(Status::unavailable("tenure: this member cannot lead while its disk is stalled"));
        }

        if *request.to_node_id() == self.peers.local_id().0 {
            self.inbound.contacts.lock().offered_term = request.from_leader().leader_id.term + 1;
        }

        let response =
            self.raft.handle_transfer_leader(request).await.map_err(|error| self.stopped(error))?;
        Ok(Response::new(message::encode_transfer_response(&response)))
    }
}

impl Service {
    /// Receives and installs a snapshot, unless its sender no longer leads. Returns this member's
    /// vote.
    async fn receive_snapshot(
        &self,
        mut chunks: Streaming<SnapshotPiece>,
        caller: MemberId,
    ) -> Result<Vote, Status> {
        let Some(SnapshotPiece { piece: Some(Piece::Head(head)) }) = chunks.message().await? else {
            return Err(invalid_argument(malformed("the header is missing")));
        };
        let vote = message::decode_leader_vote(head.vote).map_err(invalid_argument)?;
        check_voter(vote.leader_id.node_id, caller)?;
        let applied = head.applied.unwrap_or_default();
        let meta = snapshot::meta(&applied).map_err(invalid_argument)?;
        if let Some(higher_vote) = self.check_snapshot(&vote, &meta)? {
            return Ok(higher_vote);
        }

        self.snapshot_begun.send_replace(());
        // On a slow disk, a snapshot can outlast its sender's term. That is no failure to store it.
        let Ok(_receiving) = self.receiving.try_lock() else {
            return Err(Status::unavailable("tenure: the disk is still busy with an earlier snapshot"));
        };

        let index = meta.last_log_id.map_or(0, |id| id.index);
        tracing::info!(from = %caller, index, "receiving a snapshot");
        let leader = LeaderTerm { term: vote.leader_id.term, member: caller.0 };
        self.inbound.contacts.lock().record_leader_contact(leader, index);

        let SnapshotReceiver { view, record_bytes_max } = self.snapshot_receiver.clone();
        let background =
            Background::start("snapshot-take", Priority::Low).map_err(|error| self.snapshot_failed(error))?;
        let begin = move || StateLoader::begin(&view, applied, record_bytes_max);
        let loader = self.run_in_background(&background, begin).await?;
        let received = self.receive_chunks(chunks, SnapshotAssembler::new(loader), &background).await?;
        let received = Large::new(received);

        // Check again, because the term or the log may have changed during the transfer.
        if let Some(higher_vote) = self.check_snapshot(&vote, &meta)? {
            self.discard(received.into_inner(), &background).await?;
            return Ok(higher_vote);
        }

        let snapshot = Snapshot { meta, snapshot: Data::Received(received) };
        let response = self.raft.install_full_snapshot(vote, snapshot).await;
        Ok(response.map_err(|fatal| self.stopped(fatal))?.vote)
    }

    /// Validates a snapshot's metadata. Returns this member's vote if it is higher than the
    /// sender's `vote`, meaning that the sender is no longer the leader.
    ///
    /// # Errors
    /// Fails if the last log ID is missing, is from a leader newer than the sender, or conflicts
    /// with committed entries. Installing such a snapshot would make openraft fail.
    fn check_snapshot(&self, vote: &Vote, meta: &Meta) -> Result<Option<Vote>, Status> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let rank = |vote: &Vote| (vote.leader_id, vote.committed);
        if rank(&metrics.vote) > rank(vote) {
            return Ok(Some(metrics.vote));
        }

        let Some(last) = meta.last_log_id else {
            return Err(invalid_argument(malformed("the last log ID is missing")));
        };
        let is_from_later_leader =
            *last.committed_leader_id() > CommittedLeaderId::new(vote.leader_id.term, vote.leader_id.node_id);
        // Log IDs are ordered by leader first, so this is a later leader's entry at an index that
        // is already committed here.
        let overwrites_committed = metrics
            .local_committed
            .is_some_and(|committed| last > committed && last.index <= committed.index);
        if is_from_later_leader || overwrites_committed {
            return Err(invalid_argument(malformed("the last log ID conflicts with the local log")));
        }
        Ok(None)
    }

    /// Receives the chunks until the snapshot is complete.
    async fn receive_chunks(
        &self,
        mut chunks: Streaming<SnapshotPiece>,
        mut assembler: Box<SnapshotAssembler>,
        background: &Background,
    ) -> Result<Box<ReceivedState>, Status> {
        let mut successor = self.snapshot_begun.subscribe();
        loop {
            let ended_early = || invalid_argument(malformed("the stream ended before the last chunk"));
            let next_chunk = tokio::select! {
                biased;
                chunk = chunks.message() => chunk.and_then(|chunk| chunk.ok_or_else(ended_early)),
                _ = successor.changed() => Err(Status::aborted("tenure: a later snapshot has replaced this one")),
            };
            let chunk = match next_chunk {
                Ok(chunk) => chunk,
                Err(status) => {
                    self.discard(assembler, background).await?;
                    return Err(status);
                }
            };

            let assembled = self.run_in_background(background, move || assembler.add(chunk)).await?;
            match assembled {
                Assembled::Incomplete(incomplete) => assembler = incomplete,
                Assembled::Complete(received) => return Ok(received),
            }
        }
    }

    /// Drops a partial or outdated snapshot, which may block on the disk.
    async fn discard(&self, snapshot: impl Send + 'static, background: &Background) -> Result<(), Status> {
        let discard = move || {
            drop(snapshot);
            Ok(())
        };
        self.run_in_background(background, discard).await
    }

    /// Runs the part of receiving a snapshot that blocks on the disk.
    async fn run_in_background<T: Send + 'static>(
        &self,
        background: &Background,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        background
            .run(work)
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|error| self.snapshot_failed(error))
    }

    /// Records that this member cannot store a snapshot, and returns the error for the leader.
    fn snapshot_failed(&self, error: io::Error) -> Status {
        let previous = self.inbound.contacts.lock().snapshot_error.replace(error.to_string());
        if previous != Some(error.to_string()) {
            tracing::error!(%error, "{}", Impairment::SnapshotFailed);
        }

        let code = if error.kind() == io::ErrorKind::InvalidData {
            Code::InvalidArgument
        } else {
            Code::Unavailable
        };
        Status::new(code, format!("tenure: {error}"))
    }
}

/// State shared by a stream's requests and their responses.
struct AppendWindow {
    capacity: Arc<Semaphore>,
    in_flight: Mutex<VecDeque<InFlightAppend>>,
    /// The error that ended the stream of requests.
    error: Mutex<Option<Status>>,
}

/// A request that has no outcome yet.
struct InFlightAppend {
    /// The request's share of [`AppendWindow::capacity`].
    _permit: Option<OwnedSemaphorePermit>,
    silent: bool,
}

impl Default for AppendWindow {
    fn default() -> AppendWindow {
        let capacity = Arc::new(Semaphore::new(UNWRITTEN_BYTES_MAX as usize));
        AppendWindow { capacity, in_flight: Mutex::default(), error: Mutex::default() }
    }
}

impl AppendWindow {
    /// Reserves `bytes` of the window, waiting if necessary. Reserves at most the whole window.
    async fn acquire(&self, bytes: usize, silent: bool) {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(UNWRITTEN_BYTES_MAX);
        let permit =
            if permits == 0 { None } else { self.capacity.clone().acquire_many_owned(permits).await.ok() };
        self.in_flight.lock().push_back(InFlightAppend { _permit: permit, silent });
    }

    /// Frees the capacity of the oldest request in flight, and returns its `silent` flag.
    fn release(&self) -> bool {
        self.in_flight.lock().pop_front().is_some_and(|append| append.silent)
    }
}

/// Decodes and validates a leader's append requests, with backpressure from `window`. Stops at the
/// first error and stores it in `window`. The end of the stream triggers the failure detector.
fn decode_request_stream(
    requests: Streaming<AppendRequest>,
    caller: MemberId,
    window: Arc<AppendWindow>,
    service: &Service,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + use<> {
    let state = (requests, window, service.clone(), service.detector.watch_stream());
    futures::stream::unfold(state, move |(mut requests, window, service, guard)| async move {
        let received = receive_request(&mut requests, caller, &window, &service).await;
        match received {
            Ok(Some(request)) => Some((request, (requests, window, service, guard))),
            Ok(None) => None,
            Err(status) => {
                *window.error.lock() = Some(status);
                None
            }
        }
    })
}

/// Receives and validates the next append request, then waits until `window` has room for it.
/// Returns `None` at the end of the stream.
async fn receive_request(
    requests: &mut Streaming<AppendRequest>,
    caller: MemberId,
    window: &AppendWindow,
    service: &Service,
) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Status> {
    let Some(message) = requests.message().await? else { return Ok(None) };
    let silent = message.silent;
    let (request, bytes) = decode_request(message, caller)?;
    service.inbound.check_request(&request).map_err(|error| service.stopped(error))?;

    window.acquire(bytes, silent).await;
    Ok(Some(request))
}

/// Decodes and validates a request of `caller`. Returns it with the size of its payloads in bytes.
fn decode_request(
    message: AppendRequest,
    caller: MemberId,
) -> Result<(AppendEntriesRequest<TypeConfig>, usize), Status> {
    let bytes = message.runs.iter().flat_map(|run| &run.payloads).map(bytes::Bytes::len).sum();
    let request = message::decode_append_request(message).map_err(invalid_argument)?;
    check_voter(request.vote.leader_id.node_id, caller)?;
    Ok((request, bytes))
}

/// Checks that a caller uses its own vote, not another member's.
fn check_voter(voter: u64, caller: MemberId) -> Result<(), Status> {
    if voter == caller.0 {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("tenure: member {caller} sent the vote of member {voter:x}")))
}

fn invalid_argument(error: io::Error) -> Status {
    Status::invalid_argument(format!("tenure: {error}"))
}
