//! Generates the alerts on rates and trends. A short burst stays in an average for its whole window,
//! so with `for`, they would start when all is well again. They count that time themselves instead,
//! and start only while the last two scrapes show the fault too.

use super::JOBS;

/// Returns the expression for the change of a selector.
type Change<'a> = &'a dyn Fn(&str) -> String;

struct Trend {
    alert: &'static str,
    record: &'static str,
    value: fn(Change) -> String,
    average: fn(&str) -> String,
    latest: fn(&str) -> String,
    /// Each severity with its bound and its minutes, the lowest bound first.
    levels: &'static [(&'static str, f64, u32)],
    /// An outage of the member explains it, and has its own alert.
    follows_outage: bool,
    summary: &'static str,
    runbook: &'static str,
}

const OUTAGE: &str = "min_over_time(etcd_server_has_leader[5m]) == 0 \
                      or max_over_time(tenure_leader_unreachable[5m]) > 0 \
                      or max_over_time(tenure_disk_write_wait_seconds[5m]) >= 30";

const FSYNCS: Trend = Trend {
    alert: "HighFsyncDurations",
    record: "instance:etcd_disk_wal_fsync_duration_seconds:p99_5m",
    value: |rate| p99(&rate(&select("etcd_disk_wal_fsync_duration_seconds_bucket", ""))),
    average: |series| format!("rate({series}[5m])"),
    // `irate` alone would repeat the last rate of a member that has stopped.
    latest: |series| format!("(irate({series}[5m]) and {series})"),
    levels: &[("warning", 0.5, 10), ("critical", 1.0, 10)],
    follows_outage: false,
    summary: "The 99th percentile of fsyncs is {{ $value }} s on {{ $labels.instance }}.",
    runbook: "requests-are-slow",
};

const TRENDS: [Trend; 8] = [
    FSYNCS,
    Trend {
        alert: "HighCommitDurations",
        record: "instance:etcd_disk_backend_commit_duration_seconds:p99_5m",
        value: |rate| p99(&rate(&select("etcd_disk_backend_commit_duration_seconds_bucket", ""))),
        levels: &[("warning", 0.25, 10)],
        summary: "The 99th percentile of commits to the store is {{ $value }} s on {{ $labels.instance }}.",
        ..FSYNCS
    },
    Trend {
        alert: "MemberCommunicationSlow",
        record: "instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m",
        value: |rate| p99(&rate(&select("etcd_network_peer_round_trip_time_seconds_bucket", ""))),
        levels: &[("warning", 0.15, 10)],
        summary: "The round trip from {{ $labels.instance }} to member {{ $labels.To }} takes {{ $value }} s.",
        ..FSYNCS
    },
    Trend {
        alert: "GRPCRequestsSlow",
        record: "instance_method:grpc_server_handling_seconds:p99_5m",
        value: request_duration,
        levels: &[("critical", 0.15, 10)],
        follows_outage: true,
        summary: "The 99th percentile of {{ $labels.grpc_method }} is {{ $value }} s on {{ $labels.instance }}. \
                  Blocking calls, such as lock requests, are excluded.",
        ..FSYNCS
    },
    Trend {
        alert: "HighNumberOfFailedGRPCRequests",
        record: "instance_method:grpc_server_failed:percent5m",
        value: failed_percent,
        levels: &[("warning", 1.0, 10), ("critical", 5.0, 5)],
        follows_outage: true,
        summary: "{{ $value }} % of {{ $labels.grpc_method }} failed on {{ $labels.instance }}.",
        runbook: "requests-fail",
        ..FSYNCS
    },
    Trend {
        alert: "HighNumberOfFailedProposals",
        record: "instance:etcd_server_proposals_failed:increase15m",
        value: |rate| format!("900 * {}", rate(&select("etcd_server_proposals_failed_total", ""))),
        average: |series| format!("rate({series}[15m])"),
        levels: &[("warning", 5.0, 15)],
        follows_outage: true,
        summary: "{{ $value }} proposals failed within 15 minutes on {{ $labels.instance }}.",
        runbook: "requests-fail",
        ..FSYNCS
    },
    Trend {
        alert: "LeasesEndLate",
        record: "job:tenure_lease_expiry_lateness_seconds:p99",
        value: lease_lateness,
        levels: &[("warning", 5.0, 5)],
        summary: "Expired leases are removed {{ $value }} s late, which delays the removal of their locks and \
                  instances.",
        runbook: "leases-expire-late",
        ..FSYNCS
    },
    Trend {
        alert: "ExcessiveDatabaseGrowth",
        record: "instance:tenure_quota_share:predicted4h",
        value: quota_share,
        average: |series| format!("predict_linear({series}[4h], 14400)"),
        // `irate` takes a decrease for a reset.
        latest: |series| format!("({series} + 14400 * irate({series}[5m]) * sgn(idelta({series}[5m])))"),
        levels: &[("warning", 1.0, 10)],
        follows_outage: false,
        summary: "At the current growth rate, {{ $labels.instance }} will run out of space within four hours.",
        runbook: "the-quota-is-running-out",
    },
];

fn select(metric: &str, further_matchers: &str) -> String {
    format!("{metric}{{{JOBS}{further_matchers}}}")
}

fn p99(buckets: &str) -> String {
    format!("histogram_quantile(0.99, {buckets})")
}

fn request_duration(rate: Change) -> String {
    let matchers = r#", grpc_service=~"etcdserverpb.*", grpc_method!="Defragment", grpc_type="unary""#;
    let buckets = rate(&select("grpc_server_handling_seconds_bucket", matchers));
    p99(&format!("sum without (grpc_type) ({buckets})"))
}

fn lease_lateness(rate: Change) -> String {
    let buckets = rate(&select("tenure_lease_expiry_lateness_seconds_bucket", ""));
    p99(&format!("sum by (job, le) ({buckets})"))
}

/// A refusal is no failure, and neither is a full queue or a lock's time limit. A method counts as
/// called at least once a second, so that one failure of a rare call is no high share.
fn failed_percent(rate: Change) -> String {
    let calls = |matchers: &str| rate(&select("grpc_server_handled_total", matchers));
    let failed = calls(r#", grpc_code=~"Unknown|Internal|Unavailable|DataLoss""#);
    let exhausted =
        calls(r#", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded""#);

    let sum = "sum without (grpc_type, grpc_code)";
    format!("100 * {sum} ({failed} or {exhausted}) / clamp_min({sum} ({}), 1)", calls(""))
}

/// With `--compact-when-full`, only current values can exhaust the quota.
fn quota_share(predict: Change) -> String {
    let live = predict(&select("tenure_store_live_bytes", ""));
    let total = predict(&select("etcd_mvcc_db_total_size_in_bytes", ""));
    format!("({live} and tenure_compact_when_full == 1 or {total}) / (etcd_server_quota_backend_bytes > 0)")
}

pub fn rules() -> String {
    TRENDS.iter().map(Trend::rules).collect()
}

impl Trend {
    fn rules(&self) -> String {
        let Trend { alert, record, summary, runbook, .. } = self;
        let average = (self.value)(&self.average);
        let latest = (self.value)(&self.latest);
        let mut rules = vec![format!("      - record: {record}\n        expr: '{average}'\n")];

        // All levels end together, or the warning would be sent when the critical alert has ended.
        let (_, lowest_bound, _) = self.levels[0];
        let unexplained = if self.follows_outage {
            format!(" unless on (job, instance) ({OUTAGE})")
        } else {
            String::new()
        };
        for (severity, bound, minutes) in self.levels {
            // A percentile without events is NaN, which the minimum would skip, but not the sum.
            let past = format!("{record}[{minutes}m]");
            let has_lasted = format!(
                "min_over_time({past}) > {bound} and sum_over_time({past}) > 0 and {record} offset {minutes}m"
            );
            rules.push(format!(
                r#"      - alert: Tenure{alert}
        expr: '{record} > {lowest_bound} and ignoring (alertname, alertstate, severity) ({has_lasted} and {latest} > {bound}{unexplained} or ALERTS{{alertname="Tenure{alert}", severity="{severity}"}})'
        labels:
          severity: {severity}
        annotations:
          summary: '{summary}'
          runbook_url: 'docs/troubleshooting.md#{runbook}'
"#
            ));
        }
        rules.concat()
    }
}
