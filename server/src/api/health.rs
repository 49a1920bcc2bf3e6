//! gRPC's health service. Like etcd, it knows only the empty service name, which means the server
//! as a whole.

use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use tenure_grpc::health::health_server::Health;
use tenure_proto::health::health_check_response::ServingStatus;
use tenure_proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse};
use tokio::sync::watch::Receiver;
use tonic::{Code, Request, Response, Status};

use crate::node::Node;
use crate::raft;
use crate::retry::ErrorKind;

#[derive(Clone)]
pub struct HealthService {
    health: Receiver<raft::Health>,
    stopping: Receiver<bool>,
}

impl HealthService {
    pub fn new(node: &Node, stopping: Receiver<bool>) -> HealthService {
        HealthService { health: node.consensus.health(), stopping }
    }

    /// Returns the status of a service. The empty name stands for the whole server.
    fn status(&self, service: &str) -> ServingStatus {
        match service {
            "" if *self.stopping.borrow() || self.health.borrow().impairment.is_some() => {
                ServingStatus::NotServing
            }
            "" => ServingStatus::Serving,
            _ => ServingStatus::ServiceUnknown,
        }
    }

    fn check_service(&self, service: &str) -> Result<HealthCheckResponse, Status> {
        match self.status(service) {
            ServingStatus::ServiceUnknown => {
                Err(ErrorKind::Refused.status(Code::NotFound, "unknown service"))
            }
            status => Ok(to_response(status)),
        }
    }

    /// Waits for a status other than `sent`. Returns `None` when this member stops.
    async fn next_status(&mut self, service: &str, sent: ServingStatus) -> Option<ServingStatus> {
        loop {
            tokio::select! {
                biased;
                _ = self.stopping.wait_for(|stop| *stop) => return None,
                changed = self.health.changed() => changed.ok()?,
            }

            let status = self.status(service);
            if status != sent {
                return Some(status);
            }
        }
    }
}

fn to_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.check_service(&request.into_inner().service).map(Response::new)
    }

    async fn list(&self, _: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        let statuses = [(String::new(), self.check_service("")?)].into_iter().collect();
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    /// Sends the current status and each change. When this member stops, the stream ends with a
    /// last status, which is `NOT_SERVING` unless the service is unknown.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let first = self.status(&service);
        // The final status is sent when the member shuts down.
        let last = if service.is_empty() { ServingStatus::NotServing } else { first };

        let changes =
            stream::unfold((self.clone(), service, first), |(mut health, service, sent)| async move {
                let status = health.next_status(&service, sent).await?;
                Some((status, (health, service, status)))
            });
        let statuses = stream::iter([first]).chain(changes).chain(stream::iter([last]));
        Ok(Response::new(Box::pin(statuses.map(to_response).map(Ok))))
    }
}
