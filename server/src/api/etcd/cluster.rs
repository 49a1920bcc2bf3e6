//! etcd's Cluster service: lists and changes the members.

use tenure_grpc::etcdserverpb::cluster_server::Cluster;
use tenure_proto::etcdserverpb::*;
use tenure_state::Revision;
use tonic::{Request, Response, Status};

use crate::api::header::Headers;
use crate::api::{patroni, status};
use crate::node::{Members, ReadIndex};
use crate::process::readiness::Readiness;

pub struct ClusterService {
    pub headers: Headers,
    pub members: Members,
    pub read_index: ReadIndex,
    pub readiness: Readiness,
}

impl ClusterService {
    /// Returns a response header with revision 0, like etcd's Cluster service.
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.headers.at(Revision(0)))
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        if request.get_ref().linearizable {
            if let Some(message) = self.readiness.message() {
                return Err(crate::api::not_serving_status(message));
            }
            self.read_index.confirm().await.map_err(|error| status::from_error(error.into()))?;
        }

        // Patroni moves to any listed member, and its older versions stay at a learner that refuses them.
        let mut members = members_to_proto(&self.members.list());
        if patroni::version(request.metadata().as_ref()).is_some() {
            members.retain(|member| !member.is_learner);
        }
        Ok(Response::new(MemberListResponse { header: self.header(), members }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let MemberAddRequest { peer_urls, is_learner } = request.into_inner();
        let (added, members) = self.members.add(&peer_urls, is_learner).await.map_err(status::from_error)?;

        let member = Some(member_to_proto(&added));
        let members = members_to_proto(&members);
        Ok(Response::new(MemberAddResponse { header: self.header(), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let members = self.members.remove(request.into_inner().id).await.map_err(status::from_error)?;
        Ok(Response::new(MemberRemoveResponse { header: self.header(), members: members_to_proto(&members) }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let MemberUpdateRequest { id, peer_urls } = request.into_inner();
        let members = self.members.update(id, &peer_urls).await.map_err(status::from_error)?;
        Ok(Response::new(MemberUpdateResponse { header: self.header(), members: members_to_proto(&members) }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let members = self.members.promote(request.into_inner().id).await.map_err(status::from_error)?;
        Ok(Response::new(MemberPromoteResponse {
            header: self.header(),
            members: members_to_proto(&members),
        }))
    }
}

fn members_to_proto(members: &[tenure_state::Member]) -> Vec<Member> {
    members.iter().map(member_to_proto).collect()
}

fn member_to_proto(member: &tenure_state::Member) -> Member {
    Member {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
