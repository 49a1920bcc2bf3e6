//! Fetches and merges the members' lists of problems, and derives findings from them.

use futures::future::join_all;
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_proto::tenure::v1::{ListProblemsRequest, ListProblemsResponse, Problem};
use tenure_recipes::problems::{Code, members};

use super::checks::{CHECK_LINKS, Finding, warning};
use super::report::{CALL_TIMEOUT, Report};
use super::survey::{Overview, Survey};
use super::text;
use crate::connection::Endpoints;

#[derive(Default)]
pub struct Listed {
    pub problems: Vec<Problem>,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<String>,
    /// The user may not read all subjects.
    pub is_restricted: bool,
    /// The members that serve, but have not checked themselves and their links.
    unchecked: Vec<Finding>,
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
            if member.is_waiting {
                return Err("it does not serve".to_owned());
            }
            let report = member.report.as_ref().map_err(|_| "it cannot be queried")?;
            let call = tokio::time::timeout(CALL_TIMEOUT, fetch(endpoints, &report.address));
            call.await.map_err(|_| "the request timed out")?
        });

        let mut is_first = true;
        for (member, result) in members.iter().zip(join_all(calls).await) {
            let label = member.label();
            let mut list = match result {
                Ok(list) => list,
                Err(reason) => {
                    let gap = format!("member {label} has not listed its problems: {reason}");
                    // Other findings report a member that does not serve, or has no metrics.
                    if !member.is_waiting && member.report.as_ref().is_ok_and(|report| report.metrics.is_ok())
                    {
                        self.unchecked.push(unchecked(gap.clone()));
                    }
                    self.incomplete.push(gap);
                    continue;
                }
            };
            if list.member_unchecked {
                self.unchecked.push(unchecked(format!("member {label}: {}", list.incomplete.join("; "))));
            }

            // To a member that is cut off, all others look unreachable.
            if survey.is_confirmed && member.report.as_ref().is_ok_and(Report::is_cut_off) {
                list.problems.retain(|problem| problem.code != Code::MemberUnreachable.as_str());
            }

            let is_new = |new: &Problem| {
                !self
                    .problems
                    .iter()
                    .any(|old| old.code == new.code && old.name == new.name && old.user == new.user)
            };
            list.problems.retain(|new| is_first || is_of_cluster(&new.kind) && is_new(new));
            self.problems
                .extend(list.problems.into_iter().map(|problem| refine_broken_link(problem, survey)));
            self.incomplete.extend(list.incomplete.iter().map(|reason| format!("member {label}: {reason}")));
            self.is_restricted |= list.restricted;
            is_first = false;
        }
    }

    /// Returns the findings that follow from the lists, and the remaining problems that no finding
    /// covers.
    pub fn split(
        &self,
        survey: &Survey,
        found: &[Finding],
        ignores_jobs: bool,
    ) -> (Vec<Finding>, Vec<Finding>) {
        let mut findings = self.unchecked.clone();
        // Without a leader no job can run, and other findings say why.
        if survey.has_leader && !ignores_jobs {
            findings.extend(self.job_finding(
                survey,
                Code::JobOverdue,
                "tenure_jobs_overdue",
                "overdue jobs",
            ));
            findings.extend(self.job_finding(survey, Code::JobFailed, "tenure_jobs_failed", "failed jobs"));
        }

        let is_covered = |problem: &Problem| match Code::parse(&problem.code) {
            Some(Code::JobOverdue | Code::JobFailed) => survey.has_leader,
            Some(code @ (Code::MemberUnreachable | Code::MemberUnhealthy)) => {
                let member = survey.reports().find(|(member, _)| member.label() == problem.name);
                member.is_none_or(|(member, report)| {
                    member.is_waiting || code == Code::MemberUnhealthy && report.is_cut_off()
                })
            }
            // The metrics do not name callers.
            _ if problem.user.is_some() => false,
            // Members can tell builds apart that report the same version.
            Some(Code::MixedVersions) => found.iter().any(|finding| finding.code == problem.code),
            code => code.is_some_and(|code| members::CODES.contains(&code)),
        };
        let uncovered = self.problems.iter().filter(|problem| !is_covered(problem));
        let (errors, others): (Vec<_>, _) = uncovered.partition(|problem| {
            is_of_cluster(&problem.kind) && (problem.severity == "error" || problem.user.is_some())
        });
        findings.extend(errors.into_iter().cloned().map(Finding::from));
        (findings, others.into_iter().cloned().map(Finding::from).collect())
    }

    /// Names the jobs with a problem. If the user may read none of them, the metrics give their number.
    fn job_finding(&self, survey: &Survey, code: Code, metric: &str, title: &str) -> Option<Finding> {
        let names = self.problems.iter().filter(|one| one.code == code.as_str()).map(|one| &*one.name);
        let mut jobs = text::list(&names.collect::<Vec<_>>());
        if jobs.is_empty() {
            let (_, leader) = survey.reports().find(|(member, report)| report.status.leader == member.id)?;
            let count = leader.metrics.as_ref().ok()?.value(metric).filter(|count| *count > 0.0)?;
            jobs = format!("{count} in all");
        }

        let remedy = "see `tenure ls jobs`; `tenure why NAME` has the remedy for each job";
        Some(warning(code.as_str(), format!("{title}: {jobs}"), remedy))
    }
}

/// Rewrites the problem of a member that responds to this command, but not to another member. That
/// one cannot know that it runs.
fn refine_broken_link(problem: Problem, survey: &Survey) -> Problem {
    let subject = format!("member {} ", problem.name);
    if problem.code == Code::MemberUnreachable.as_str()
        && let Some((member, _)) = survey.reports().find(|(member, _)| member.label() == problem.name)
        && let Some(predicate) = problem.message.strip_prefix(&subject)
    {
        let urls = member.peer_urls.join(",");
        let (failure, cause) = predicate.split_at(predicate.find(": ").unwrap_or(predicate.len()));
        let message = format!("{subject}is running, but {failure} at its peer URL {urls}{cause}");
        return Problem { message, remedy: CHECK_LINKS.to_owned(), ..problem };
    }
    problem
}

pub fn is_of_cluster(kind: &str) -> bool {
    matches!(kind, "cluster" | "member")
}

fn unchecked(problem: String) -> Finding {
    warning(
        "member-unchecked",
        problem,
        "run `tenure doctor` again; until it passes, restart no other member",
    )
}

async fn fetch(endpoints: &Endpoints, address: &str) -> Result<ListProblemsResponse, String> {
    let channel = endpoints.connect_to(address).await.map_err(|_| "cannot connect or authenticate")?;
    let response = ProblemsClient::new(channel).list(ListProblemsRequest::default()).await;
    Ok(response.map_err(|status| status.message().to_owned())?.into_inner())
}
