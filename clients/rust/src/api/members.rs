//! The cluster's membership.

use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest,
};

use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;

/// Access to the cluster's membership. A change is never repeated if its outcome is unknown: if its
/// response was lost, list the members to see the result.
#[derive(Clone)]
pub struct Members {
    client: Client,
}

impl Members {
    pub(crate) fn new(client: Client) -> Members {
        Members { client }
    }

    pub async fn list(&self) -> Result<Vec<Member>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).member_list(request).await };
        let list = MemberListRequest { linearizable: true };
        Ok(self.client.call(Retry::Stateless, list, send).await?.members)
    }

    /// Adds a member. Returns its id and the new list of members.
    pub async fn add(&self, peer_urls: Vec<String>, is_learner: bool) -> Result<(u64, Vec<Member>), Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).member_add(request).await };
        let add = MemberAddRequest { peer_urls, is_learner };
        let response = self.client.call(Retry::IfNotExecuted, add, send).await?;
        Ok((response.member.map_or(0, |member| member.id), response.members))
    }

    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).member_remove(request).await };
        self.client.call(Retry::IfNotExecuted, MemberRemoveRequest { id }, send).await.map(|_| ())
    }

    /// Replaces the peer URLs of member `id`.
    pub async fn update(&self, id: u64, peer_urls: Vec<String>) -> Result<(), Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).member_update(request).await };
        let update = MemberUpdateRequest { id, peer_urls };
        self.client.call(Retry::IfNotExecuted, update, send).await.map(|_| ())
    }

    /// Promotes a learner to a voting member.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        let send =
            |channel, request| async move { ClusterClient::new(channel).member_promote(request).await };
        self.client.call(Retry::IfNotExecuted, MemberPromoteRequest { id }, send).await.map(|_| ())
    }
}
