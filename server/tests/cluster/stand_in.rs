//! A stand-in for a member that never starts. It says that it is empty, and reports a feature level.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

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
    level: AtomicU32,
}

impl StandIn {
    /// Serves the peer port of `member` until the test's runtime ends.
    pub fn start(member: &Server, level: u32) -> Arc<StandIn> {
        let stand_in = Arc::new(StandIn { level: AtomicU32::new(level) });
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], member.launch.peer_port).into()).unwrap();
        let services = Services::new([
            ServiceEntry::new(FeatureLevelServer::from_arc(stand_in.clone())),
            ServiceEntry::new(JoiningServer::from_arc(stand_in.clone())),
        ]);
        tokio::spawn(async {
            tonic::transport::Server::builder().serve_with_incoming(services, incoming).await
        });
        stand_in
    }

    pub fn set_level(&self, level: u32) {
        self.level.store(level, Ordering::Relaxed);
    }
}

#[tonic::async_trait]
impl FeatureLevel for StandIn {
    async fn known_level(
        &self,
        _: Request<KnownLevelRequest>,
    ) -> Result<Response<KnownLevelResponse>, Status> {
        Ok(Response::new(KnownLevelResponse { level: self.level.load(Ordering::Relaxed) }))
    }
}

#[tonic::async_trait]
impl Joining for StandIn {
    async fn describe(&self, _: Request<DescribeRequest>) -> Result<Response<ClusterDescription>, Status> {
        Ok(Response::new(ClusterDescription { vacancy: Vacancy::Joiner.into(), ..Default::default() }))
    }
}
