//! Keeps this member's list of problems, for the API and the metrics. The keys are examined on
//! request, and all requests share the result until the pace allows another scan.

mod members;
mod resources;

use std::sync::Arc;
use std::time::Duration;

use tenure_recipes::Root;
use tenure_recipes::problems::{Code, Kind, Problem, Survey};
use tenure_state::{Interval, level};
use tokio::sync::Mutex;

use super::certificates::CertificateMetrics;
use super::jobs::{self, JobMetrics};
use super::scan::{self, Pace};
use crate::config::Config;
use crate::metrics::Registry;
use crate::node::{Node, View};
use crate::runtime::clock::Clock;
use crate::runtime::simulation;
use members::MemberChecks;
use resources::Resources;

/// The scans use at most one part in this many of a core.
const PACE: u32 = 64;
/// Number of problems that are kept from a scan.
const PROBLEMS_MAX: usize = 10_000;
/// Number of problems that the metrics name.
const NAMED_MAX: usize = 200;
/// Age from which the result of a scan no longer describes the present.
const OUTDATED_MS: u64 = 120_000;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

pub struct Problems {
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    members: Arc<MemberChecks>,
    state: Arc<Mutex<State>>,
}

struct State {
    resources: Resources,
    pace: Pace,
    scan: Arc<Scan>,
}

#[derive(Default)]
struct Scan {
    problems: Vec<Problem>,
    incomplete: Vec<&'static str>,
    unix_ms: u64,
}

/// All problems, whoever may read them.
pub struct Report {
    of_members: Vec<Problem>,
    scan: Arc<Scan>,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<&'static str>,
}

impl Problems {
    pub fn new(node: &Node, config: &Config, certificates: CertificateMetrics) -> Arc<Problems> {
        let resources = Resources::new(node, config, certificates);
        Arc::new(Problems {
            view: node.view.clone(),
            clock: node.clock.clone(),
            members: Arc::new(MemberChecks::new(node, config)),
            state: Arc::new(Mutex::new(State { resources, pace: Pace::new(PACE), scan: Arc::default() })),
        })
    }

    /// Feeds the forecasts until `stop` completes, so that they do not depend on requests.
    pub async fn sample_until(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let sample = async {
            loop {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                let mut state = self.state.clone().lock_owned().await;
                let _ = simulation::blocking(move || state.resources.examine()).await;
            }
        };
        tokio::select! {
            () = stop => {}
            () = sample => {}
        }
    }

    /// Returns the current problems, or `None` during shutdown. If other members do not respond
    /// within `patience`, their previous state is reported.
    pub async fn report(self: &Arc<Self>, patience: Duration) -> Option<Report> {
        let (mut of_members, mut incomplete) = self.members.examine(patience).await;

        // An owned guard, because the blocking task keeps running if the request is cancelled.
        let mut state = self.state.clone().lock_owned().await;
        let this = self.clone();
        let examine = move || {
            let State { resources, pace, scan } = &mut *state;
            pace.run(|| *scan = Arc::new(Scan::take(&this.view, this.clock.unix_ms())));
            incomplete.extend(&scan.incomplete);
            if this.clock.unix_ms().saturating_sub(scan.unix_ms) > OUTDATED_MS {
                incomplete.push("the keys were last examined over two minutes ago");
            }

            let (problems, gap) = resources.examine();
            of_members.extend(problems);
            incomplete.extend(gap);
            Report { of_members, scan: scan.clone(), incomplete }
        };
        simulation::blocking(examine).await.ok()
    }
}

impl Scan {
    fn take(view: &View, unix_ms: u64) -> Scan {
        let root = Root::server();
        let mut survey = Survey::new(root.clone(), unix_ms.cast_signed());
        let mut has_all_values = true;
        for (start, end) in Survey::SECTIONS.map(|section| root.below(&[section])) {
            for entry in scan::keys(view, Interval::new(&start, &end)) {
                survey.add_key(&entry.key, || {
                    let kv = entry.load(view);
                    has_all_values &= kv.is_some();
                    Some(kv?.value)
                });
            }
        }
        let has_all_jobs =
            jobs::visit(view, |name, run, is_interrupted| survey.add_job(name, run, is_interrupted));

        let mut problems = survey.finish();
        let conditions = [
            (has_all_values, "some keys could not be read"),
            (has_all_jobs, "there is too much data below once/ to examine all jobs"),
            (problems.len() <= PROBLEMS_MAX, "there are too many problems to keep them all"),
            (
                view.machine().level() >= level::SERVICE_LOSSES,
                "services that have lost all instances are forgotten until the upgrade is finished",
            ),
        ];
        problems.truncate(PROBLEMS_MAX);
        let incomplete = conditions.into_iter().filter(|(is_met, _)| !is_met).map(|(_, gap)| gap).collect();
        Scan { problems, incomplete, unix_ms }
    }
}

impl Report {
    /// Returns the problems, the most urgent first.
    pub fn problems(&self) -> Vec<&Problem> {
        let mut problems: Vec<_> = self.scan.problems.iter().chain(&self.of_members).collect();
        problems.sort();
        problems
    }

    pub fn checked_unix_ms(&self) -> u64 {
        self.scan.unix_ms
    }

    /// Renders the metrics with a registry of their own, so that a series ends with its problem.
    pub(super) fn render(&self, jobs: &JobMetrics) -> String {
        let registry = Registry::default();
        let incomplete = ("tenure_problems_incomplete", "1 if this member could not check for all problems.");
        registry.gauge(incomplete, &[]).set(f64::from(!self.incomplete.is_empty()));

        let mut problems = self.problems();
        problems.retain(|problem| !problem.is_explained);
        let labels = |code: Code| [("code", code.as_str()), ("severity", code.severity().as_str())];
        for &code in Code::ALL {
            let count = problems.iter().filter(|problem| problem.code == code).count();
            registry.gauge(("tenure_problems", "Current problems."), &labels(code)).set(count as f64);
        }

        let mut job_names = 0..jobs.names_max;
        let may_name = |problem: &&Problem| match problem.code.kind() {
            Kind::Cluster | Kind::Member => true,
            Kind::Job => jobs.shows_names() && job_names.next().is_some(),
            _ => jobs.shows_names(),
        };
        let named = ("tenure_problem", "1 for each of the 200 most urgent problems.");
        for problem in problems.into_iter().filter(may_name).take(NAMED_MAX) {
            let [code, severity] = labels(problem.code);
            registry.gauge(named, &[code, severity, ("name", &jobs::label_value(&problem.name))]).set(1.0);
        }
        registry.render()
    }
}
