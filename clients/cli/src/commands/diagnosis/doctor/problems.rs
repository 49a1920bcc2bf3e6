//! Fetches and merges the members' lists of problems.

use futures::future::join_all;
use serde_json::{Value, json};
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_proto::tenure::v1::{ListProblemsRequest, ListProblemsResponse, Problem};

use super::checks::Finding;
use super::report::CALL_TIMEOUT;
use super::survey::{Overview, Survey};
use crate::connection::Endpoints;

/// Codes that the survey judges by the limits in its flags.
const CONFIGURABLE: [&str; 2] = ["low-disk-space", "certificate-expiry"];

#[derive(Default)]
pub struct Listed {
    pub problems: Vec<Problem>,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<String>,
    /// The user may not read all subjects.
    pub is_restricted: bool,
}

impl Listed {
    pub async fn collect(endpoints: &Endpoints, overview: &Overview) -> Listed {
        let mut listed = Listed::default();
        match &overview.clusters[..] {
            [survey] if survey.reports().next().is_some() => listed.add_members(endpoints, survey).await,
            _ => listed.incomplete.push("the endpoints do not lead to one serving cluster".to_owned()),
        }
        listed.problems.sort_by_key(|problem| problem.severity != "error");
        listed
    }

    /// Takes the whole list from the most current member, and from the others what only they can see.
    async fn add_members(&mut self, endpoints: &Endpoints, survey: &Survey) {
        let mut members: Vec<_> = survey.members.iter().collect();
        members.sort_by_key(|member| {
            let status = member.report.as_ref().ok().map(|report| &report.status);
            std::cmp::Reverse(status.map(|status| (status.leader == member.id, status.raft_applied_index)))
        });
        let calls = members.iter().map(async |member| {
            let report =
                member.report.as_ref().ok().filter(|_| !member.is_waiting).ok_or("it does not serve")?;
            let call = tokio::time::timeout(CALL_TIMEOUT, fetch(endpoints, &report.address));
            call.await.map_err(|_| "the request timed out")?
        });

        let mut is_first = true;
        for (member, result) in members.iter().zip(join_all(calls).await) {
            let label = member.label();
            let mut list = match result {
                Ok(list) => list,
                Err(reason) => {
                    self.incomplete.push(format!("member {label} has not listed its problems: {reason}"));
                    continue;
                }
            };

            let is_new =
                |new: &Problem| !self.problems.iter().any(|old| old.code == new.code && old.name == new.name);
            list.problems.retain(|new| is_first || matches!(&*new.kind, "cluster" | "member") && is_new(new));
            self.problems.extend(list.problems);
            self.incomplete.extend(list.incomplete.iter().map(|reason| format!("member {label}: {reason}")));
            self.is_restricted |= list.restricted;
            is_first = false;
        }
    }

    /// Returns the problems that the survey's own findings do not cover.
    pub fn beyond(&self, findings: &[Finding]) -> Vec<&Problem> {
        let is_covered = |code: &str| {
            let covers = |finding: &Finding| match finding.code {
                "member-unstarted" => code == "member-unreachable",
                "no-quorum" | "no-leader" | "member-lagging" => code == "member-unhealthy",
                own => code == own,
            };
            CONFIGURABLE.contains(&code) || findings.iter().any(covers)
        };
        self.problems.iter().filter(|problem| !is_covered(&problem.code)).collect()
    }
}

async fn fetch(endpoints: &Endpoints, address: &str) -> Result<ListProblemsResponse, String> {
    let channel = endpoints.connect_to(address).await.map_err(|_| "cannot connect or authenticate")?;
    match ProblemsClient::new(channel).list(ListProblemsRequest {}).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Err("its version is too old".to_owned())
        }
        Err(status) => Err(status.message().to_owned()),
    }
}

pub fn to_json(problem: &Problem) -> Value {
    json!({
        "code": problem.code,
        "severity": problem.severity,
        "kind": problem.kind,
        "name": problem.name,
        "problem": problem.message,
        "remedy": problem.remedy,
        "sinceUnixMs": (problem.since_unix_ms != 0).then_some(problem.since_unix_ms),
    })
}
