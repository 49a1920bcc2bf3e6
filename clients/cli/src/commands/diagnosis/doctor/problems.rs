//! Fetches and merges the members' lists of problems, and derives findings from them.

use std::collections::BTreeSet;

use futures::future::join_all;
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_problems::{self as rules, Code, members};
use tenure_proto::tenure::v1::{ListProblemsRequest, ListProblemsResponse, Problem, ProblemLimits};

use super::checks::{CHECK_LINKS, Finding, is_of_cluster, warning};
use super::load::Load;
use super::overview::{Cluster, Member};
use super::report::{CALL_TIMEOUT, Report};
use super::{earlier, text};
use crate::connection::Endpoints;

/// The problems that can keep a member from serving, with a predicate for each.
const OBSTACLES: [(Code, &str); 3] = [
    (Code::CertificateExpiry, "has a certificate that has expired or soon will"),
    (Code::StalePeerUrls, "is called at other URLs than its --initial-advertise-peer-urls"),
    (Code::ForeignCluster, "has just been called by another cluster, so both may grant the same locks"),
];

#[derive(Default)]
pub struct Listed {
    pub problems: Vec<Problem>,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<String>,
    /// The user may not read all subjects.
    pub is_restricted: bool,
    pub load: Load,
    /// The members that serve, but have not checked themselves and their links.
    unchecked: Vec<Finding>,
}

impl Listed {
    pub fn lacking(reason: &str) -> Listed {
        Listed { incomplete: vec![reason.to_owned()], ..Listed::default() }
    }

    /// Collects the problems of one cluster.
    pub async fn collect(endpoints: &Endpoints, cluster: &Cluster, limits: ProblemLimits) -> Listed {
        let mut listed = Listed::default();
        listed.add_members(endpoints, cluster, limits).await;

        // The others do not learn the facts of a member that they call at a stale URL.
        if listed.problems.iter().any(|problem| problem.code == Code::StalePeerUrls.as_str()) {
            listed.problems.retain(|problem| problem.code != Code::StaleInitialCluster.as_str());
        }
        listed.problems.sort_by_key(|problem| problem.severity != "error");
        listed
    }

    /// Takes the whole list from the most current member, and from the others what only they can see.
    async fn add_members(&mut self, endpoints: &Endpoints, cluster: &Cluster, limits: ProblemLimits) {
        let mut members: Vec<_> = cluster.members.iter().collect();
        members.sort_by_key(|member| {
            let status = member.report.as_ref().ok().map(|report| &report.status);
            std::cmp::Reverse(status.map(|status| (status.leader == member.id, status.raft_applied_index)))
        });
        let calls = members.iter().enumerate().map(async |(rank, member)| {
            if member.is_waiting() {
                return Err("it does not serve".to_owned());
            }
            let report = member.report.as_ref().map_err(|_| "it cannot be queried")?;
            let request = ListProblemsRequest {
                limits: Some(limits),
                include_prefixes: rank == 0,
                ..Default::default()
            };
            let call = tokio::time::timeout(CALL_TIMEOUT, fetch(endpoints, &report.address, request));
            call.await.map_err(|_| "the request timed out")?
        });

        let mut is_first = true;
        for (member, result) in members.iter().zip(join_all(calls).await) {
            let label = member.label();
            let mut list = match result {
                Ok(list) => list,
                Err(reason) => {
                    let gap = format!("member {label} has not listed its problems: {reason}");
                    // Other findings report a member that does not serve, or has no typed status.
                    if !member.is_waiting()
                        && member.report.as_ref().is_ok_and(|report| report.health.is_ok())
                    {
                        self.unchecked.push(unchecked(gap.clone()));
                    }
                    self.incomplete.push(gap);
                    self.add_new(obstacles(member).collect());
                    continue;
                }
            };
            self.load.add(&label, &mut list);
            if list.member_unchecked {
                self.unchecked.push(unchecked(format!("member {label}: {}", list.incomplete.join("; "))));
            }

            // To a member that is cut off, all others look unreachable, and its member list may be outdated.
            if cluster.is_confirmed() && member.report.as_ref().is_ok_and(Report::is_cut_off) {
                let is_of_others = |problem: &Problem| is_of_member_rules(problem) && problem.name != label;
                list.problems
                    .retain(|one| one.code != Code::MemberUnreachable.as_str() && !is_of_others(one));
            }

            let problems = list.problems.into_iter().filter(|one| is_first || is_of_cluster(&one.kind));
            self.add_new(problems.map(|problem| refine_broken_link(problem, cluster)).collect());
            self.incomplete.extend(list.incomplete.iter().map(|reason| format!("member {label}: {reason}")));
            self.is_restricted |= list.restricted;
            is_first = false;
        }
    }

    /// Adds the problems that no other member has listed.
    fn add_new(&mut self, mut problems: Vec<Problem>) {
        let key = |one: &Problem| (one.code.clone(), one.name.clone(), one.user.clone());
        let known: BTreeSet<_> = self.problems.iter().map(key).collect();
        problems.retain(|new| !known.contains(&key(new)));
        self.problems.append(&mut problems);
    }

    /// Returns whether a member that serves is unreachable for another one.
    pub fn has_broken_link(&self, cluster: &Cluster) -> bool {
        self.problems
            .iter()
            .any(|problem| running_subject(problem, cluster).is_some_and(|one| !one.is_waiting()))
    }

    /// Returns the problems of the members' state and settings, which are all findings.
    pub fn of_members(&self) -> Vec<Finding> {
        self.problems.iter().filter(|one| is_of_member_rules(one)).cloned().map(Finding::from).collect()
    }

    /// Returns the further findings that follow from the lists, and the remaining problems that no
    /// finding covers.
    pub fn split(&self, cluster: &Cluster, ignores_jobs: bool) -> (Vec<Finding>, Vec<Finding>) {
        let mut findings = self.unchecked.clone();
        // Without a leader no job can run, and other findings say why.
        if cluster.has_leader() && !ignores_jobs {
            let leader = cluster.reports().find(|(member, report)| report.status.leader == member.id);
            let health = leader.and_then(|(_, report)| report.health());
            let (overdue, failed) = health.map_or((0, 0), |health| (health.jobs_overdue, health.jobs_failed));
            findings.extend(self.job_finding(Code::JobOverdue, overdue, "overdue jobs"));
            findings.extend(self.job_finding(Code::JobFailed, failed, "failed jobs"));
        }

        let is_covered = |problem: &Problem| match Code::parse(&problem.code) {
            Some(Code::JobOverdue | Code::JobFailed) => cluster.has_leader(),
            Some(code @ (Code::MemberUnreachable | Code::MemberUnhealthy)) => {
                let member = cluster.reports().find(|(member, _)| member.label() == problem.name);
                member.is_none_or(|(member, report)| {
                    member.is_waiting() || code == Code::MemberUnhealthy && report.is_cut_off()
                })
            }
            _ => is_of_member_rules(problem),
        };
        let uncovered = self.problems.iter().filter(|problem| !is_covered(problem));
        let (errors, others): (Vec<_>, _) =
            uncovered.partition(|problem| is_of_cluster(&problem.kind) && problem.severity == "error");
        findings.extend(errors.into_iter().cloned().map(Finding::from));
        (findings, others.into_iter().cloned().map(Finding::from).collect())
    }

    /// Names the jobs with a problem. If the user may read none of them, gives the leader's `count`.
    fn job_finding(&self, code: Code, count: u32, title: &str) -> Option<Finding> {
        let names = self.problems.iter().filter(|one| one.code == code.as_str()).map(|one| &*one.name);
        let mut jobs = text::list(&names.collect::<Vec<_>>());
        if jobs.is_empty() {
            jobs = (count > 0).then(|| format!("{count} in all"))?;
        }

        let remedy = "see `tenure ls jobs`; `tenure why NAME` has the remedy for each job";
        Some(warning(code.as_str(), format!("{title}: {jobs}"), remedy))
    }
}

/// Returns the member that `problem` calls unreachable, if it responds to this command.
fn running_subject<'a>(problem: &Problem, cluster: &'a Cluster) -> Option<&'a Member> {
    let mut members = cluster.reports().map(|(member, _)| member);
    members.find(|member| problem.code == Code::MemberUnreachable.as_str() && member.label() == problem.name)
}

/// Replaces the problem of a member that responds to this command, but not to another member. That
/// one cannot know that it runs.
fn refine_broken_link(problem: Problem, cluster: &Cluster) -> Problem {
    let Some(member) = running_subject(&problem, cluster) else { return problem };
    let predicate =
        format!("is running, but {}; its peer URL is {}", problem.predicate, member.peer_urls.join(","));
    let refined = rules::Problem::new(Code::MemberUnreachable, &problem.name, predicate);
    rules::Problem { remedy: CHECK_LINKS, ..refined }.to_message()
}

/// Returns what the status of a member that lists no problems says about the member itself.
fn obstacles(member: &Member) -> impl Iterator<Item = Problem> {
    let codes = member.report.iter().filter_map(Report::health).flat_map(|health| &health.problem_codes);
    let present =
        OBSTACLES.into_iter().filter(move |(code, _)| codes.clone().any(|own| own == code.as_str()));
    present.map(|(code, predicate)| rules::Problem::new(code, &member.label(), predicate).to_message())
}

fn is_of_member_rules(problem: &Problem) -> bool {
    Code::parse(&problem.code)
        .is_some_and(|code| members::CODES.contains(&code) || code == Code::RevisionAhead)
}

fn unchecked(problem: String) -> Finding {
    warning(
        "member-unchecked",
        problem,
        "run `tenure doctor` again; until it passes, restart no other member",
    )
}

async fn fetch(
    endpoints: &Endpoints,
    address: &str,
    request: ListProblemsRequest,
) -> Result<ListProblemsResponse, String> {
    let channel = endpoints.connect_to(address).await.map_err(|_| "cannot connect or authenticate")?;
    let response = ProblemsClient::new(channel).list(request).await;
    let mut list = response.map_err(|status| status.message().to_owned())?.into_inner();
    list.problems.iter_mut().for_each(earlier::complete);
    Ok(list)
}
