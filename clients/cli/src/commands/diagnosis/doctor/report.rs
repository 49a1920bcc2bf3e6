//! Queries one member for everything that it reports about itself and its cluster.

use std::time::Duration;

use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_proto::etcdserverpb::{self, MemberListRequest, StatusRequest, StatusResponse};
use tenure_proto::tenure::v1::{MemberStatus, MemberStatusRequest};
use tonic::Code;
use tonic::transport::Channel;

use super::earlier;
use crate::connection::{Endpoints, lacks_leader, waiting_reason};
use crate::failure::{Failure, Obstacle};

/// Time limit for each call to a member.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a member counts as one of 0.8.0, which holds an unknown call while it waits.
const EARLIER_AFTER: Duration = Duration::from_secs(2);

/// The responses at one address.
#[derive(Clone)]
pub struct Report {
    pub address: String,
    /// The status of etcd's API.
    pub status: StatusResponse,
    /// The reason why the member does not serve clients yet.
    pub waiting: Option<String>,
    /// The typed status, or the reason why it could not be read.
    pub health: Result<MemberStatus, String>,
    /// The members that this one knows. A learner lists none.
    pub members: Vec<etcdserverpb::Member>,
}

impl Report {
    /// Queries a member's status, member list and health. Only the status is required: a failed
    /// member list is left empty, and an error for the health is stored in the report.
    pub async fn fetch(endpoints: &Endpoints, address: &str) -> Result<Report, Failure> {
        let no_response = || {
            Failure::unreachable(format!(
                "{address} accepts connections but does not respond: the member is paused, or has not caught \
                 up with a leader since its start (see its /readyz)"
            ))
        };
        let channel = endpoints.open_channel(address).await?;

        // A member that does not serve yet would delay a login, and the check for a leader.
        let waiting = tokio::time::timeout(CALL_TIMEOUT, waiting_reason(channel.clone())).await;
        let waiting = waiting.map_err(|_| no_response())?;
        if let Some(reason) = waiting.clone().filter(|_| endpoints.has_user()) {
            return Err(Obstacle::Waits(reason).into());
        }

        let (login, lacks_leader) = tokio::join!(
            tokio::time::timeout(CALL_TIMEOUT, endpoints.authenticate(channel.clone())),
            tokio::time::timeout(CALL_TIMEOUT, async {
                waiting.is_none() && lacks_leader(channel.clone()).await
            }),
        );
        let authenticated = match login {
            Ok(Err(failure)) if failure.may_be_caused_by_tls() => {
                return Err(Failure::failed(format!(
                    "{address} closed the connection ({failure}); a member does that at its limit of connections, \
                     and logs it; if it is a proxy, pass the members in --endpoints"
                )));
            }
            Ok(result) => result?,
            Err(_) if lacks_leader == Ok(true) => return Err(Obstacle::NoLeader.into()),
            Err(_) => return Err(no_response()),
        };

        let mut maintenance = MaintenanceClient::new(authenticated.clone());
        let mut cluster = ClusterClient::new(authenticated);
        let (status, members, health) = tokio::join!(
            tokio::time::timeout(CALL_TIMEOUT, maintenance.status(StatusRequest {})),
            tokio::time::timeout(
                CALL_TIMEOUT,
                cluster.member_list(MemberListRequest { linearizable: false })
            ),
            fetch_health(channel),
        );

        let Ok(status_result) = status else { return Err(no_response()) };
        let status = status_result.map_err(|error| match error.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled => no_response(),
            _ if error.message() == tenure_proto::EtcdError::UserEmpty.text() => {
                Failure::failed("authentication is required: pass --user, or --cert and --key")
            }
            _ => Failure::of_call(&error, format!("{address}: {}", error.message())),
        })?;
        let member_list = members.ok().and_then(Result::ok);

        // The member may have begun to serve since the first query.
        let waiting = status
            .metadata()
            .get("tenure-waiting")
            .and_then(|reason| reason.to_str().ok())
            .map(str::to_owned);
        Ok(Report {
            address: address.to_owned(),
            waiting,
            status: status.into_inner(),
            health,
            members: member_list.map(|list| list.into_inner().members).unwrap_or_default(),
        })
    }

    /// Makes a linearizable read that any user may make, which succeeds only if a quorum responds.
    pub async fn confirm(&self, endpoints: &Endpoints) -> Option<()> {
        let mut cluster = ClusterClient::new(endpoints.connect_to(&self.address).await.ok()?);
        cluster.member_list(MemberListRequest { linearizable: true }).await.ok().map(drop)
    }

    /// Returns whether the member knows no leader, or cannot reach the one that it knows.
    pub fn is_cut_off(&self) -> bool {
        self.status.leader == 0 || self.health().is_some_and(|health| health.leader_unreachable)
    }

    pub fn health(&self) -> Option<&MemberStatus> {
        self.health.as_ref().ok()
    }

    /// Returns whether the member reports a missing connection to `other`.
    pub fn lacks_connection(&self, other: &Report) -> bool {
        let mut members = self.health.iter().flat_map(|health| &health.members);
        members.any(|member| member.id == other.member_id() && !member.connected)
    }

    pub fn cluster_id(&self) -> u64 {
        self.status.header.as_ref().map_or(0, |header| header.cluster_id)
    }

    pub fn member_id(&self) -> u64 {
        self.status.header.as_ref().map_or(0, |header| header.member_id)
    }

    /// Returns the report with the newest member list: that of the member that has applied the
    /// most, preferably among those that serve. Ignores members that have no cluster yet.
    pub fn with_newest_list<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<&'a Report> {
        let with_list = reports.filter(|report| report.cluster_id() != 0 && !report.members.is_empty());
        with_list.max_by_key(|report| (report.waiting.is_none(), report.status.raft_applied_index))
    }

    /// Returns the report of a member of cluster 1 that has applied 100 entries.
    #[cfg(test)]
    pub fn example(member_id: u64, leader: u64, listed: &[u64]) -> Report {
        let header = etcdserverpb::ResponseHeader { cluster_id: 1, member_id, ..Default::default() };
        Report {
            address: format!("host{member_id}"),
            status: StatusResponse {
                header: Some(header),
                leader,
                raft_applied_index: 100,
                ..Default::default()
            },
            waiting: None,
            health: Err("not read".to_owned()),
            members: listed.iter().map(|&id| etcdserverpb::Member { id, ..Default::default() }).collect(),
        }
    }
}

/// Reads a member's typed status, which needs no login.
pub async fn fetch_health(channel: Channel) -> Result<MemberStatus, String> {
    let fetch = async {
        let mut problems = ProblemsClient::new(channel.clone());
        match tokio::time::timeout(EARLIER_AFTER, problems.status(MemberStatusRequest {})).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            _ => earlier::fetch_status(channel).await,
        }
    };
    tokio::time::timeout(CALL_TIMEOUT, fetch).await.map_err(|_| "the request timed out")?
}

/// Connects to `address` and reads the typed status there.
pub async fn health_at(endpoints: &Endpoints, address: &str) -> Option<MemberStatus> {
    fetch_health(endpoints.open_channel(address).await.ok()?).await.ok()
}
