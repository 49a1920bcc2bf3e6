//! Finds what is running out on this member: the quota, disk space and the validity of certificates.
//! The limits are the defaults of `tenure doctor`.

use std::path::PathBuf;
use std::sync::Arc;

use tenure_recipes::problems::{Code, Forecast, Problem};

use crate::config::Config;
use crate::node::{DatabaseSize, Node, Quota, View};
use crate::runtime::clock::Clock;
use crate::scrape::certificates::CertificateMetrics;
use crate::scrape::disks;

const QUOTA_PERCENT_MAX: u64 = 80;
/// A disk is low on space below both a fifth of its size and this.
const DISK_FREE_BYTES_MIN: u64 = 10 << 30;
const VALIDITY_HOURS_MIN: u64 = 30 * 24;

pub struct Resources {
    name: String,
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    quota: Quota,
    quota_forecast: Forecast,
    disks: Vec<((&'static str, PathBuf), Forecast)>,
    certificates: CertificateMetrics,
}

impl Resources {
    pub fn new(node: &Node, config: &Config, certificates: CertificateMetrics) -> Resources {
        Resources {
            name: config.name.clone(),
            view: node.view.clone(),
            clock: node.clock.clone(),
            quota: node.quota.clone(),
            quota_forecast: Forecast::default(),
            disks: disks::directories(config).into_iter().map(|disk| (disk, Forecast::default())).collect(),
            certificates,
        }
    }

    /// Updates the forecasts. Returns the problems, and the reason if some may be missing. Blocks.
    pub fn examine(&mut self) -> (Vec<Problem>, Option<&'static str>) {
        let mut problems = self.examine_quota();
        let mut add = |code, predicate: String| problems.push(Problem::new(code, &self.name, predicate));
        let mut gap = None;

        for ((disk, directory), forecast) in &mut self.disks {
            let Some((free, capacity)) = disks::space(directory) else {
                gap = Some("a disk does not report its free space");
                continue;
            };
            let disk = if *disk == "wal" { "log" } else { "data" };
            if free < DISK_FREE_BYTES_MIN.min(capacity / 5) {
                add(Code::LowDiskSpace, format!("has {} MiB left on its {disk} disk", free >> 20));
            }
            if let Some(hours) = forecast.update(self.clock.unix_ms(), free) {
                add(Code::DiskFilling, format!("will fill its {disk} disk {}", within(hours)));
            }
        }

        for (usage, expiry_s) in self.certificates.expiries() {
            let remaining_s = u64::try_from(expiry_s.saturating_sub(self.clock.unix_seconds()));
            let state = match remaining_s.map(|seconds| seconds / 3_600) {
                Ok(VALIDITY_HOURS_MIN..) => continue,
                Ok(hours) => format!("expires {}", within(hours)),
                Err(_) => "has expired".to_owned(),
            };
            add(
                Code::CertificateExpiry,
                format!("has a {} certificate that {state}", usage.replace("_ca", " CA")),
            );
        }
        (problems, gap)
    }

    fn examine_quota(&mut self) -> Vec<Problem> {
        if self.view.is_out_of_space() {
            return vec![Problem::new(Code::NoSpace, "", "refuses writes that add data (alarm NOSPACE)")];
        }
        let Some(quota) = self.quota.bytes_max() else { return Vec::new() };

        // History that the member compacts when it is full cannot exhaust the quota.
        let live = DatabaseSize::of(&self.view.machine()).live;
        let used = if self.quota.compacts_when_full() { live } else { self.view.quota_bytes() };
        let percent = used.saturating_mul(100) / quota.max(1);

        let mut problems = Vec::new();
        if percent >= QUOTA_PERCENT_MAX {
            problems.push(Problem::new(Code::LowSpace, "", format!("uses {percent} % of its quota")));
        }
        if let Some(hours) = self.quota_forecast.update(self.clock.unix_ms(), quota.saturating_sub(used)) {
            problems.push(Problem::new(
                Code::QuotaFilling,
                "",
                format!("will fill its quota {}", within(hours)),
            ));
        }
        problems
    }
}

fn within(hours: u64) -> String {
    match hours {
        0..2 => "within two hours".to_owned(),
        2..48 => format!("in about {hours} hours"),
        _ => format!("in about {} days", hours / 24),
    }
}
