//! Turns a survey of the cluster into findings. The members' rules are those of the server, with the
//! limits in the flags. Only what a member cannot know is decided here.

use std::time::Duration;

use clap::Args;
use tenure_proto::etcdserverpb::{AlarmMember, AlarmType};
use tenure_proto::tenure::v1::Problem;
use tenure_recipes::problems::{Metrics, Severity, members};
use tenure_state::Revision;
use tenure_state::raise::{self, Skip};

use super::report::Report;
use super::survey::Survey;
use crate::connection::NO_LEADER_FOR_LOGIN;
use crate::duration::{self, now_unix_ms};

/// Time by which this host's clock may be behind the one that raised the revision.
const CLOCK_SKEW_MS: u64 = 60_000;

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
    pub fn limits(&self) -> members::Thresholds {
        members::Thresholds {
            lag_max: self.max_lag,
            fsync_max: self.max_fsync,
            disk_bytes_min: self.min_disk_space,
            backup_age_max: self.max_backup_age,
            validity_min: self.min_validity,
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
}

pub fn error(code: &str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding { severity: Severity::Error, code: code.to_owned(), problem, remedy: remedy.into() }
}

pub fn warning(code: &str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding { severity: Severity::Warning, code: code.to_owned(), problem, remedy: remedy.into() }
}

impl From<Problem> for Finding {
    fn from(Problem { code, severity, message, remedy, .. }: Problem) -> Finding {
        (if severity == Severity::Error.as_str() { error } else { warning })(&code, message, remedy)
    }
}

/// Returns the findings about the health of one cluster.
pub fn run(survey: &Survey, limits: &members::Thresholds) -> Vec<Finding> {
    // The members that a recovery has left behind lack the others by intention.
    let mut findings = missing_leader(survey);
    findings.extend(missing_members(survey).filter(|_| !survey.is_replaced));
    findings.extend(apply_member_rules(survey, limits));
    findings.extend(held_level(survey));
    findings.extend(revision_ahead(survey, now_unix_ms().unsigned_abs()));
    findings.extend(missing_metrics(survey));
    findings
}

pub fn apply_member_rules(survey: &Survey, limits: &members::Thresholds) -> Vec<Finding> {
    let committed = survey.reports().map(|(_, report)| report.status.raft_index).max().unwrap_or(0);
    let facts = survey.members.iter().map(|member| {
        let report = member.report.as_ref().ok();
        members::Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
            lag: report.map_or(0, |report| committed.saturating_sub(report.status.raft_applied_index)),
            metrics: report.map(metrics_of).unwrap_or_default(),
        }
    });

    let errors = survey.reports().flat_map(|(_, report)| &report.status.errors);
    let alarms: Vec<_> = errors.filter_map(|error| parse_alarm(error)).collect();
    let problems = members::examine(&facts.collect::<Vec<_>>(), &alarms, limits, now_unix_ms() as f64 / 1e3);
    problems.iter().map(|problem| problem.to_message().into()).collect()
}

/// Returns a member's metrics, or else those that its status has too.
fn metrics_of(Report { metrics, status, .. }: &Report) -> Metrics {
    let sizes = [
        ("etcd_mvcc_db_total_size_in_bytes", status.db_size),
        ("etcd_server_quota_backend_bytes", status.db_size_quota),
    ];
    metrics
        .clone()
        .unwrap_or_else(|_| Metrics(sizes.map(|(name, bytes)| (name.to_owned(), bytes as f64)).into()))
}

/// Parses an alarm in etcd's form, `memberID:7 alarm:NOSPACE`.
fn parse_alarm(error: &str) -> Option<AlarmMember> {
    let field = |name| error.split_whitespace().find_map(|field| field.strip_prefix(name));
    let member_id = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
    Some(AlarmMember { member_id, alarm: AlarmType::from_str_name(field("alarm:")?)?.into() })
}

/// Reports the loss of the quorum, or else each running member that cannot reach a leader.
fn missing_leader(survey: &Survey) -> Vec<Finding> {
    let responding = survey.responding_voters();
    if !survey.has_leader && !survey.is_replaced && responding < survey.quorum() {
        let cause = match survey.voters() {
            0 if survey.is_starting => "no member serves clients yet".to_owned(),
            0 => "the members cannot be listed, because a login needs a leader or only learners respond"
                .to_owned(),
            voters => {
                format!("{responding} of {voters} voters respond, but a quorum needs {}", survey.quorum())
            }
        };
        // Members without a cluster are being founded or recovered, and must not be forced.
        let remedy = if survey.is_starting {
            "see what the members wait for, in the findings `member-waiting`"
        } else {
            "start the other members, unless a recovery has replaced this cluster; if their data is permanently \
             lost, follow docs/recovery.md"
        };
        return vec![error("no-quorum", format!("the cluster has no leader: {cause}"), remedy)];
    }

    let cut_off = survey.members.iter().filter(|member| match &member.report {
        Ok(report) => !member.is_waiting && is_cut_off(report),
        Err(reason) => reason == NO_LEADER_FOR_LOGIN,
    });
    let findings = cut_off.map(|member| {
        error(
            "no-leader",
            format!("member {} is running but has no connection to a leader", member.label()),
            "check that the members reach each other at the peer URLs in `tenure member ls` and accept \
             each other's certificates; the member's log names the cause",
        )
    });
    findings.collect()
}

/// Returns whether a member knows no leader, or cannot reach the one that it knows.
pub fn is_cut_off(report: &Report) -> bool {
    report.status.leader == 0
        || report.metrics.as_ref().is_ok_and(|metrics| metrics.is_set("tenure_leader_unreachable"))
}

/// Reports each member that has started once, but gives no status.
fn missing_members(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.members.iter().filter(|member| !member.is_waiting && !member.name.is_empty()).filter_map(
        |member| {
            let reason = member.report.as_ref().err().filter(|reason| *reason != NO_LEADER_FOR_LOGIN)?;
            let label = member.label();
            let tolerated = survey.tolerated_failures();

            // A replacement needs a quorum, and emptying a directory without one can destroy the last copy.
            let if_lost = if survey.responding_voters() >= survey.quorum() {
                format!("run `tenure member replace {label}` first")
            } else {
                "see docs/recovery.md".to_owned()
            };
            Some(error(
                "member-unreachable",
                format!("member {label} is unreachable: {reason}; further failures tolerated: {tolerated}"),
                format!(
                    "start it; if it has lost its data, {if_lost}; if it is running, check its \
                 --advertise-client-urls or add its address to --endpoints"
                ),
            ))
        },
    )
}

/// Reports a revision that the next recovery could not exceed with the help of the clock.
fn revision_ahead(survey: &Survey, now_ms: u64) -> Option<Finding> {
    let revisions = survey.reports().filter_map(|(_, report)| Some(report.status.header.as_ref()?.revision));
    let revision = revisions.max().filter(|revision| *revision >= raise::TICKS.start)?;
    let target = raise::target(Revision(revision), now_ms + CLOCK_SKEW_MS, Skip::Clock);

    (!target.from_clock).then(|| {
        warning(
            "revision-ahead",
            format!(
                "the revision {revision} is ahead of the clock that a recovery uses, so fencing tokens could \
                 repeat after the next recovery"
            ),
            "check the clocks of this host and of the members; if they are right, see \"Revisions and \
             fencing tokens\" in docs/recovery.md",
        )
    })
}

/// Reports the members whose `--max-feature-level` keeps the cluster below the level they support.
/// That is intended, so it is only a reminder for the end of an upgrade, and not a problem.
fn held_level(survey: &Survey) -> Option<Finding> {
    let limited = survey.metrics().filter(|(_, metrics)| {
        let supported = metrics.value("tenure_feature_level_supported");
        let active = metrics.value("tenure_feature_level");
        let limit = metrics.value("tenure_feature_level_limit");
        active < supported && limit < supported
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

/// Reports each responding member whose metrics could not be read, so that some checks skip it.
fn missing_metrics(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.reports().filter_map(|(member, report)| {
        let reason = report.metrics.as_ref().err()?;
        Some(warning(
            "no-metrics",
            format!(
                "the disk, version and certificates of member {} were not checked: cannot read /metrics at {}: \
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
    use crate::commands::diagnosis::doctor::survey::Member;

    fn survey_of(report: Report) -> Survey {
        let member = Member {
            id: 1,
            name: "m1".to_owned(),
            peer_urls: Vec::new(),
            is_learner: false,
            is_waiting: false,
            report: Ok(report),
        };
        Survey { members: vec![member], ..Survey::default() }
    }

    #[test]
    fn flags_default_to_the_limits_of_the_server() {
        let matches = Thresholds::augment_args(clap::Command::new("doctor")).get_matches_from(["doctor"]);
        assert_eq!(Thresholds::from_arg_matches(&matches).unwrap().limits(), members::Thresholds::DEFAULT);
    }

    #[test]
    fn revision_is_compared_with_the_clock_of_its_scale() {
        // 2027-01-01 in milliseconds since 1970, and in ticks.
        const NOW_MS: u64 = 1_798_761_600_000;
        const TICK: i64 = 3_153_600_000_000;
        let is_ahead = |revision: i64, now_ms: u64| {
            let mut report = Report::example(1, 1, &[1]);
            report.status.header.as_mut().unwrap().revision = revision;
            revision_ahead(&survey_of(report), now_ms).is_some()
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
