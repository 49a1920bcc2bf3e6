//! The voter's side: records what the leader sends, and reports the records to a new leader.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tenure_grpc::internal::witness_server::{Witness, WitnessServer};
use tenure_proto::internal::{
    LastRevocationRequest, LastRevocationResponse, RecallRequest, RecallResponse, WitnessRequest,
    WitnessResponse,
};
use tenure_state::{LeaseId, Lessor};
use tonic::{Request, Response, Status, Streaming};

use super::super::SharedLessor;
use super::{LEASES_PER_MESSAGE, from_wire, last_revocation_as_leader, to_wire};
use crate::node::read_index::ReadIndex;
use crate::peers::Peers;
use crate::raft::{Consensus, LeaderTerm};

/// gRPC service with which a voter records and reports lease deadlines. Clones share their state.
#[derive(Clone)]
pub struct Service {
    shared_lessor: Arc<SharedLessor>,
    consensus: Consensus,
    read_index: ReadIndex,
    peers: Peers,
    /// Number of streams that each caller has started. Only the latest counts, because messages on
    /// an earlier one may be older than the current records.
    streams: Arc<Mutex<BTreeMap<u64, u64>>>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    pub fn server(
        shared_lessor: Arc<SharedLessor>,
        consensus: Consensus,
        read_index: ReadIndex,
        peers: Peers,
    ) -> WitnessServer<Service> {
        WitnessServer::new(Service { shared_lessor, consensus, read_index, peers, streams: Arc::default() })
    }

    /// Locks the lessor on behalf of `leader`. Fails unless this member's current vote is for
    /// `leader`. Checking under the lock ensures that a later leader sees the caller's changes.
    fn lock_for_leader(&self, leader: LeaderTerm) -> Result<MutexGuard<'_, Lessor>, Status> {
        let lessor = self.shared_lessor.lessor.lock();
        let vote = self.consensus.vote();
        if vote == leader {
            return Ok(lessor);
        }

        let text = format!(
            "tenure: this member voted for {:x} in term {}, not for {:x} in term {}",
            vote.member, vote.term, leader.member, leader.term
        );
        Err(Status::failed_precondition(text))
    }

    /// Stores the renewals and lease deadlines in a leader's message. Fails if the leader has since
    /// opened a newer stream.
    fn record(
        &self,
        caller: u64,
        generation: u64,
        message: &WitnessRequest,
    ) -> Result<WitnessResponse, Status> {
        let mut lessor = self.lock_for_leader(LeaderTerm { term: message.term, member: caller })?;
        if self.streams.lock().get(&caller) != Some(&generation) {
            return Err(Status::aborted("tenure: the renewal stream was replaced by a newer one"));
        }

        let now = self.shared_lessor.now();
        lessor.renewal_announced(message.renewed.iter().copied().map(LeaseId), now);
        if let Some(sync) = &message.sync {
            let leases: Vec<_> = sync.leases.iter().map(from_wire).collect();
            lessor.apply_sync(sync.resets, sync.applied, &leases, sync.last, now);
        }

        let status = lessor.record_status();
        let applied = *self.consensus.applied().borrow();
        Ok(WitnessResponse { resets: status.resets, complete: status.complete, applied })
    }

    /// Waits up to one election timeout until this member has applied the log up to `index`.
    async fn wait_until_applied(&self, index: u64) -> Result<(), Status> {
        let mut applied = self.consensus.applied();
        let reached = applied.wait_for(|applied_index| *applied_index >= index);
        let outcome = tokio::time::timeout(self.peers.response_timeout(), reached).await;
        if matches!(outcome, Ok(Ok(_))) {
            return Ok(());
        }
        Err(Status::unavailable(format!("tenure: this member has not applied log index {index} yet")))
    }

    /// Returns the page at `cursor` and the cursor that follows it, or `None` at the end. An empty
    /// page or an error is the last item.
    fn next_page(
        &self,
        leader: LeaderTerm,
        cursor: Cursor,
    ) -> Option<(Result<RecallResponse, Status>, Cursor)> {
        let after = match cursor {
            Cursor::Start => None,
            Cursor::After(id) => Some(id),
            Cursor::End => return None,
        };

        let page = self.report(leader, after);
        let last_lease = page.as_ref().ok().and_then(|page| page.leases.last());
        let next = last_lease.map_or(Cursor::End, |last| Cursor::After(LeaseId(last.id)));
        Some((page, next))
    }

    /// Returns the next page of the lease deadlines stored here. An empty page marks the end.
    fn report(&self, leader: LeaderTerm, after: Option<LeaseId>) -> Result<RecallResponse, Status> {
        let leases =
            self.lock_for_leader(leader)?.report(after, LEASES_PER_MESSAGE, self.shared_lessor.now());
        Ok(RecallResponse { leases: leases.iter().map(to_wire).collect() })
    }
}

/// Position of a stream in the pages of lease deadlines.
enum Cursor {
    Start,
    After(LeaseId),
    End,
}

#[tonic::async_trait]
impl Witness for Service {
    type TellStream = ResponseStream<WitnessResponse>;

    /// Records the renewals that a leader streams, and acknowledges each message.
    async fn tell(
        &self,
        request: Request<Streaming<WitnessRequest>>,
    ) -> Result<Response<Self::TellStream>, Status> {
        let caller = self.peers.caller(request.metadata())?.0;
        let generation = {
            // The lessor is locked, so that nothing from an earlier stream is recorded after this.
            let _lessor = self.shared_lessor.lessor.lock();
            let mut streams = self.streams.lock();
            let latest = streams.entry(caller).or_default();
            *latest += 1;
            *latest
        };

        let service = self.clone();
        let responses =
            request.into_inner().map(move |message| service.record(caller, generation, &message?));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn last_revocation(
        &self,
        request: Request<LastRevocationRequest>,
    ) -> Result<Response<LastRevocationResponse>, Status> {
        self.peers.caller(request.metadata())?;
        let ids: Vec<LeaseId> = request.into_inner().leases.into_iter().map(LeaseId).collect();

        let index = last_revocation_as_leader(&self.consensus, &self.read_index, &ids).await;
        let index = index.map_err(|_| Status::unavailable("tenure: this member is not the leader"))?;
        Ok(Response::new(LastRevocationResponse { index }))
    }

    type RecallStream = ResponseStream<RecallResponse>;

    /// Streams the stored lease deadlines to a new leader, after reaching its applied index.
    async fn recall(&self, request: Request<RecallRequest>) -> Result<Response<Self::RecallStream>, Status> {
        let member = self.peers.caller(request.metadata())?.0;
        let RecallRequest { term, applied: index } = request.into_inner();
        let leader = LeaderTerm { term, member };
        // Reject the wrong leader before waiting. Each page checks the vote again.
        drop(self.lock_for_leader(leader)?);

        self.wait_until_applied(index).await?;

        let service = self.clone();
        let responses = stream::unfold(Cursor::Start, move |cursor| ready(service.next_page(leader, cursor)));
        Ok(Response::new(Box::pin(responses)))
    }
}
