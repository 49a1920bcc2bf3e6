//! Checks the whole cluster, to help users find out why a call failed.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};

use super::client::Client;
use super::login::Channel;

/// Time limit for each response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of voting members that respond, and whether there is a leader. Learners are not
/// counted, because they are not part of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Availability {
    /// Number of voting members in the cluster.
    pub members: usize,
    /// Number of voting members that respond.
    pub answering: usize,
    /// At least one member that responds knows a leader.
    pub leader: bool,
}

impl Client {
    /// Counts the voting members that respond and checks whether there is a leader. Also queries
    /// members that are not among the configured endpoints. Takes at most three seconds.
    ///
    /// Returns `None` if no endpoint responds. This tells an unreachable cluster from one in which
    /// only learners respond.
    pub async fn try_availability(&self) -> Option<Availability> {
        let channels = self.channels();
        let responses =
            futures::future::join_all(channels.iter().map(|channel| fetch_status(channel.clone()))).await;

        // Prefer a voter, because a learner may refuse to list the members.
        let voter =
            responses.iter().position(|response| response.as_ref().is_some_and(|status| !status.is_learner));
        let responder = voter.or_else(|| responses.iter().position(Option::is_some))?;

        // Query the members that are not among the configured endpoints too.
        let responding_ids: BTreeSet<u64> = responses.iter().flatten().map(member_id).collect();
        let members = fetch_members(channels[responder].clone()).await;
        let other_members = members.iter().filter(|member| !responding_ids.contains(&member.id));
        let other_responses =
            futures::future::join_all(other_members.map(|member| self.member_status(member))).await;

        // Several endpoints may lead to the same member, so count distinct ids.
        let statuses: Vec<&StatusResponse> = responses.iter().chain(&other_responses).flatten().collect();
        let voter_statuses = statuses.iter().filter(|status| !status.is_learner);
        let answering = voter_statuses.map(|status| member_id(status)).collect::<BTreeSet<_>>().len();

        let voters = members.iter().filter(|member| !member.is_learner).count();
        let leader = statuses.iter().any(|status| status.leader != 0);
        Some(Availability { members: voters.max(answering), answering, leader })
    }

    /// Asks a member for its status, at the first client URL that it advertises.
    async fn member_status(&self, member: &Member) -> Option<StatusResponse> {
        fetch_status(self.channel_to(member.client_urls.first()?)?).await
    }
}

/// Returns a member's status, or `None` if the call fails or times out.
async fn fetch_status(channel: Channel) -> Option<StatusResponse> {
    let mut client = MaintenanceClient::new(channel);
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.status(StatusRequest {})).await;
    Some(response.ok()?.ok()?.into_inner())
}

/// Fetches the member list without requiring a leader. Returns an empty list if the call fails.
async fn fetch_members(channel: Channel) -> Vec<Member> {
    let mut client = ClusterClient::new(channel);
    let request = client.member_list(MemberListRequest { linearizable: false });
    match tokio::time::timeout(RESPONSE_TIMEOUT, request).await {
        Ok(Ok(response)) => response.into_inner().members,
        _ => Vec::new(),
    }
}

fn member_id(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}
