//! A stand-in for a member that never starts. It says that it is empty, and reports feature levels.

use std::sync::Arc;

use tenure_grpc::internal::feature_level_server::{FeatureLevel, FeatureLevelServer};
use tenure_grpc::internal::joining_server::{Joining, JoiningServer};
use tenure_harness::Server;
use tenure_proto::internal::{
    ClusterDescription, DescribeRequest, KnownLevelRequest, KnownLevelResponse, Vacancy,
};
use tenured::transport::{ServiceEntry, Services};
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

pub struct StandIn {
    allowed: u32,
    supported: u32,
}

impl StandIn {
    /// Serves the peer port of `member` until the test's runtime ends.
    pub fn start(member: &Server, allowed: u32, supported: u32) {
        let stand_in = Arc::new(StandIn { allowed, supported });
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], member.launch.peer_port).into()).unwrap();
        let services = Services::new([
            ServiceEntry::new(FeatureLevelServer::from_arc(stand_in.clone())),
            ServiceEntry::new(JoiningServer::from_arc(stand_in)),
        ]);
        tokio::spawn(async {
            tonic::transport::Server::builder().serve_with_incoming(services, incoming).await
        });
    }
}

#[tonic::async_trait]
impl FeatureLevel for StandIn {
    async fn known_level(
        &self,
        _: Request<KnownLevelRequest>,
    ) -> Result<Response<KnownLevelResponse>, Status> {
        let mut response = Response::new(KnownLevelResponse { level: self.allowed });
        response.metadata_mut().insert("tenure-supported-level", self.supported.into());
        Ok(response)
    }
}

#[tonic::async_trait]
impl Joining for StandIn {
    async fn describe(&self, _: Request<DescribeRequest>) -> Result<Response<ClusterDescription>, Status> {
        Ok(Response::new(ClusterDescription { vacancy: Vacancy::Joiner.into(), ..Default::default() }))
    }
}
