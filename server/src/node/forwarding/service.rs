//! The leader's side of forwarding. It never forwards a request again: a member that does not lead
//! refuses it. Otherwise two members that take each other for the leader would send it back and
//! forth.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_grpc::internal::forwarding_server::{Forwarding, ForwardingServer};
use tenure_proto::internal::refused_proposal::Reason;
use tenure_proto::internal::*;
use tenure_state::LeaseId;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

use super::REFUSALS_MAX;
use crate::node::{Error, Leases, ReadIndex, Writer};
use crate::peers::Peers;
use crate::raft::{Consensus, LeaderTerm, Link, Reservation, Unavailable};

/// gRPC service for the requests that followers forward. Clones share their state.
#[derive(Clone)]
pub struct Service {
    parts: Arc<Parts>,
    generations: Arc<Mutex<BTreeMap<u64, Arc<StreamGeneration>>>>,
}

/// Number of proposal streams that a member has started. A stream locks it while it proposes a
/// batch, and a new stream while it reads the end of the log. So earlier streams propose nothing
/// after that end. Held for at most one batch.
type StreamGeneration = tokio::sync::Mutex<u64>;

pub struct Parts {
    pub peers: Peers,
    pub consensus: Consensus,
    pub writer: Writer,
    pub read_index: ReadIndex,
    pub leases: Leases,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    pub fn new(parts: Parts) -> Service {
        Service { parts: Arc::new(parts), generations: Arc::default() }
    }

    /// Returns the gRPC service for the peer port. `message_bytes_max` is the size of the largest
    /// batch, which can be a single large proposal.
    pub fn server(self, message_bytes_max: usize) -> ForwardingServer<Service> {
        ForwardingServer::new(self).max_decoding_message_size(message_bytes_max)
    }

    fn caller<T>(&self, request: &Request<T>) -> Result<u64, Status> {
        Ok(self.parts.peers.caller(request.metadata())?.0)
    }
}

fn unavailable_status(error: impl Into<Error>) -> Status {
    Status::unavailable(format!("tenure: the leader cannot serve the forwarded request: {:?}", error.into()))
}

#[tonic::async_trait]
impl Forwarding for Service {
    type ProposeStream = ResponseStream<RefusedProposals>;

    /// Proposes a follower's commands and streams back the refusals. Starts no task: the connection
    /// polls the response stream.
    async fn propose(
        &self,
        request: Request<Streaming<ForwardedProposals>>,
    ) -> Result<Response<Self::ProposeStream>, Status> {
        let from = self.caller(&request)?;

        // Supersede the follower's earlier streams, so that they add nothing after `end`.
        let latest_generation = self.generations.lock().entry(from).or_default().clone();
        let mut latest = latest_generation.lock().await;
        *latest += 1;
        let generation = *latest;
        let (term, end) = self.parts.consensus.leader_log_end().await.map_err(unavailable_status)?;
        drop(latest);

        let (refusal_sender, refusals) = mpsc::channel(REFUSALS_MAX);
        let parts = self.parts.clone();
        let batches = request.into_inner();
        let _link = parts.consensus.link(from);
        let proposals = ProposalStream {
            parts,
            _link,
            from,
            latest_generation,
            generation,
            batches,
            refusal_sender,
            refusals,
        };

        // With the first message, the follower can find out which of its proposals were lost.
        let handshake = RefusedProposals { earlier_end: Some(end), term, ..RefusedProposals::default() };
        let responses = stream::unfold(Some(proposals), |proposals| async move {
            let mut proposals = proposals?;
            match proposals.next().await {
                Ok(Some(refused)) => {
                    let refused = RefusedProposals { refused, ..RefusedProposals::default() };
                    Some((Ok(refused), Some(proposals)))
                }
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(Box::pin(stream::iter([Ok(handshake)]).chain(responses))))
    }

    type ReadIndexStream = ResponseStream<ReadIndexResponse>;

    /// Responds to each request on the stream with a read index, after confirming leadership.
    async fn read_index(
        &self,
        request: Request<Streaming<ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexStream>, Status> {
        self.caller(&request)?;

        let parts = self.parts.clone();
        let responses = request.into_inner().then(move |message| {
            let parts = parts.clone();
            async move {
                message?;
                let index = parts.read_index.index_as_leader().await.map_err(unavailable_status)?;
                Ok(ReadIndexResponse { index })
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    type RenewStream = ResponseStream<RenewResponse>;

    /// Renews each batch of leases on the stream, and responds with their TTLs in the same order.
    async fn renew(
        &self,
        request: Request<Streaming<RenewRequest>>,
    ) -> Result<Response<Self::RenewStream>, Status> {
        self.caller(&request)?;

        let parts = self.parts.clone();
        let responses = request.into_inner().then(move |message| {
            let parts = parts.clone();
            async move {
                let ids: Vec<LeaseId> = message?.ids.into_iter().map(LeaseId).collect();
                let ttls = parts.leases.renew_as_leader(&ids).await.map_err(unavailable_status)?;
                // -1 marks a lease that cannot be renewed immediately.
                Ok(RenewResponse { ttls: ttls.into_iter().map(|ttl| ttl.unwrap_or(-1)).collect() })
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn renew_patiently(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        self.caller(&request)?;
        let ids: Vec<LeaseId> = request.into_inner().ids.into_iter().map(LeaseId).collect();
        let ttls = self.parts.leases.renew_waiting_as_leader(&ids).await.map_err(unavailable_status)?;
        Ok(Response::new(RenewResponse { ttls }))
    }

    async fn lease_time(
        &self,
        request: Request<LeaseTimeRequest>,
    ) -> Result<Response<LeaseTimeResponse>, Status> {
        self.caller(&request)?;
        let id = LeaseId(request.into_inner().id);
        let remaining = self.parts.leases.remaining_as_leader(id).await.map_err(unavailable_status)?;
        let remaining_s = remaining.unwrap_or_default();
        Ok(Response::new(LeaseTimeResponse { known: remaining.is_some(), remaining_s }))
    }

    async fn lease_order(
        &self,
        request: Request<LeaseOrderRequest>,
    ) -> Result<Response<LeaseOrderResponse>, Status> {
        self.caller(&request)?;
        let ids = self.parts.leases.list_as_leader().await.map_err(unavailable_status)?;
        Ok(Response::new(LeaseOrderResponse { ids: ids.into_iter().map(|id| id.0).collect() }))
    }
}

/// State of one stream of proposals from another member.
struct ProposalStream {
    parts: Arc<Parts>,
    _link: Link,
    from: u64,
    latest_generation: Arc<StreamGeneration>,
    /// Number of this stream among those of the member.
    generation: u64,
    batches: Streaming<ForwardedProposals>,
    /// Sends the numbers of proposals that the consensus refused.
    refusal_sender: mpsc::Sender<u64>,
    refusals: mpsc::Receiver<u64>,
}

impl ProposalStream {
    /// Proposes batches until a proposal is refused, and returns the refusals. Returns `None` when
    /// the other member closes the stream.
    async fn next(&mut self) -> Result<Option<Vec<RefusedProposal>>, Status> {
        let refusal = |number, reason: Reason| RefusedProposal { number, reason: reason as i32 };

        loop {
            tokio::select! {
                biased;
                Some(number) = self.refusals.recv() => {
                    let mut refused = vec![refusal(number, Reason::NotLeader)];
                    while let Ok(number) = self.refusals.try_recv() {
                        refused.push(refusal(number, Reason::NotLeader));
                    }
                    return Ok(Some(refused));
                }
                batch = self.batches.message() => {
                    let Some(batch) = batch? else { return Ok(None) };

                    let busy = self.propose(batch).await?;
                    if !busy.is_empty() {
                        let busy = busy.into_iter().map(|number| refusal(number, Reason::Busy));
                        return Ok(Some(busy.collect()));
                    }
                }
            }
        }
    }

    /// Proposes a batch. Returns the numbers of the proposals that exceed the limits. Fails if a
    /// newer stream has replaced this one, a payload is invalid, or Raft has stopped.
    async fn propose(&self, batch: ForwardedProposals) -> Result<Vec<u64>, Status> {
        let latest = self.latest_generation.lock().await;
        if *latest != self.generation {
            return Err(Status::aborted("tenure: the proposal stream was replaced by a newer one"));
        }

        let leader_term = LeaderTerm { term: batch.term, member: self.parts.peers.local_id().0 };
        let mut busy = Vec::new();
        for (payload, position) in batch.payloads.into_iter().zip(0..) {
            let number = self.proposal_number(&payload)?;
            let Ok(reservation) = self.parts.writer.reserve(Proposal(payload.clone())) else {
                busy.push(number);
                continue;
            };

            // `deferrable` lists the positions of the proposals that may wait, in ascending order.
            if batch.deferrable.binary_search(&position).is_ok() {
                tokio::spawn(self.propose_later(leader_term, Proposal(payload), number, reservation));
                continue;
            }

            let proposed = self.parts.consensus.propose_for(
                leader_term,
                Proposal(payload),
                number,
                &self.refusal_sender,
                reservation,
            );
            match proposed {
                Ok(()) => {}
                Err(Unavailable::Busy) => busy.push(number),
                Err(unavailable) => return Err(unavailable_status(unavailable)),
            }
        }
        Ok(busy)
    }

    /// Returns a future that submits `proposal` after a short delay, to share an fsync with others.
    /// The proposal is dropped if this stream is superseded first; the follower then resends it.
    fn propose_later(
        &self,
        leader_term: LeaderTerm,
        proposal: Proposal,
        number: u64,
        reservation: Reservation,
    ) -> impl Future<Output = ()> + use<> {
        let parts = self.parts.clone();
        let latest_generation = self.latest_generation.clone();
        let generation = self.generation;
        let refusal_sender = self.refusal_sender.clone();

        async move {
            parts.writer.linger().await;
            let latest = latest_generation.lock().await;
            if *latest == generation {
                // Fails only if this member is stopping.
                let _ =
                    parts.consensus.propose_for(leader_term, proposal, number, &refusal_sender, reservation);
            }
        }
    }

    /// Returns the number of a forwarded proposal. Rejects payloads that are not a command with the
    /// sender's trailer, because applying them would stop every member.
    fn proposal_number(&self, payload: &Bytes) -> Result<u64, Status> {
        match ProposalTrailer::decode(payload) {
            Some(trailer) if trailer.member == self.from && Proposal::is_command(payload) => {
                Ok(trailer.number)
            }
            _ => Err(Status::invalid_argument(
                "tenure: invalid forwarded proposal: expected a command with the sender's trailer",
            )),
        }
    }
}
