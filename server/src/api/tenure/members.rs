//! The `Members` service, by which clients choose a member.

use tenure_data::recovery::replaced_clusters;
use tenure_grpc::tenure_v1::members_server::Members;
use tenure_proto::tenure::v1::{ProbeRequest, ProbeResponse};
use tokio::sync::watch::Receiver;
use tonic::{Request, Response, Status};

use crate::node::Node;
use crate::peers::Peers;
use crate::raft::Consensus;

pub struct MembersService {
    consensus: Consensus,
    peers: Peers,
    stopping: Receiver<bool>,
}

impl MembersService {
    pub fn new(node: &Node, stopping: Receiver<bool>) -> MembersService {
        MembersService { consensus: node.consensus.clone(), peers: node.peers.clone(), stopping }
    }
}

#[tonic::async_trait]
impl Members for MembersService {
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let is_healthy = !*self.stopping.borrow() && self.consensus.health().borrow().impairment.is_none();
        let round_trip_us = self.consensus.leader_round_trip_us().filter(|_| is_healthy);
        Ok(Response::new(ProbeResponse {
            ready: round_trip_us.is_some(),
            leader_round_trip_us: round_trip_us.unwrap_or(0),
            replaces: self.peers.timeline().into_iter().flat_map(replaced_clusters).collect(),
        }))
    }
}
