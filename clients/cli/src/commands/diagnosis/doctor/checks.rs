//! Turns the state of a cluster into the findings that no member can make.

use std::time::Duration;

use clap::Args;
use tenure_problems::{Code, Kind, Severity, shell_word};
use tenure_proto::tenure::v1::{Problem, ProblemLimits};
use tenure_state::Revision;
use tenure_state::raise::{self, Skip};

use super::overview::{Absence, Cause, Cluster, Member, State};
use super::verdict;
use crate::duration::{self, now_unix_ms};

/// The remedy for members that run, but do not reach each other.
pub const CHECK_LINKS: &str = "check that no firewall blocks the peer ports, that the peer URLs are right, and \
    that the members accept each other's certificates; their logs name the cause";

#[derive(Args)]
pub struct Thresholds {
    /// Maximum number of log entries by which a member may lag behind the leader
    #[arg(long, value_name = "ENTRIES", default_value_t = 5000)]
    max_lag: u64,
    /// Maximum average duration of an fsync
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = duration::parse)]
    max_fsync: Duration,
    /// Minimum free space on a disk that is more than 80 % full; 0 disables this check
    #[arg(long, value_name = "SIZE", default_value = "10GiB", value_parser = tenure_units::parse_bytes)]
    min_disk_space: u64,
    /// Maximum age of the latest backup; 0 disables this check
    #[arg(long, value_name = "DURATION", default_value = "26h", value_parser = duration::parse)]
    max_backup_age: Duration,
    /// Minimum remaining validity of certificates
    #[arg(long, value_name = "DURATION", default_value = "720h", value_parser = duration::parse)]
    min_validity: Duration,
}

impl Thresholds {
    pub fn limits(&self) -> ProblemLimits {
        ProblemLimits {
            max_lag: self.max_lag,
            max_fsync_us: self.max_fsync.as_micros().try_into().unwrap_or(u64::MAX),
            min_disk_space: self.min_disk_space,
            max_backup_age_s: self.max_backup_age.as_secs_f64().ceil() as u64,
            min_validity_s: self.min_validity.as_secs_f64().ceil() as u64,
        }
    }
}

#[derive(Clone)]
pub struct Finding {
    pub severity: Severity,
    /// A stable name for scripts. docs/troubleshooting.md lists them.
    pub code: String,
    pub problem: String,
    pub remedy: String,
    /// The rest of `problem`, if that starts with a named subject.
    pub predicate: Option<String>,
    /// `remedy` with `NAME` for the subject's name. `None` if it is the same for all subjects.
    pub general_remedy: Option<String>,
    /// The kind and the name of the subject, as in a [`Problem`]. The cluster's name is empty.
    pub kind: String,
    pub name: String,
    /// 0 if unknown.
    pub since_unix_ms: i64,
}

pub fn error(code: &str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding {
        severity: Severity::Error,
        code: code.to_owned(),
        problem,
        remedy: remedy.into(),
        predicate: None,
        general_remedy: None,
        kind: Kind::Cluster.as_str().to_owned(),
        name: String::new(),
        since_unix_ms: 0,
    }
}

pub fn warning(code: &str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding { severity: Severity::Warning, ..error(code, problem, remedy) }
}

/// `remedy` has `{}` for the member's name.
fn member_error(code: &str, member: &Member, predicate: &str, remedy: &str) -> Finding {
    let name = member.label();
    let finding = error(code, format!("member {name} {predicate}"), remedy.replace("{}", &shell_word(&name)));
    Finding {
        kind: Kind::Member.as_str().to_owned(),
        name,
        predicate: Some(predicate.to_owned()),
        general_remedy: Some(remedy.replace("{}", "NAME")),
        ..finding
    }
}

impl From<Problem> for Finding {
    fn from(problem: Problem) -> Finding {
        let is_error = problem.severity == Severity::Error.as_str();
        Finding {
            severity: if is_error { Severity::Error } else { Severity::Warning },
            code: problem.code,
            problem: problem.message,
            remedy: problem.remedy,
            predicate: (!problem.name.is_empty()).then_some(problem.predicate),
            general_remedy: Some(problem.general_remedy),
            kind: problem.kind,
            name: problem.name,
            since_unix_ms: problem.since_unix_ms,
        }
    }
}

pub fn is_of_cluster(kind: &str) -> bool {
    matches!(kind, "cluster" | "member")
}

/// Returns the findings about one cluster, with those that its members have `listed`.
pub fn run(cluster: &Cluster, listed: Vec<Finding>) -> Vec<Finding> {
    // The members that a recovery has left behind lack the others by intention.
    let mut findings = missing_leader(cluster);
    findings.extend(missing_members(cluster).filter(|_| cluster.state != State::Replaced));
    findings.extend(listed);
    findings.extend(held_level(cluster));
    if findings.iter().all(|finding| finding.code != Code::RevisionAhead.as_str()) {
        findings.extend(revision_ahead(cluster, now_unix_ms().unsigned_abs()));
    }
    findings.extend(missing_health(cluster));
    findings
}

/// Reports the loss of the quorum, or else each running member that cannot reach a leader.
fn missing_leader(cluster: &Cluster) -> Vec<Finding> {
    if matches!(cluster.state, State::Starting | State::Leaderless)
        && cluster.responding_voters() < cluster.quorum()
    {
        return vec![missing_quorum(cluster)];
    }

    let cut_off = cluster.members.iter().filter(|member| match &member.report {
        Ok(report) => !member.is_waiting() && report.is_cut_off(),
        Err(absence) => absence.cause == Cause::LacksLeader,
    });
    let predicate = "is running but has no connection to a leader";
    let mut findings: Vec<_> =
        cut_off.map(|member| member_error("no-leader", member, predicate, CHECK_LINKS)).collect();

    if !cluster.is_confirmed() && cluster.working_voters().next().is_some() {
        findings.push(error(
            "no-quorum",
            "the cluster has a leader, but no quorum has confirmed a read".to_owned(),
            "run `tenure doctor` again, because the leader may just have failed; if this lasts, check the \
             members' disks and links",
        ));
    }
    findings
}

fn missing_quorum(cluster: &Cluster) -> Finding {
    const START: &str = "start the other members, unless a recovery has replaced this cluster; if their data \
        is permanently lost, follow docs/operations/recovery.md";
    let remedy = match cluster.headcount {
        // Members without a cluster are being founded or recovered, and must not be forced.
        _ if cluster.state == State::Starting => {
            "see what the members wait for, in the findings `member-waiting`".to_owned()
        }
        Some(count) if count.responding == count.known => CHECK_LINKS.to_owned(),
        Some(_) => format!("if most voters run, {CHECK_LINKS}; otherwise {START}"),
        None => START.to_owned(),
    };

    let cause = if cluster.headcount.is_some() && cluster.state != State::Starting {
        "the members cannot be listed, because a login needs a leader or only learners respond".to_owned()
    } else {
        verdict::outage(cluster).unwrap_or_default()
    };
    let scope = if cluster.is_inconclusive() { " at these endpoints" } else { "" };
    error("no-quorum", format!("the cluster has no leader{scope}: {cause}"), remedy)
}

/// Reports each member that has started once, but gives no status.
fn missing_members(cluster: &Cluster) -> impl Iterator<Item = Finding> {
    let started = cluster.members.iter().filter(|member| !member.name.is_empty());
    started.filter_map(|member| {
        let Absence { cause, reason } = member.report.as_ref().err()?;
        if matches!(cause, Cause::Waits | Cause::LacksLeader) {
            return None;
        }
        if *cause == Cause::Refuses {
            let predicate = format!("is running, but cannot be queried: {reason}");
            let remedy = "check the credentials and the certificates of both sides, and read its log";
            return Some(member_error("member-unreachable", member, &predicate, remedy));
        }

        if cluster.has_hidden_voters() {
            let remedy = "it may be running, since the cluster has a quorum; run this command where its client \
                URL is reachable, or check its --advertise-client-urls, or add its address to --endpoints";
            return Some(member_error("member-unreachable", member, &format!("is unreachable: {reason}"), remedy));
        }

        // A replacement needs a quorum, and emptying a directory without one can destroy the last copy.
        let if_lost = if cluster.is_confirmed() && cluster.responding_voters() >= cluster.quorum() {
            "run `tenure member replace {}` first"
        } else {
            "see docs/operations/recovery.md"
        };
        let remedy = format!(
            "start it, or resume it; if it has lost its data, {if_lost}; if it is running, check its \
             --advertise-client-urls or add its address to --endpoints"
        );

        let tolerated = cluster.tolerated_failures();
        let predicate = format!("is unreachable: {reason}; further failures tolerated: {tolerated}");
        Some(member_error("member-unreachable", member, &predicate, &remedy))
    })
}

/// Reports a revision that is ahead of this host's clock. The members miss that while theirs are ahead too.
fn revision_ahead(cluster: &Cluster, now_ms: u64) -> Option<Finding> {
    let revisions = cluster.reports().filter_map(|(_, report)| Some(report.status.header.as_ref()?.revision));
    let revision = revisions
        .max()
        .filter(|revision| raise::is_ahead_of_clock(Revision(*revision), now_ms, Skip::Clock))?;
    Some(tenure_problems::revision_ahead(revision).to_message().into())
}

/// Reports the members whose `--max-feature-level` keeps the cluster below the level they support.
/// That is intended, so it is only a reminder for the end of an upgrade, and not a problem.
fn held_level(cluster: &Cluster) -> Option<Finding> {
    let limited = cluster.reports().filter(|(_, report)| {
        report.health().is_some_and(|health| health.level.max(health.level_limit) < health.level_supported)
    });
    let names: Vec<String> = limited.map(|(member, _)| member.label()).collect();

    (!names.is_empty()).then(|| {
        warning(
            "feature-level-held",
            format!("--max-feature-level on {} keeps the newest features disabled", names.join(", ")),
            "once you no longer need to roll back, remove the flag and restart these members one at a time",
        )
    })
}

/// Reports each responding member whose typed status could not be read, so that some checks skip it.
fn missing_health(cluster: &Cluster) -> impl Iterator<Item = Finding> {
    cluster.reports().filter_map(|(member, report)| {
        let reason = report.health.as_ref().err()?;
        Some(warning(
            "no-metrics",
            format!(
                "the disk, version and certificates of member {} were not checked: cannot read its status at {}: \
                 {reason}",
                member.label(),
                report.address
            ),
            "pass the address of the Tenure member itself in --endpoints, not that of a gRPC proxy",
        ))
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::commands::diagnosis::doctor::report::Report;

    fn cluster_of(report: Report) -> Cluster {
        let member = Member {
            id: 1,
            name: "m1".to_owned(),
            peer_urls: Vec::new(),
            is_learner: false,
            report: Ok(report),
        };
        Cluster { members: vec![member], ..Cluster::default() }
    }

    #[test]
    fn flags_default_to_the_limits_of_the_server() {
        let matches = Thresholds::augment_args(clap::Command::new("doctor")).get_matches_from(["doctor"]);
        assert_eq!(
            Thresholds::from_arg_matches(&matches).unwrap().limits(),
            tenure_problems::members::LIMITS
        );
    }

    #[test]
    fn revision_is_compared_with_the_clock_of_its_scale() {
        // 2027-01-01 in milliseconds since 1970, and in ticks.
        const NOW_MS: u64 = 1_798_761_600_000;
        const TICK: i64 = 3_153_600_000_000;
        let is_ahead = |revision: i64, now_ms: u64| {
            let mut report = Report::example(1, 1, &[1]);
            report.status.header.as_mut().unwrap().revision = revision;
            revision_ahead(&cluster_of(report), now_ms).is_some()
        };

        let microsecond = NOW_MS as i64 * 1_000;
        for revision in [5, TICK, TICK + 100_000, microsecond] {
            assert!(!is_ahead(revision, NOW_MS), "{revision}");
        }
        for revision in [TICK + 100_000_000, 500_000_000_000_000, microsecond + 1_000_000_000] {
            assert!(is_ahead(revision, NOW_MS), "{revision}");
        }
        assert!(!is_ahead(1_000_000_005, 0));
    }
}
