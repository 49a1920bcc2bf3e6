//! Collects the state of all members. Only the login needs a quorum, and each call has a time limit.

use std::time::Duration;

use futures::future::join_all;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::{self, MemberListRequest, StatusRequest, StatusResponse};
use tonic::Code;

use super::metrics::Metrics;
use crate::endpoints::Endpoints;
use crate::failure::Failure;

/// Time limit for each call to a member.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Survey {
    /// Empty if the lack of a leader prevented the login.
    pub members: Vec<Member>,
    /// Addresses in `--endpoints` at which a member of another cluster responds.
    pub foreign_addresses: Vec<String>,
}

pub struct Member {
    pub id: u64,
    /// Empty until the member has started once.
    pub name: String,
    pub is_voter: bool,
    /// The member's state, or the reason why it could not be read.
    pub report: Result<Report, String>,
}

/// The responses at one address.
pub struct Report {
    pub address: String,
    pub status: StatusResponse,
    pub metrics: Result<Metrics, String>,
    /// The members that this one knows. A learner lists none.
    members: Vec<etcdserverpb::Member>,
}

impl Survey {
    /// Queries the configured addresses, then the advertised addresses of the remaining members.
    /// Fails if no endpoint returns the member list, unless the reason is the lack of a leader.
    pub async fn collect(endpoints: &Endpoints) -> Result<Survey, Failure> {
        let results = join_all(endpoints.addresses().map(|address| Report::fetch(endpoints, address))).await;
        let mut reports = Vec::new();
        let mut first_failure = None;
        for result in results {
            match result {
                Ok(report) => reports.push(report),
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }

        // The member that has applied the most has the newest list of members.
        let with_members = reports.iter().filter(|report| !report.members.is_empty());
        let Some(newest) = with_members.max_by_key(|report| report.status.raft_applied_index) else {
            return Survey::without_member_list(endpoints, first_failure).await;
        };

        // Set aside the endpoints of other clusters, then match the reports to the members.
        let cluster_id = newest.cluster_id();
        let listed = newest.members.clone();
        let foreign = reports.extract_if(.., |report| report.cluster_id() != cluster_id);
        let foreign_addresses = foreign.map(|report| report.address).collect();

        let examinations = listed.into_iter().map(|member| {
            let known = reports.extract_if(.., |report| report.member_id() == member.id).next();
            Member::examine(endpoints, member, cluster_id, known)
        });
        let mut members = join_all(examinations).await;
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Survey { members, foreign_addresses })
    }

    /// Returns a survey without members if an endpoint has no leader, which the checks report as a
    /// lost quorum. Otherwise fails, with `first_failure` if there is one.
    async fn without_member_list(
        endpoints: &Endpoints,
        first_failure: Option<Failure>,
    ) -> Result<Survey, Failure> {
        // A login needs a quorum, but the metrics do not.
        let probes = endpoints.addresses().map(|address| is_leaderless(endpoints, address));
        let leaderless = join_all(probes).await;
        if leaderless.contains(&true) {
            return Ok(Survey { members: Vec::new(), foreign_addresses: Vec::new() });
        }

        let no_list = || Failure::failed("no endpoint returned the member list; pass a voter in --endpoints");
        Err(first_failure.unwrap_or_else(no_list))
    }

    /// Returns the members that responded, each with its report.
    pub fn reports(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.members.iter().filter_map(|member| Some((member, member.report.as_ref().ok()?)))
    }

    /// Returns the members whose metrics were read, each with its metrics.
    pub fn metrics(&self) -> impl Iterator<Item = (&Member, &Metrics)> {
        self.reports().filter_map(|(member, report)| Some((member, report.metrics.as_ref().ok()?)))
    }

    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter).count()
    }

    pub fn responding_voters(&self) -> usize {
        self.reports().filter(|(member, _)| member.is_voter).count()
    }

    pub fn quorum(&self) -> usize {
        self.voters() / 2 + 1
    }

    /// Returns how many of the responding voters can fail without the loss of the quorum.
    pub fn tolerated_failures(&self) -> usize {
        self.responding_voters().saturating_sub(self.quorum())
    }
}

/// Returns whether a member responds at `address` and reports that it has no leader.
async fn is_leaderless(endpoints: &Endpoints, address: &str) -> bool {
    let Ok(channel) = endpoints.open_channel(address).await else { return false };
    let metrics = tokio::time::timeout(CALL_TIMEOUT, Metrics::fetch(channel)).await;
    matches!(metrics, Ok(Ok(metrics)) if metrics.value("etcd_server_has_leader") == Some(0.0))
}

impl Member {
    /// Completes a listed member with its report, which is fetched unless it is `known`. Tries the
    /// advertised URLs in order, and keeps the error of the last one if all fail.
    async fn examine(
        endpoints: &Endpoints,
        listed: etcdserverpb::Member,
        cluster_id: u64,
        known: Option<Report>,
    ) -> Member {
        let mut report = known.ok_or_else(|| "it advertises no client URL".to_owned());
        for url in &listed.client_urls {
            if report.is_ok() {
                break;
            }
            report = match Report::fetch(endpoints, url).await {
                Ok(found) if (found.cluster_id(), found.member_id()) == (cluster_id, listed.id) => Ok(found),
                Ok(_) => Err(format!("another member responds at its advertised URL {url}")),
                Err(failure) => Err(endpoints.tls_problem(url).await.unwrap_or_else(|| failure.to_string())),
            };
        }
        Member { id: listed.id, name: listed.name, is_voter: !listed.is_learner, report }
    }

    /// Returns the name, or the ID of a member without one.
    pub fn label(&self) -> String {
        if self.name.is_empty() { format!("{:x}", self.id) } else { self.name.clone() }
    }
}

impl Report {
    /// Queries a member's status, member list and metrics. Only the status is required: a failed
    /// member list is left empty, and a metrics error is stored in the report.
    async fn fetch(endpoints: &Endpoints, address: &str) -> Result<Report, Failure> {
        let no_response = || {
            Failure::unreachable(format!(
                "{address} accepts connections but does not respond: the member is paused, or has not found a \
                 quorum since its start"
            ))
        };
        let channel = endpoints.open_channel(address).await?;
        let authenticated = tokio::time::timeout(CALL_TIMEOUT, endpoints.authenticate(channel.clone())).await;
        let authenticated = authenticated.map_err(|_| no_response())??;

        let mut maintenance = MaintenanceClient::new(authenticated.clone());
        let mut cluster = ClusterClient::new(authenticated);
        let (status, members, metrics) = tokio::join!(
            tokio::time::timeout(CALL_TIMEOUT, maintenance.status(StatusRequest {})),
            tokio::time::timeout(
                CALL_TIMEOUT,
                cluster.member_list(MemberListRequest { linearizable: false })
            ),
            tokio::time::timeout(CALL_TIMEOUT, Metrics::fetch(channel)),
        );

        let Ok(status_result) = status else { return Err(no_response()) };
        let status = status_result.map_err(|error| match error.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled => no_response(),
            _ if error.message().ends_with("user name is empty") => {
                Failure::failed("authentication is required: pass --user, or --cert and --key")
            }
            _ => Failure::failed(format!("{address}: {}", error.message())),
        })?;
        let member_list = members.ok().and_then(Result::ok);

        Ok(Report {
            address: address.to_owned(),
            status: status.into_inner(),
            metrics: metrics.unwrap_or_else(|_| Err("the request timed out".to_owned())),
            members: member_list.map(|list| list.into_inner().members).unwrap_or_default(),
        })
    }

    fn cluster_id(&self) -> u64 {
        self.status.header.as_ref().map_or(0, |header| header.cluster_id)
    }

    fn member_id(&self) -> u64 {
        self.status.header.as_ref().map_or(0, |header| header.member_id)
    }
}
