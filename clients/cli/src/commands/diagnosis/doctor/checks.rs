//! The rules that turn a survey of the cluster into findings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use tenure_state::Revision;
use tenure_state::raise::{self, Skip};

use super::report::Report;
use super::survey::Survey;
use crate::duration::{self, format_duration, now_unix_ms};
use crate::output::format_bytes;

/// Share of the quota from which its exhaustion is announced.
const QUOTA_WARNING_PERCENT: i64 = 80;
/// Minimum number of fsyncs for a meaningful average.
const FSYNC_SAMPLES_MIN: f64 = 10.0;
/// Time for which a pending write must have waited to count as stalled, in seconds.
const STALL_SECONDS: f64 = 2.0;
/// Share of a file system above which its free space is never reported. It is twice the share that
/// scheduled backups leave.
const DISK_FREE_SHARE: f64 = 0.2;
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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail, or a member is missing.
    Error,
    Warning,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Error => "error",
            Severity::Warning => "warning",
        }
    }
}

pub struct Finding {
    pub severity: Severity,
    /// A stable name for scripts. docs/troubleshooting.md lists them.
    pub code: &'static str,
    pub problem: String,
    pub remedy: String,
}

pub fn error(code: &'static str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding { severity: Severity::Error, code, problem, remedy: remedy.into() }
}

pub fn warning(code: &'static str, problem: String, remedy: impl Into<String>) -> Finding {
    Finding { severity: Severity::Warning, code, problem, remedy: remedy.into() }
}

/// Returns the findings about the health of one cluster.
pub fn run(survey: &Survey, thresholds: &Thresholds) -> Vec<Finding> {
    let now_s = now_unix_ms() as f64 / 1e3;

    let mut findings = Vec::new();
    findings.extend(missing_leader(survey));
    findings.extend(missing_members(survey));
    findings.extend(even_voters(survey));
    findings.extend(lagging_members(survey, thresholds.max_lag));
    findings.extend(alarms(survey));
    findings.extend(low_space(survey));
    findings.extend(full_disks(survey, thresholds.min_disk_space));
    findings.extend(slow_disks(survey, thresholds.max_fsync));
    findings.extend(unfinished_upgrade(survey));
    findings.extend(revision_ahead(survey, now_unix_ms().unsigned_abs()));
    findings.extend(old_backup(survey, thresholds.max_backup_age, now_s));
    findings.extend(expiring_certificates(survey, thresholds.min_validity, now_s));
    findings.extend(missing_metrics(survey));
    findings
}

/// Reports the loss of the quorum, or else each running member that cannot reach a leader.
fn missing_leader(survey: &Survey) -> Vec<Finding> {
    let responding = survey.responding_voters();
    if !survey.has_leader && responding < survey.quorum() {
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

    let cut_off = survey.reports().filter(|(member, report)| !member.is_waiting && is_cut_off(report));
    let findings = cut_off.map(|(member, _)| {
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
fn is_cut_off(report: &Report) -> bool {
    let metrics = report.metrics.as_ref().ok();
    let unreachable_gauge = metrics.and_then(|metrics| metrics.value("tenure_leader_unreachable"));
    report.status.leader == 0 || unreachable_gauge.is_some_and(|gauge| gauge > 0.0)
}

/// Reports each member without a status: a warning if it has never started, otherwise an error.
fn missing_members(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.members.iter().filter(|member| !member.is_waiting).filter_map(|member| {
        let reason = member.report.as_ref().err()?;
        let label = member.label();
        let tolerated = survey.tolerated_failures();

        let has_started = !member.name.is_empty();
        if !has_started {
            return Some(warning(
                "member-unstarted",
                format!(
                    "member {label} was added but has never started; further failures tolerated: {tolerated}"
                ),
                format!("start it with an empty data directory, or run `tenure member remove {label}`"),
            ));
        }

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
    })
}

fn even_voters(survey: &Survey) -> Option<Finding> {
    let voters = survey.voters();
    (voters > 0 && voters.is_multiple_of(2)).then(|| {
        warning(
            "even-voters",
            format!(
                "the cluster has {voters} voters, which tolerate no more failures than {} voters would",
                voters - 1
            ),
            if survey.responding_voters() == voters {
                "add a member with `tenure member add`, or remove one"
            } else {
                "first start or remove the voters that do not respond; do not remove one that runs"
            },
        )
    })
}

fn lagging_members(survey: &Survey, max_lag: u64) -> impl Iterator<Item = Finding> {
    let committed = survey.reports().map(|(_, report)| report.status.raft_index).max().unwrap_or(0);
    survey.reports().filter_map(move |(member, report)| {
        let lag = committed.saturating_sub(report.status.raft_applied_index);
        (lag > max_lag).then(|| {
            warning(
                "member-lagging",
                format!("member {} is {lag} log entries behind", member.label()),
                "wait if it has just started; otherwise check its disk, its CPU and its link to the leader",
            )
        })
    })
}

/// Reports an active NOSPACE alarm once, and a CORRUPT alarm for each affected member.
fn alarms(survey: &Survey) -> Vec<Finding> {
    // Every member lists all alarms, in the form `memberID:7 alarm:NOSPACE`.
    let errors: BTreeSet<&String> = survey.reports().flat_map(|(_, report)| &report.status.errors).collect();
    let mut findings = Vec::new();

    if errors.iter().any(|text| text.contains("alarm:NOSPACE")) {
        findings.push(error(
            "no-space",
            "the alarm NOSPACE is active, so writes are rejected".to_owned(),
            "delete keys and run `tenure compact`, or raise --quota-backend-bytes; the alarm then clears itself",
        ));
    }

    for text in errors.iter().filter(|text| text.contains("alarm:CORRUPT")) {
        let member = survey.members.iter().find(|member| text.contains(&format!("memberID:{} ", member.id)));
        // For a member that is not listed, the suggested command has a placeholder.
        let label = member.map_or_else(|| "NAME".to_owned(), |member| member.label());
        let subject = if member.is_some() { format!("member {label}") } else { "a member".to_owned() };
        findings.push(error(
            "corrupt",
            format!("the alarm CORRUPT is active: the data of {subject} differs from that of the others"),
            format!(
                "stop the member, move its data directory away, run `tenure member replace {label}` and start \
                 it; then run `tenure alarm disarm`"
            ),
        ));
    }
    findings
}

/// Reports data that has reached [`QUOTA_WARNING_PERCENT`] of the smallest quota.
fn low_space(survey: &Survey) -> Option<Finding> {
    // The size is the same on all members, but their quotas can differ.
    let with_quota = survey.reports().filter(|(_, report)| report.status.db_size_quota > 0);
    let (member, report) = with_quota.min_by_key(|(_, report)| report.status.db_size_quota)?;
    let quota = report.status.db_size_quota;
    let percent = report.status.db_size.saturating_mul(100) / quota;

    // Earlier versions report the size of the current values as the size in use.
    let live_bytes = survey.metrics().find_map(|(_, metrics)| {
        metrics.value("tenure_store_live_bytes").or(metrics.value("etcd_mvcc_db_total_size_in_use_in_bytes"))
    });
    let live = live_bytes.map(|bytes| format!("; current values use {}", format_bytes(bytes as u64)));

    // History that the member compacts when it is full cannot exhaust the quota.
    let compacts =
        report.metrics.as_ref().is_ok_and(|metrics| metrics.value("tenure_compact_when_full") == Some(1.0));
    let (lasting_percent, remedy) = match live_bytes.filter(|_| compacts) {
        Some(bytes) => {
            ((bytes as i64).saturating_mul(100) / quota, "delete keys, or raise --quota-backend-bytes")
        }
        None => (
            percent,
            "run `tenure compact` and set --auto-compaction-retention and --compact-when-full, or raise \
             --quota-backend-bytes",
        ),
    };

    (lasting_percent >= QUOTA_WARNING_PERCENT).then(|| {
        warning(
            "low-space",
            format!(
                "the data uses {percent} % of the quota of member {} ({}){}",
                member.label(),
                format_bytes(quota.unsigned_abs()),
                live.unwrap_or_default()
            ),
            remedy,
        )
    })
}

/// Reports each file system whose free space is below both `min_bytes` and [`DISK_FREE_SHARE`]. It
/// is an error below a quarter of that limit. The alert `TenureDiskLowSpace` has the same limits.
fn full_disks(survey: &Survey, min_bytes: u64) -> Vec<Finding> {
    const REMEDY: &str = "delete old backups and lower --keep, move the backups to another disk, or enlarge \
                          the disk; a member stops when its disk is full";

    let mut findings = Vec::new();
    for (member, metrics) in survey.metrics() {
        let capacities: BTreeMap<&str, f64> =
            metrics.by_label("tenure_disk_capacity_bytes", "disk").collect();
        for (disk, available) in metrics.by_label("tenure_disk_available_bytes", "disk") {
            let capacity = capacities.get(disk).copied().unwrap_or(0.0);
            let limit = (capacity * DISK_FREE_SHARE).min(min_bytes as f64);
            if available >= limit {
                continue;
            }

            let problem = format!(
                "the disk of the {} directory of member {} has {} of {} free",
                if disk == "wal" { "log" } else { "data" },
                member.label(),
                format_bytes(available as u64),
                format_bytes(capacity as u64)
            );
            let severity = if available < limit / 4.0 { Severity::Error } else { Severity::Warning };
            findings.push(Finding { severity, code: "low-disk-space", problem, remedy: REMEDY.to_owned() });
        }
    }
    findings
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

/// Reports each member with a stalled write, or with an average fsync time above `max_fsync`.
fn slow_disks(survey: &Survey, max_fsync: Duration) -> impl Iterator<Item = Finding> {
    survey.metrics().filter_map(move |(member, metrics)| {
        let value = |name| metrics.value(name).unwrap_or(0.0);
        let waited_s = value("tenure_disk_write_wait_seconds");
        let fsyncs = value("etcd_disk_wal_fsync_duration_seconds_count");
        // Without any fsync, this is NaN; it is used only once there are enough samples.
        let average_s = value("etcd_disk_wal_fsync_duration_seconds_sum") / fsyncs;

        let symptom = if waited_s >= STALL_SECONDS {
            format!("a write has been waiting for {waited_s:.0} s")
        } else if fsyncs >= FSYNC_SAMPLES_MIN && average_s > max_fsync.as_secs_f64() {
            format!("an fsync has taken {:.1} ms on average since the member started", average_s * 1e3)
        } else {
            return None;
        };
        Some(warning(
            "slow-disk",
            format!("the disk of member {} is slow: {symptom}", member.label()),
            "move other workloads off that disk, or put --wal-dir on a faster disk",
        ))
    })
}

/// Reports members with different versions, or else a feature level that a flag holds back.
fn unfinished_upgrade(survey: &Survey) -> Option<Finding> {
    // Builds with the same version number can still support different feature levels.
    let mut members_by_version: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (member, metrics) in survey.metrics() {
        let version =
            metrics.by_label("tenure_build_info", "version").next().map_or("", |(version, _)| version);
        let level = metrics.value("tenure_feature_level_supported");
        let level = level.map(|level| format!(" (feature level {level})")).unwrap_or_default();
        members_by_version.entry(format!("{version}{level}")).or_default().push(member.label());
    }

    if members_by_version.len() > 1 {
        let groups =
            members_by_version.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
        return Some(warning(
            "mixed-versions",
            format!("the members run different versions: {}", groups.collect::<Vec<_>>().join("; ")),
            "finish the upgrade, one member at a time",
        ));
    }
    held_level(survey)
}

/// Reports the members whose `--max-feature-level` keeps the cluster below the level they support.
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

/// Reports that no member has sent a backup within `max_age`. A `max_age` of 0 disables the check.
fn old_backup(survey: &Survey, max_age: Duration, now_s: f64) -> Option<Finding> {
    // A member without metrics may have sent a backup.
    let has_all_metrics = survey.metrics().count() == survey.members.len();
    if max_age.is_zero() || !has_all_metrics {
        return None;
    }

    // A member knows only the backups since its start, so an earlier one cannot be ruled out.
    let mut possible_backups_s = Vec::new();
    for (_, metrics) in survey.metrics() {
        let last_backup_s = metrics.value("tenure_last_backup_timestamp_seconds")?;
        let start_s = metrics.value("process_start_time_seconds")?;
        possible_backups_s.push(last_backup_s.max(start_s));
    }
    let newest_s = possible_backups_s.into_iter().reduce(f64::max)?;
    let age = Duration::try_from_secs_f64(now_s - newest_s).ok()?;

    (age > max_age).then(|| {
        warning(
            "old-backup",
            format!("no member has sent a backup for {}", format_duration(age)),
            "run `tenure snapshot save DIR --keep N` on a schedule, as tenure-backup.timer does",
        )
    })
}

/// Reports certificates that have expired, or that expire within `min_validity`.
fn expiring_certificates(survey: &Survey, min_validity: Duration, now_s: f64) -> Vec<Finding> {
    const REMEDY: &str =
        "replace the file with a renewed certificate; the member reloads it without a restart";

    let mut findings = Vec::new();
    for (member, metrics) in survey.metrics() {
        for (usage, expiry_s) in metrics.by_label("tenure_certificate_expiry_timestamp_seconds", "usage") {
            let subject =
                format!("the {} certificate of member {}", usage.replace("_ca", " CA"), member.label());
            // The conversion fails for a negative duration, which means an expiry in the past.
            let finding = match Duration::try_from_secs_f64(expiry_s - now_s) {
                Ok(remaining) if remaining >= min_validity => continue,
                Ok(remaining) => {
                    let problem = format!("{subject} expires in {}", format_duration(remaining));
                    warning("certificate-expiry", problem, REMEDY)
                }
                Err(_) => error("certificate-expiry", format!("{subject} has expired"), REMEDY),
            };
            findings.push(finding);
        }
    }
    findings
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
    use super::*;
    use crate::commands::diagnosis::doctor::metrics::Metrics;
    use crate::commands::diagnosis::doctor::survey::Member;

    fn survey_of(report: Report) -> Survey {
        let member =
            Member { id: 1, name: "m1".to_owned(), is_voter: true, is_waiting: false, report: Ok(report) };
        Survey { members: vec![member], ..Survey::default() }
    }

    #[test]
    fn disk_is_reported_only_if_both_share_and_size_are_low() {
        let severity = |available_mib: u64, capacity_mib: u64| {
            let page = format!(
                "tenure_disk_available_bytes{{disk=\"wal\"}} {}\ntenure_disk_capacity_bytes{{disk=\"wal\"}} {}",
                available_mib << 20,
                capacity_mib << 20
            );
            let report = Report { metrics: Ok(Metrics::parse(&page)), ..Report::example(1, 1, &[1]) };
            full_disks(&survey_of(report), 10 << 30).first().map(|finding| finding.severity.name())
        };

        assert_eq!([40, 39, 9].map(|mib| severity(mib, 200)), [None, Some("warning"), Some("error")]);
        let large = [50_000, 10_000, 2_000].map(|mib| severity(mib, 500_000));
        assert_eq!(large, [None, Some("warning"), Some("error")]);
    }

    #[test]
    fn history_does_not_count_if_the_member_compacts_when_full() {
        let is_reported = |live_bytes: u32, compacts: u8| {
            let page = format!("tenure_store_live_bytes {live_bytes}\ntenure_compact_when_full {compacts}");
            let mut report = Report { metrics: Ok(Metrics::parse(&page)), ..Report::example(1, 1, &[1]) };
            report.status.db_size = 88;
            report.status.db_size_quota = 100;
            low_space(&survey_of(report)).is_some()
        };

        assert_eq!([is_reported(10, 0), is_reported(10, 1), is_reported(85, 1)], [true, false, true]);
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
