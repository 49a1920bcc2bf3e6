//! gRPC service that computes checksums for the leader's corruption check.

use std::sync::Arc;

use tenure_grpc::internal::audit_server::{Audit, AuditServer};
use tenure_proto::internal::{HistorySumRequest, HistorySumResponse};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::sum::{self, Window};
use crate::peers::Peers;
use crate::raft::View;

/// Computes checksums of this member's history for the leader.
pub struct Service {
    view: Arc<View>,
    peers: Peers,
    /// Allows one checksum at a time, because each may read the whole store.
    semaphore: Semaphore,
}

impl Service {
    pub fn new(view: Arc<View>, peers: Peers) -> AuditServer<Service> {
        AuditServer::new(Service { view, peers, semaphore: Semaphore::new(1) })
    }
}

#[tonic::async_trait]
impl Audit for Service {
    async fn sum_history(
        &self,
        request: Request<HistorySumRequest>,
    ) -> Result<Response<HistorySumResponse>, Status> {
        self.peers.caller(request.metadata())?;
        // Any other checksum than the requested one would raise a false alarm.
        if !request.get_ref().internal_values {
            return Err(Status::failed_precondition(
                "tenure: this version hashes no history of internal keys",
            ));
        }
        let window = Window::from_request(request.into_inner());

        let _permit = self.semaphore.acquire().await;
        let outcome = sum::compute(&self.view, window).await;
        let outcome = outcome.map_err(|fatal| {
            Status::internal(format!("tenure: cannot compute the history checksum: {fatal}"))
        })?;
        Ok(Response::new(outcome.into_response()))
    }
}
