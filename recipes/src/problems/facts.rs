//! The facts that a member reports. They travel as [`Metrics`], and only this file knows their names.

use std::collections::BTreeMap;

use super::Metrics;

/// The start of the entry for the caller whose certificate expires first. Its user follows.
const CALLER_EXPIRY: &str = "caller_certificate_expiry ";
pub(super) const USER_CHARS_MAX: usize = 128;

/// The facts about one member. `None` means unknown, and points in time are Unix seconds.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub version: Option<String>,
    pub level: Option<f64>,
    pub level_limit: Option<f64>,
    pub level_supported: Option<f64>,
    pub started_s: Option<f64>,
    /// 0 if there was none since the start.
    pub last_backup_s: Option<f64>,
    /// 0 if there was none since the start.
    pub last_legacy_refusal_s: Option<f64>,

    /// Number of entries that it knows to be committed, but has not applied.
    pub unapplied: Option<u64>,
    pub is_leader_unreachable: Option<bool>,
    /// Whether it has all its connections to another member, by ID. Empty before version 0.7.0.
    pub connections: BTreeMap<u64, bool>,
    pub has_stale_peer_urls: Option<bool>,
    pub has_stale_initial_cluster: Option<bool>,
    pub is_called_by_predecessor: Option<bool>,
    pub is_called_by_other_cluster: Option<bool>,

    /// Includes the history, unlike `live_bytes`.
    pub data_bytes: Option<f64>,
    pub live_bytes: Option<f64>,
    /// 0 if there is no limit.
    pub quota_bytes: Option<f64>,
    pub compacts_when_full: Option<bool>,

    pub store_file_bytes: Option<f64>,
    pub log_file_bytes: Option<f64>,
    pub is_reclaim_failing: Option<bool>,
    pub disk_wait_s: Option<f64>,
    /// The average duration, or 0 if there were too few.
    pub fsync_s: Option<f64>,
    pub disks: Option<Vec<Disk>>,

    /// Empty without TLS.
    pub certificates: Vec<Certificate>,
    /// The metrics that were expected but missing. Their rules could not be applied.
    pub missing: Vec<&'static str>,
}

#[derive(Clone, Debug)]
pub struct Disk {
    /// `data` or `log`.
    pub directory: &'static str,
    pub free_bytes: f64,
    pub capacity_bytes: f64,
}

#[derive(Clone, Debug)]
pub struct Certificate {
    pub owner: Owner,
    pub expiry_s: f64,
}

/// The owner of a certificate. A `port` is `client` or `peer`.
#[derive(Clone, Debug)]
pub enum Owner {
    Member { port: String },
    Ca { port: String },
    Caller { user: String },
}

impl Facts {
    pub fn from_metrics(metrics: &Metrics) -> Facts {
        let mut reader = Reader { metrics, missing: Vec::new() };
        Facts {
            version: reader.label("tenure_build_info", "version"),
            level: reader.number("tenure_feature_level"),
            level_limit: reader.number("tenure_feature_level_limit"),
            level_supported: reader.number("tenure_feature_level_supported"),
            started_s: reader.number("process_start_time_seconds"),
            last_backup_s: reader.number("tenure_last_backup_timestamp_seconds"),
            last_legacy_refusal_s: reader.number("tenure_legacy_login_refused_timestamp_seconds"),

            unapplied: reader.number("tenure_apply_behind_entries").map(|entries| entries as u64),
            is_leader_unreachable: reader.flag("tenure_leader_unreachable"),
            connections: connections(metrics),
            has_stale_peer_urls: reader.flag("tenure_peer_urls_stale"),
            has_stale_initial_cluster: reader.flag("tenure_initial_cluster_stale"),
            is_called_by_predecessor: reader.flag(r#"tenure_foreign_cluster_calling{caller="predecessor"}"#),
            is_called_by_other_cluster: reader.flag(r#"tenure_foreign_cluster_calling{caller="other"}"#),

            data_bytes: reader.number("etcd_mvcc_db_total_size_in_bytes"),
            live_bytes: reader.number("tenure_store_live_bytes"),
            quota_bytes: reader.number("etcd_server_quota_backend_bytes"),
            compacts_when_full: reader.flag("tenure_compact_when_full"),

            store_file_bytes: reader.number("tenure_store_disk_bytes"),
            log_file_bytes: reader.number("tenure_log_disk_bytes"),
            is_reclaim_failing: reader.flag("tenure_store_reclaim_failing"),
            disk_wait_s: reader.number("tenure_disk_write_wait_seconds"),
            fsync_s: reader.number("tenure_disk_recent_fsync_seconds"),
            disks: reader.disks(),

            certificates: certificates(metrics),
            missing: reader.missing,
        }
    }

    /// Returns the bytes that count against the quota for good, and the quota.
    pub fn quota_use(&self) -> Option<(f64, f64)> {
        // History that the member compacts when it is full cannot exhaust the quota.
        let used = self.live_bytes.filter(|_| self.compacts_when_full == Some(true)).or(self.data_bytes)?;
        Some((used, self.quota_bytes.filter(|quota| *quota > 0.0)?))
    }
}

impl Metrics {
    /// Adds the caller whose certificate expires first, in the form in which members exchange it.
    pub fn add_caller(&mut self, user: &str, expiry_s: i64) {
        let user: String = user.chars().take(USER_CHARS_MAX).collect();
        self.0.insert(format!("{CALLER_EXPIRY}{user}"), expiry_s as f64);
    }
}

/// Looks up metrics, and records those that are missing.
struct Reader<'a> {
    metrics: &'a Metrics,
    missing: Vec<&'static str>,
}

impl Reader<'_> {
    fn require<T>(&mut self, name: &'static str, value: Option<T>) -> Option<T> {
        if value.is_none() {
            self.missing.push(name);
        }
        value
    }

    fn number(&mut self, name: &'static str) -> Option<f64> {
        self.require(name, self.metrics.value(name))
    }

    fn flag(&mut self, name: &'static str) -> Option<bool> {
        self.number(name).map(|value| value > 0.0)
    }

    fn label(&mut self, name: &'static str, label: &str) -> Option<String> {
        let value = self.metrics.by_label(name, label).next().map(|(value, _)| value.to_owned());
        self.require(name, value)
    }

    fn disks(&mut self) -> Option<Vec<Disk>> {
        let mut by_disk = |name| self.number(name).map(|_| self.metrics.by_label(name, "disk"));
        let sizes = by_disk("tenure_disk_available_bytes")?.zip(by_disk("tenure_disk_capacity_bytes")?);

        let disks = sizes.map(|((disk, free_bytes), (_, capacity_bytes))| Disk {
            directory: if disk == "wal" { "log" } else { "data" },
            free_bytes,
            capacity_bytes,
        });
        Some(disks.collect())
    }
}

fn connections(metrics: &Metrics) -> BTreeMap<u64, bool> {
    let series = metrics.by_label("tenure_peer_connected", "Remote");
    series.filter_map(|(id, value)| Some((u64::from_str_radix(id, 16).ok()?, value > 0.0))).collect()
}

fn certificates(metrics: &Metrics) -> Vec<Certificate> {
    let expiries = metrics.by_label("tenure_certificate_expiry_timestamp_seconds", "usage");
    let own = expiries.map(|(usage, expiry_s)| {
        let owner = match usage.strip_suffix("_ca") {
            Some(port) => Owner::Ca { port: port.to_owned() },
            None => Owner::Member { port: usage.to_owned() },
        };
        Certificate { owner, expiry_s }
    });

    let callers = metrics.0.iter().filter_map(|(series, &expiry_s)| {
        let user = series.strip_prefix(CALLER_EXPIRY)?.to_owned();
        Some(Certificate { owner: Owner::Caller { user }, expiry_s })
    });
    own.chain(callers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_metric_is_unknown_and_named() {
        let facts = Facts::from_metrics(&Metrics::parse("tenure_peer_urls_stale 0"));
        assert_eq!((facts.has_stale_peer_urls, facts.is_reclaim_failing), (Some(false), None));

        let names = ["tenure_peer_urls_stale", "tenure_store_reclaim_failing", "tenure_disk_available_bytes"];
        assert_eq!(names.map(|name| facts.missing.contains(&name)), [false, true, true]);
    }
}
