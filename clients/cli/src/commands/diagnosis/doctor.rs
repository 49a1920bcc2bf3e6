//! The subcommand `doctor`, which examines all members and prints each problem with its remedy.

mod checks;
mod earlier;
mod endpoints;
mod load;
mod overview;
mod problems;
mod report;
mod splits;
mod summary;
mod text;
mod verdict;

use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use serde_json::{Value, json};
use tenure_problems::{Code, members};
use tenure_proto::tenure::v1::MemberStatus;

use self::checks::{Finding, Thresholds};
use self::overview::{Member, Overview};
use self::problems::Listed;
use self::report::Report;
use self::splits::{POLL_INTERVAL, SETTLING_TIME};
use self::summary::Summary;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Format, Output, escape};

const HELP: &str = "\
Says whether the cluster serves, and then lists the problems, causes before their effects. Reads the
status of every member, also without a quorum, and changes nothing. The JSON output has every
problem and the members' figures, but no keys or values, so it can go into a bug report.
Overdue and failed jobs are findings too, with their names if the user may read all jobs.
Shows root the busiest clients and the largest prefixes, except in JSON.
Shows the origin and the number of keys of each cluster that it finds, and judges each by itself.

Exits with 0 if there are no findings, with 1 if there are, and with 3 if no member is reachable.
Every error of the cluster is a finding, and so is a member that could not be checked. The problems
of applications, such as a service that is down, change the exit code only with --strict.

Examples:
  tenure doctor
  tenure doctor --max-backup-age 2h -o json";

/// Findings whose usual remedy starts or changes members. During a split, that could give the wrong
/// side a quorum, or discard the right side's data.
const MEMBERSHIP_FINDINGS: [&str; 7] = [
    "no-quorum",
    "no-leader",
    "member-unreachable",
    "member-unstarted",
    "even-voters",
    "stale-peer-urls",
    "stale-initial-cluster",
];
/// Time by which the check of addresses may delay another subcommand.
const ADDRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Args)]
#[command(after_help = HELP)]
pub struct Doctor {
    #[command(flatten)]
    thresholds: Thresholds,
    /// Also exit with 1 if the members list a problem, or if their list is incomplete
    #[arg(long)]
    strict: bool,
    /// Do not report late, overdue or failed jobs
    #[arg(long)]
    ignore_jobs: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Doctor {
    /// Examines the cluster and prints the findings. Fails if there is any, even a warning.
    pub async fn run(self) -> Result<(), Failure> {
        let (overview, mut lists) = self.collect().await?;
        let of_members = lists.iter().map(Listed::of_members).collect();

        // Which cluster's applications count is unknown.
        let mut listed = match (lists.pop(), &overview.clusters[..]) {
            (Some(listed), [cluster]) if cluster.reports().next().is_some() => listed,
            _ => Listed::lacking("the endpoints do not lead to one serving cluster"),
        };
        listed.problems.retain(|problem| !(self.ignore_jobs && problem.kind == "job"));
        let (findings, others) = self.examine(&overview, of_members, &listed);
        let clusters = overview.clusters.iter().filter(|cluster| !cluster.members.is_empty());

        match self.output.format {
            Format::Table => {
                output::print_line(&format_report(&overview, &findings, &others, &listed))?;
                if listed.is_restricted {
                    output::print_line("only what this user may read was examined")?;
                }
                for cluster in clusters {
                    output::print_line(&escape(&Summary::new(cluster).to_string()))?;
                }
                listed.load.lines().iter().try_for_each(|line| output::print_line(line))?;
            }
            Format::Json => {
                let members = clusters.clone().flat_map(|cluster| {
                    cluster.members.iter().map(|member| member_json(member, cluster.cluster_id))
                });
                output::print_json(&json!({
                    "serves": verdict::serves(&overview),
                    "clusters": clusters.map(|cluster| Summary::new(cluster).to_json()).collect::<Value>(),
                    "members": members.collect::<Value>(),
                    "findings": findings.iter().map(finding_json).collect::<Value>(),
                    "problems": listed.problems.iter().map(output::problems::to_json).collect::<Value>(),
                    "incomplete": listed.incomplete,
                    "restricted": listed.is_restricted,
                }))?;
            }
        }

        let counts_all = self.strict || !findings.is_empty();
        match findings.len() + if counts_all { others.len() } else { 0 } {
            0 if self.strict && !listed.incomplete.is_empty() => {
                Err(Failure::failed("the check is incomplete"))
            }
            0 => Ok(()),
            1 => Err(Failure::failed("found 1 problem")),
            count => Err(Failure::failed(format!("found {count} problems"))),
        }
    }

    /// Returns the clusters and their problems. The others need a moment to reconnect to a member that
    /// has just started, so in a cluster that serves, a broken link counts only if it lasts.
    async fn collect(&self) -> Result<(Overview, Vec<Listed>), Failure> {
        let deadline = Instant::now() + SETTLING_TIME;
        loop {
            let mut overview = Overview::collect_confirmed(&self.endpoints).await?;
            let collect = |cluster| Listed::collect(&self.endpoints, cluster, self.thresholds.limits());
            let lists = join_all(overview.clusters.iter().map(collect)).await;

            let mut clusters = overview.clusters.iter().zip(&lists);
            let may_heal =
                clusters.any(|(cluster, list)| cluster.is_confirmed() && list.has_broken_link(cluster));
            if !may_heal || Instant::now() >= deadline {
                // For its list, each member has examined its disks and jobs, and tried its missing connections.
                overview.refresh_health(&self.endpoints).await;
                return Ok((overview, lists));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns all findings, errors first, and the other problems. Among several clusters, each
    /// finding names its own.
    fn examine(
        &self,
        overview: &Overview,
        of_members: Vec<Vec<Finding>>,
        listed: &Listed,
    ) -> (Vec<Finding>, Vec<Finding>) {
        let is_one_cluster = overview.clusters.len() == 1;
        let mut all = endpoints::examine(overview);
        let mut others = Vec::new();

        for (cluster, of_members) in overview.clusters.iter().zip(of_members) {
            let mut findings = checks::run(cluster, of_members);
            let (derived, remaining) = listed.split(cluster, self.ignore_jobs);
            findings.extend(derived);
            others.extend(remaining);

            for mut finding in findings {
                if !is_one_cluster {
                    finding.problem = format!("in cluster {:x}, {}", cluster.cluster_id, finding.problem);
                    finding.predicate = None;
                }
                if !overview.splits.is_empty() && MEMBERSHIP_FINDINGS.contains(&&*finding.code) {
                    finding.remedy =
                        "first resolve the split; until then, start or change no member".to_owned();
                    finding.general_remedy = None;
                }
                all.push(finding);
            }
        }

        listed.load.explain(&mut all);
        // The loss of the quorum explains why members wait, so it comes before them.
        all.sort_by_key(|finding| (finding.severity, finding.code == "member-waiting"));
        (all, others)
    }
}

/// Describes each member that a new one would call at an outdated address, with the remedy. Returns
/// nothing if the members do not respond in time.
pub async fn find_stale_addresses(endpoints: &Endpoints) -> Vec<String> {
    let problems = async {
        let overview = Overview::collect(endpoints).await.ok()?;
        Some(Listed::collect(endpoints, overview.clusters.first()?, members::LIMITS).await.problems)
    };
    let problems =
        tokio::time::timeout(ADDRESS_CHECK_TIMEOUT, problems).await.ok().flatten().unwrap_or_default();
    let stale = problems.iter().filter(|problem| problem.code == Code::StalePeerUrls.as_str());
    stale.map(|problem| escape(&format!("{}; {}", problem.message, problem.remedy))).collect()
}

/// Describes each sign that the members at `addresses` do not form one cluster.
pub async fn find_splits(endpoints: &Endpoints, addresses: &[String]) -> Vec<String> {
    let results = join_all(addresses.iter().map(|address| Report::fetch(endpoints, address))).await;
    let splits = splits::confirm(endpoints, results.into_iter().flatten().collect()).await;
    splits.into_iter().map(|split| split.problem).collect()
}

fn format_report(overview: &Overview, findings: &[Finding], others: &[Finding], listed: &Listed) -> String {
    let verdict = verdict::describe(overview).iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n");
    let mut paragraphs = text::paragraphs(findings.iter().chain(others));
    paragraphs.extend(text::aliases(&listed.problems));
    if !listed.incomplete.is_empty() {
        paragraphs.push(text::gaps(&listed.incomplete));
    }
    if findings.is_empty() && !others.is_empty() {
        paragraphs.push("these problems change the exit code only with --strict".to_owned());
    }

    if let ([cluster], []) = (&overview.clusters[..], &paragraphs[..]) {
        let tolerated = cluster.tolerated_failures();
        let disk_use =
            summary::describe_disk_use(cluster).map(|line| format!("\n{line}")).unwrap_or_default();
        return format!(
            "{verdict}\nno problems found (members: {}, failures tolerated: {tolerated}){disk_use}",
            cluster.members.len()
        );
    }

    format!("{verdict}\n\n{}\n", paragraphs.join("\n\n"))
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "code": finding.code,
        "severity": finding.severity.as_str(),
        "problem": finding.problem,
        "remedy": finding.remedy,
    })
}

fn member_json(member: &Member, cluster_id: u64) -> Value {
    let report = member.report.as_ref().ok();
    json!({
        "id": format!("{:x}", member.id),
        "cluster": format!("{cluster_id:x}"),
        "name": member.name,
        "voter": !member.is_learner,
        "endpoint": report.map(|report| &report.address),
        "error": member.report.as_ref().err().map(|absence| &absence.reason),
        "figures": report.and_then(Report::health).map(figures_json),
    })
}

fn figures_json(health: &MemberStatus) -> Value {
    json!({
        "version": health.version,
        "startedUnixMs": health.started_unix_ms,
        "featureLevel": health.level,
        "hasLeader": health.has_leader,
        "keys": health.keys,
        "dataBytes": health.data_bytes,
        "quotaBytes": health.quota_bytes,
        "fileBytes": health.file_bytes,
        "diskWaitMs": health.disk_wait_ms,
    })
}
