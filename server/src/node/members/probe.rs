//! Checks which members respond to this one, for the list of problems and the web console.

use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::DescribeRequest;

use super::Members;
use crate::peers::Lane;

impl Members {
    /// Fetches a member's applied index. Returns `None` if it does not respond within an election
    /// timeout. Needs no quorum.
    pub async fn probe(&self, member: u64) -> Option<u64> {
        if member == self.membership.local_id.0 {
            return Some(self.consensus.progress().applied);
        }

        let peers = &self.membership.peers;
        let mut client = JoiningClient::new(peers.channel(member, Lane::Forwarding)?);
        let call = client.describe(DescribeRequest::default());
        let response = tokio::time::timeout(self.settings.election_timeout, call).await;

        // Another cluster may have taken over the address.
        let description = response.ok()?.ok()?.into_inner();
        (description.cluster == peers.cluster().0).then_some(description.applied)
    }
}
