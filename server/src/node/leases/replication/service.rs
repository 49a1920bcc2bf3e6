//! The voter's side: records what the leader sends, and reports the records to a new leader.

use std::collections::BTreeMap;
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
use super::{LEASES_AT_ONCE, from_wire, last_revocation_here, to_wire};
use crate::node::read_index::ReadIndex;
use crate::peers::Peers;
use crate::raft::{Consensus, LeaderTerm};

/// Clones share their state.
#[derive(Clone)]
pub struct Service {
    counting: Arc<SharedLessor>,
    consensus: Consensus,
    read_index: ReadIndex,
    peers: Peers,
    /// Number of streams that each caller has started. Only the latest counts, because messages on
    /// an earlier one may be older than the current records.
    streams: Arc<Mutex<BTreeMap<u64, u64>>>,
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    pub fn server(
        counting: Arc<SharedLessor>,
        consensus: Consensus,
        read_index: ReadIndex,
        peers: Peers,
    ) -> WitnessServer<Service> {
        WitnessServer::new(Service { counting, consensus, read_index, peers, streams: Arc::default() })
    }

    /// Locks and returns the lessor if this member's vote is for that leadership. The vote may
    /// change while the lock is held, but no other leader can read the lessor before it is
    /// released.
    fn with(&self, leader: LeaderTerm) -> Result<MutexGuard<'_, Lessor>, Status> {
        let lessor = self.counting.lessor.lock();
        let vote = self.consensus.vote();
        if vote == leader {
            return Ok(lessor);
        }
        let text = format!(
            "tenure: the vote of this member is with {:x} in term {}, not with {:x} in term {}",
            vote.member, vote.term, leader.member, leader.term
        );
        Err(Status::failed_precondition(text))
    }

    fn record(&self, caller: u64, stream: u64, said: &WitnessRequest) -> Result<WitnessResponse, Status> {
        let mut lessor = self.with(LeaderTerm { term: said.term, member: caller })?;
        if self.streams.lock().get(&caller) != Some(&stream) {
            return Err(Status::aborted("tenure: a later stream of the leader took over"));
        }
        let now = self.counting.now();
        lessor.renewal_announced(said.renewed.iter().copied().map(LeaseId), now);
        if let Some(sync) = &said.sync {
            let leases: Vec<_> = sync.leases.iter().map(from_wire).collect();
            lessor.apply_sync(sync.resets, sync.applied, &leases, sync.last, now);
        }
        let (standing, applied) = (lessor.record_status(), *self.consensus.applied().borrow());
        Ok(WitnessResponse { resets: standing.resets, complete: standing.complete, applied })
    }

    fn report(&self, leader: LeaderTerm, after: Option<LeaseId>) -> Result<RecallResponse, Status> {
        let known = self.with(leader)?.report(after, LEASES_AT_ONCE, self.counting.now());
        Ok(RecallResponse { leases: known.iter().map(to_wire).collect() })
    }
}

#[tonic::async_trait]
impl Witness for Service {
    type TellStream = Answers<WitnessResponse>;

    async fn tell(
        &self,
        request: Request<Streaming<WitnessRequest>>,
    ) -> Result<Response<Self::TellStream>, Status> {
        let caller = self.peers.caller(request.metadata())?.0;
        let stream = {
            // The lessor is locked, so that nothing from an earlier stream is recorded after this.
            let _lessor = self.counting.lessor.lock();
            let mut streams = self.streams.lock();
            let begun = streams.entry(caller).or_default();
            *begun += 1;
            *begun
        };
        let service = self.clone();
        let answers = request.into_inner().map(move |said| service.record(caller, stream, &said?));
        Ok(Response::new(Box::pin(answers)))
    }

    async fn last_revocation(
        &self,
        request: Request<LastRevocationRequest>,
    ) -> Result<Response<LastRevocationResponse>, Status> {
        self.peers.caller(request.metadata())?;
        let ids: Vec<LeaseId> = request.into_inner().leases.into_iter().map(LeaseId).collect();

        let index = last_revocation_here(&self.consensus, &self.read_index, &ids).await;
        let index = index.map_err(|_| Status::unavailable("tenure: this member is not the leader"))?;
        Ok(Response::new(LastRevocationResponse { index }))
    }

    type RecallStream = Answers<RecallResponse>;

    async fn recall(&self, request: Request<RecallRequest>) -> Result<Response<Self::RecallStream>, Status> {
        let member = self.peers.caller(request.metadata())?.0;
        let RecallRequest { term, applied: index } = request.into_inner();
        let leader = LeaderTerm { term, member };
        drop(self.with(leader)?);
        let mut applied = self.consensus.applied();
        let reached =
            tokio::time::timeout(self.peers.answer_timeout(), applied.wait_for(|at| *at >= index)).await;
        if !matches!(reached, Ok(Ok(_))) {
            return Err(Status::unavailable(format!(
                "tenure: this member has not applied up to {index} yet"
            )));
        }
        let service = self.clone();
        // The state is the lease to continue after, or `None` at the end.
        let parts = stream::unfold(Some(None), move |next| {
            let part = next.map(|after: Option<LeaseId>| service.report(leader, after));
            let next = match &part {
                Some(Ok(part)) => part.leases.last().map(|last| Some(LeaseId(last.id))),
                Some(Err(_)) | None => None,
            };
            async move { part.map(|part| (part, next)) }
        });
        Ok(Response::new(Box::pin(parts)))
    }
}
