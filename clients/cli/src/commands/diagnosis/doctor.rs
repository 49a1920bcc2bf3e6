//! The subcommand `doctor`, which examines all members and prints each problem with its remedy.

mod checks;
mod endpoints;
mod files;
mod identity;
mod jobs;
mod metrics;
mod report;
mod splits;
mod summary;
mod survey;

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use serde_json::{Value, json};

use self::checks::{Finding, Thresholds};
use self::report::Report;
use self::summary::Summary;
use self::survey::{Member, Overview};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Format, escape};

const HELP: &str = "\
Reads the status and the metrics of every member, also without a quorum, and changes nothing. The
JSON output includes the members' figures but no keys or values, so it can go into a bug report.
Overdue and failed jobs are findings too, with their names if the user may read all jobs.
Shows the origin and the number of keys of each cluster that it finds, and judges each by itself.

Exits with 0 if there are no findings, with 1 if there are, and with 3 if no member is reachable.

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
const ADDRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args)]
#[command(after_help = HELP)]
pub struct Doctor {
    #[command(flatten)]
    thresholds: Thresholds,
    /// Do not report overdue or failed jobs
    #[arg(long)]
    ignore_jobs: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Doctor {
    /// Examines the cluster and prints the findings. Fails if there is any, even a warning.
    pub async fn run(self) -> Result<(), Failure> {
        let overview = Overview::collect(&self.endpoints).await?;
        let findings = self.examine(&overview).await;
        let clusters = overview.clusters.iter().filter(|survey| !survey.members.is_empty());

        match self.output {
            Format::Table => {
                output::print_line(&format_report(&overview, &findings))?;
                for survey in clusters {
                    output::print_line(&escape(&Summary::new(survey).to_string()))?;
                }
            }
            Format::Json => {
                let members = clusters.clone().flat_map(|survey| {
                    survey.members.iter().map(|member| member_json(member, survey.cluster_id))
                });
                output::print_json(&json!({
                    "clusters": clusters.map(|survey| Summary::new(survey).to_json()).collect::<Value>(),
                    "members": members.collect::<Value>(),
                    "findings": findings.iter().map(finding_json).collect::<Value>(),
                }))?;
            }
        }

        match findings.len() {
            0 => Ok(()),
            1 => Err(Failure::failed("found 1 problem")),
            count => Err(Failure::failed(format!("found {count} problems"))),
        }
    }

    /// Returns all findings, errors first. Among several clusters, each finding names its own.
    async fn examine(&self, overview: &Overview) -> Vec<Finding> {
        let is_one_cluster = overview.clusters.len() == 1;
        let mut all = endpoints::examine(overview);

        for survey in &overview.clusters {
            let mut findings = checks::run(survey, &self.thresholds);
            findings.extend(identity::examine(survey));
            findings.extend(files::examine(survey));
            if !self.ignore_jobs {
                findings.extend(jobs::examine(is_one_cluster.then_some(&self.endpoints), survey).await);
            }

            for mut finding in findings {
                if !is_one_cluster {
                    finding.problem = format!("in cluster {:x}, {}", survey.cluster_id, finding.problem);
                }
                if !overview.splits.is_empty() && MEMBERSHIP_FINDINGS.contains(&finding.code) {
                    finding.remedy =
                        "first resolve the split; until then, start or change no member".to_owned();
                }
                all.push(finding);
            }
        }

        // The loss of the quorum explains why members wait, so it comes before them.
        all.sort_by_key(|finding| (finding.severity, finding.code == "member-waiting"));
        all
    }
}

/// Describes each member that a new one would call at an outdated address, with the remedy. Returns
/// nothing if the members do not respond in time.
pub async fn find_stale_addresses(endpoints: &Endpoints) -> Vec<String> {
    let Ok(Ok(overview)) = tokio::time::timeout(ADDRESS_CHECK_TIMEOUT, Overview::collect(endpoints)).await
    else {
        return Vec::new();
    };

    let findings = overview.clusters.iter().flat_map(identity::stale_addresses);
    findings.map(|finding| escape(&format!("{}; {}", finding.problem, finding.remedy))).collect()
}

/// Describes each sign that the members at `addresses` do not form one cluster.
pub async fn find_splits(endpoints: &Endpoints, addresses: &[String]) -> Vec<String> {
    let results = join_all(addresses.iter().map(|address| Report::fetch(endpoints, address))).await;
    let splits = splits::confirm(endpoints, results.into_iter().flatten().collect()).await;
    splits.into_iter().map(|split| split.problem).collect()
}

fn format_report(overview: &Overview, findings: &[Finding]) -> String {
    if let ([survey], []) = (&overview.clusters[..], findings) {
        let tolerated = survey.tolerated_failures();
        let disk_use = files::describe_largest(survey).map(|line| format!("\n{line}")).unwrap_or_default();
        return format!(
            "no problems found (members: {}, failures tolerated: {tolerated}){disk_use}",
            survey.members.len()
        );
    }

    let paragraphs = findings.iter().map(|finding| {
        let Finding { severity, code, problem, remedy } = finding;
        format!("{} [{code}]: {}\n  remedy: {}", severity.name(), escape(problem), escape(remedy))
    });
    paragraphs.collect::<Vec<_>>().join("\n\n") + "\n"
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "code": finding.code,
        "severity": finding.severity.name(),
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
        "voter": member.is_voter,
        "endpoint": report.map(|report| &report.address),
        "error": member.report.as_ref().err(),
        "metrics": report.and_then(|report| report.metrics.as_ref().ok()).map(metrics::Metrics::to_json),
    })
}
