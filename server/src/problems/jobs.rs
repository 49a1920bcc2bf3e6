//! Reports scheduled jobs from their records: counts, and series for a bounded number of names.
//!
//! A scan examines at most 100,000 keys `once/NAME`, or 64 MiB of them. The others are not counted.

use std::sync::Arc;

use tenure_proto::job::{Record, RunState};
use tenure_proto::range::prefix_end;
use tenure_recipes::check;
use tenure_recipes::lock::keys::Keys;
use tenure_state::Interval;

use super::scan;
use crate::config::{Config, Trust};
use crate::metrics::Registry;
use crate::node::{Node, View};

/// Bounds of one scan, because applications may keep any amount of their own data below `once/`.
const KEYS_MAX: usize = 100_000;
const VALUE_BYTES_MAX: usize = 64 << 20;

/// The metrics of each job, in the order of [`Job::values`].
const PER_JOB: [(&str, &str); 5] = [
    ("tenure_job_overdue", "1 if the job has not started in time."),
    ("tenure_job_failed", "1 from a failed or interrupted run until the next success."),
    ("tenure_job_last_start_timestamp_seconds", "Start of the latest run, in Unix time."),
    ("tenure_job_last_success_timestamp_seconds", "End of the latest successful run; 0 if none is known."),
    ("tenure_job_last_duration_seconds", "Duration of the latest run; absent until it has a result."),
];

/// Number of the first of these from which alerts follow.
const ALERTING: usize = 2;

pub struct JobMetrics {
    view: Arc<View>,
    pub names_max: usize,
    shows_protected_names: bool,
    /// Clients need a certificate, which the listeners for metrics may not require.
    requires_certificates: bool,
}

#[derive(Default)]
pub struct Jobs {
    total: u32,
    pub overdue: u32,
    pub failed: u32,
    /// Candidates for series of their own. Overdue and failed jobs take precedence.
    troubled: Vec<Job>,
    healthy: Vec<Job>,
}

struct Job {
    name: String,
    values: [Option<f64>; PER_JOB.len()],
}

impl JobMetrics {
    pub fn new(node: &Node, config: &Config) -> JobMetrics {
        JobMetrics {
            view: node.view.clone(),
            names_max: config.job_metrics.metrics_max_jobs,
            shows_protected_names: config.job_metrics.metrics_protected_names,
            requires_certificates: config
                .listen
                .client_tls
                .as_ref()
                .is_some_and(|tls| tls.trust != Trust::Anyone),
        }
    }

    /// Returns whether the metrics may contain names that clients have chosen.
    pub fn shows_names(&self) -> bool {
        self.shows_protected_names || !(self.requires_certificates || self.view.auth_enabled())
    }

    /// Renders these metrics with a registry of their own, so that a job's series end with it. Unless
    /// `shows_names`, a job has only the series that raise its alerts.
    pub fn render(&self, jobs: &Jobs, label: impl Fn(&str) -> Option<String>, shows_names: bool) -> String {
        let registry = Registry::default();
        let count = |name, help, value: u32| registry.gauge((name, help), &[]).set(value);
        count("tenure_jobs", "Jobs that have a schedule or a recorded run.", jobs.total);
        count("tenure_jobs_overdue", "Jobs that have not started in time.", jobs.overdue);
        count("tenure_jobs_failed", "Jobs without a success since a failed or interrupted run.", jobs.failed);

        let healthy = jobs.healthy.iter().filter(|_| shows_names);
        let descriptors = if shows_names { &PER_JOB[..] } else { &PER_JOB[..ALERTING] };
        for job in jobs.troubled.iter().chain(healthy).take(self.names_max) {
            let Some(name) = label(&job.name) else { continue };
            for (descriptor, value) in descriptors.iter().zip(job.values) {
                if let Some(value) = value {
                    registry.gauge(*descriptor, &[("name", &name)]).set(value);
                }
            }
        }
        registry.render()
    }
}

/// Calls `visitor` with each job's name, its latest run, and whether that was interrupted. Returns
/// false if the bounds of a scan have left keys out.
pub fn visit(view: &View, mut visitor: impl FnMut(&str, &Record, bool)) -> bool {
    let prefix = Record::key("").into_bytes();
    let mut value_bytes = 0;

    for (index, entry) in scan::keys(view, Interval::new(&prefix, &prefix_end(&prefix))).enumerate() {
        let Some(kv) = entry.load(view) else { continue };
        value_bytes += kv.value.len();
        if index >= KEYS_MAX || value_bytes > VALUE_BYTES_MAX {
            return false;
        }
        let Ok(name) = std::str::from_utf8(&entry.key[prefix.len()..]) else { continue };
        let (Ok(()), Ok(run)) = (check::name("job", name), Record::decode(name, &kv.value)) else {
            continue;
        };

        // The record is checked last, because the job may have finished since it was read.
        let is_interrupted =
            run.state == RunState::Started && !is_held(view, name, run.token) && entry.is_current(view);
        visitor(name, &run, is_interrupted);
    }
    true
}

/// Escapes a name for the exporter, which takes a backslash for an escape and would merge names.
pub fn label_value(name: &str) -> String {
    let escape = |character: char| match character {
        // Leave a line break to the exporter, which escapes no other control character.
        '\n' => character.to_string(),
        _ if character.is_control() => character.escape_default().to_string(),
        _ => character.to_string(),
    };
    name.chars().map(escape).collect::<String>().replace('\\', r"\\")
}

impl Jobs {
    pub fn add(
        &mut self,
        name: &str,
        run: Option<&Record>,
        is_interrupted: bool,
        is_overdue: bool,
        names_max: usize,
    ) {
        let is_failing = run.is_some_and(|run| run.is_failing(is_interrupted));
        self.total += 1;
        self.failed += u32::from(is_failing);
        self.overdue += u32::from(is_overdue);

        let list = if is_failing || is_overdue { &mut self.troubled } else { &mut self.healthy };
        if list.len() < names_max {
            list.push(Job::new(name, run, is_overdue, is_failing));
        }
    }
}

impl Job {
    fn new(name: &str, run: Option<&Record>, is_overdue: bool, is_failing: bool) -> Job {
        let seconds = |ms: i64| ms as f64 / 1e3;
        let values = [
            Some(f64::from(is_overdue)),
            Some(f64::from(is_failing)),
            run.map(|run| seconds(run.started_unix_ms)),
            Some(seconds(run.and_then(|run| run.last_success_unix_ms).unwrap_or(0))),
            run.and_then(|run| {
                Some(seconds(run.finished_unix_ms?.saturating_sub(run.started_unix_ms).max(0)))
            }),
        ];
        Job { name: name.to_owned(), values }
    }
}

/// Returns whether `token` belongs to the exclusive holder of a lock, in this member's state.
fn is_held(view: &View, name: &str, token: i64) -> bool {
    [false, true].into_iter().any(|upgraded| {
        let (start, end) = Keys::new(name).holders(upgraded);
        let holder = scan::keys(view, Interval::new(&start, &end)).next();
        holder.and_then(|entry| entry.load(view)).is_some_and(|kv| kv.create_revision == token)
    })
}
