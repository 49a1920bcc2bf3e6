//! Keeps this member's list of problems, for the API and the metrics. One scan of the keys finds
//! them, and counts everything else that the metrics report about keys. It runs on request, and all
//! requests share the result until the pace allows another.

mod aliases;
mod cached;
mod facts;
mod jobs;
mod load;
mod members;
mod observer;
mod protection;
mod scan;
mod status;
mod sync_keys;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use tenure_grpc::internal::facts_server::FactsServer;
use tenure_problems::census::Census;
use tenure_problems::{Code, Examination, Kind, Problem, Severity};
use tenure_proto::internal::RefusedCandidate;
use tenure_proto::tenure::v1::{MemberStatus, ProblemLimits};
use tenure_recipes::{Primitives, ROOT};
use tenure_state::Interval;
use tenure_state::raise::{self, Skip};
use tokio::sync::Mutex;

use crate::config::Config;
use crate::dns::Directory;
use crate::metrics::Registry;
use crate::node::{ApiConflicts, LocalStore, Node, View};
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::runtime::clock::Clock;
use crate::runtime::offload::{self, Lane};
use crate::runtime::simulation;
use crate::transport::ServiceEntry;
use aliases::Aliases;
use facts::FactMetrics;
pub use facts::{CertificateMetrics, HAS_LEADER};
use jobs::{JobMetrics, Jobs};
use load::Load;
use members::{Findings, MemberChecks};
use observer::Observer;
use scan::Pace;
use status::StatusReader;
pub use status::status_before_node;

/// Number of problems that are kept from a scan.
const PROBLEMS_MAX: usize = 10_000;
/// Number of problems that the metrics name.
const NAMED_MAX: usize = 200;
/// Age from which the result of a scan no longer describes the present.
const OUTDATED_MS: u64 = 120_000;

pub struct Problems {
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    consensus: Consensus,
    members: Arc<MemberChecks>,
    peers: Peers,
    jobs: JobMetrics,
    status: StatusReader,
    /// `None` if this member serves no DNS.
    dns: Option<Arc<Directory>>,
    api_conflicts: Arc<ApiConflicts>,
    temporary_names: Vec<String>,
    revision_skip: Skip,
    store: LocalStore,
    /// Loaded when the metrics first hide the name of a problem.
    aliases: OnceLock<Arc<Aliases>>,
    /// Locked during a scan.
    pace: Arc<Mutex<Pace>>,
    latest: parking_lot::Mutex<Arc<Scan>>,
}

#[derive(Default)]
struct Scan {
    census: Census,
    jobs: Jobs,
    problems: Vec<Problem>,
    incomplete: Vec<String>,
    unix_ms: u64,
}

/// All problems, whoever may read them.
pub struct Report {
    of_members: Vec<Problem>,
    scan: Arc<Scan>,
    shows_names: bool,
    /// `None` if the metrics show names, or the key is not available.
    aliases: Option<Arc<Aliases>>,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<String>,
    pub is_own_check_complete: bool,
}

impl Problems {
    pub fn new(
        node: &Node,
        config: &Config,
        registry: Arc<Registry>,
        certificates: CertificateMetrics,
    ) -> Problems {
        let metrics = FactMetrics::new(node, config, &registry, certificates);
        Problems {
            view: node.view.clone(),
            clock: node.clock.clone(),
            consensus: node.consensus.clone(),
            members: Arc::new(MemberChecks::new(node, Observer::new(node, config, registry, metrics))),
            peers: node.peers.clone(),
            jobs: JobMetrics::new(node, config),
            status: StatusReader::new(node, config),
            dns: (!config.dns.listen.is_empty()).then(|| Arc::new(Directory::new(&config.dns, node))),
            api_conflicts: node.api_conflicts.clone(),
            temporary_names: config.temporary_names.clone(),
            revision_skip: config.recovery.revision_skip,
            store: node.local_store(),
            aliases: OnceLock::new(),
            pace: Arc::default(),
            latest: parking_lot::Mutex::default(),
        }
    }

    /// Returns the peer service, which sends this member's facts to the others.
    pub fn service(&self) -> ServiceEntry {
        ServiceEntry::new(FactsServer::from_arc(self.members.clone()))
    }

    /// Observes this member and its links. Never returns.
    pub async fn sample(&self) {
        tokio::join!(self.members.observer.clone().sample(), self.status.follow_leader());
    }

    /// Records that the authenticated `user` lacks the permission to stand in `election`.
    pub fn record_refused_candidate(&self, user: &str, election: &str) {
        self.members.record_refusal(user, election);
    }

    /// Records that a client's call was refused, because it was meant for `cluster`.
    pub fn record_misdirected_call(&self, cluster: u64) {
        self.members.observer.record_misdirected_call(cluster);
    }

    /// Returns false if it is known that no member's DNS exposes `name`.
    pub async fn may_be_in_dns(&self, name: &str) -> bool {
        self.members.observer.may_be_in_dns(name).await
    }

    /// Sets the variable whose new password is not that of `root`, if there is one.
    pub fn set_ignored_password(&self, variable: Option<String>) {
        *self.members.observer.protection.ignored_variable.lock() = variable;
    }

    /// Returns the names of the responding members whose DNS would lose all names under authentication.
    pub async fn members_with_unlisted_names(&self) -> Vec<String> {
        self.members.with_unlisted_names().await
    }

    pub fn load(&self) -> &Load {
        &self.members.observer.load
    }

    /// Returns this member's status, from memory.
    pub fn status(&self) -> MemberStatus {
        let scan = self.latest.lock().clone();
        self.status.read(self.members.observer.latest_facts(), &scan.jobs)
    }

    /// Returns the current problems, or `None` during shutdown. If other members do not respond
    /// within `patience`, their previous state is reported.
    pub async fn report(self: &Arc<Self>, limits: &ProblemLimits, patience: Duration) -> Option<Report> {
        let Findings {
            problems,
            refused_candidates,
            is_own_check_complete,
            incomplete: gaps,
            clock_correction_ms,
        } = self.members.examine(limits, patience).await?;

        let this = self.clone();
        let refresh = async {
            // An owned guard, because the blocking task keeps running if the request is cancelled.
            let mut pace = self.pace.clone().lock_owned().await;
            let collisions = if pace.is_due() { self.dns_collisions().await } else { return Some(()) };
            let scan = move || {
                let scan = Arc::new(this.scan(refused_candidates, collisions, clock_correction_ms));
                *this.latest.lock() = scan;
            };
            simulation::blocking(move || pace.run(scan)).await.ok()
        };

        // A scan reads values, so it can hang with the disk. The previous one then counts.
        let mut health = self.consensus.health();
        let is_hung = health.wait_for(|health| health.hung_disk.is_some()).map(|result| result.is_ok());
        tokio::select! {
            biased;
            refreshed = refresh => refreshed?,
            true = is_hung => {}
        }
        let scan = self.latest.lock().clone();

        let health = *self.consensus.health().borrow();
        let is_current =
            health.impairment.is_none() && !health.is_lagging && !self.consensus.leadership().borrow().lost;
        let mut incomplete = unmet(&[
            (is_current, "this member is cut off or behind, so its data may be outdated"),
            (
                self.clock.unix_ms().saturating_sub(scan.unix_ms) <= OUTDATED_MS,
                "the keys were last examined over two minutes ago",
            ),
        ]);
        incomplete.extend(gaps);
        incomplete.extend_from_slice(&scan.incomplete);

        let shows_names = self.jobs.shows_names();
        let hides_any =
            !shows_names && scan.problems.iter().any(|problem| problem.code.kind().is_of_application());
        let aliases = if hides_any { self.aliases(patience).await } else { None };
        Some(Report { of_members: problems, scan, shows_names, aliases, incomplete, is_own_check_complete })
    }

    async fn aliases(self: &Arc<Self>, patience: Duration) -> Option<Arc<Aliases>> {
        if self.aliases.get().is_none() {
            // A task of its own completes the loading for the next report if this one cannot wait.
            let this = self.clone();
            let loading = tokio::spawn(offload::run(Lane::Bulk, async move {
                this.aliases.set(Arc::new(Aliases::load(&this.store).await?)).ok()
            }));
            let _ = tokio::time::timeout(patience, loading).await;
        }
        self.aliases.get().cloned()
    }

    /// Renders the metrics of jobs and of problems.
    pub fn render(&self, report: &Report) -> String {
        self.jobs.render(&report.scan.jobs, |name| report.label(Kind::Job, name), report.shows_names)
            + &report.render(&self.jobs)
    }

    /// Returns the collisions of the names that this member's DNS exposes, or `None` if it cannot read them.
    async fn dns_collisions(&self) -> Option<Vec<Problem>> {
        let Some(dns) = self.dns.clone() else { return Some(Vec::new()) };
        offload::run(Lane::Bulk, async move { dns.collisions().await.ok() }).await
    }

    fn scan(
        &self,
        refused_candidates: Vec<RefusedCandidate>,
        collisions: Option<Vec<Problem>>,
        clock_correction_ms: i64,
    ) -> Scan {
        let view = &self.view;
        let unix_ms = self.clock.unix_ms();
        let corrected_unix_ms = unix_ms.cast_signed().saturating_add(clock_correction_ms);

        let (start, end) = ROOT.below(&[]);
        let mut examination = Examination::new(corrected_unix_ms)
            .in_cluster(self.peers.cluster().0)
            .recovered_at(self.store.recovered_unix_ms())
            .with_temporary_names(self.temporary_names.clone());
        let mut has_all_values = true;
        for entry in scan::keys(view, Interval::new(&start, &end)) {
            examination.add_key(&entry.key, || {
                let kv = entry.load(view);
                has_all_values &= kv.is_some();
                Some(kv?.value)
            });
        }

        refused_candidates.into_iter().for_each(|candidate| examination.add_refused_candidate(candidate));

        let mut jobs = Jobs::default();
        let has_all_jobs = jobs::visit(view, |name, run, is_interrupted| {
            let is_overdue = examination.add_job(name, Some(run), is_interrupted);
            jobs.add(name, Some(run), is_interrupted, is_overdue, self.jobs.names_max);
        });
        // A schedule records its own progress, so it can be examined without a run.
        for name in examination.unexamined_jobs() {
            let is_interrupted = false;
            let is_overdue = examination.add_job(&name, None, is_interrupted);
            jobs.add(&name, None, is_interrupted, is_overdue, self.jobs.names_max);
        }

        let census = examination.census();
        let has_room = examination.has_room_for_failures();
        let mut problems = examination.finish();
        has_all_values &= collisions.is_some();
        problems.extend(collisions.into_iter().flatten());
        problems.extend(self.api_conflicts.problems());
        problems.extend(self.revision_ahead(corrected_unix_ms.unsigned_abs()));
        problems.extend(
            self.peers.timeline().into_iter().flat_map(|timeline| sync_keys::problems(view, timeline)),
        );
        let incomplete = unmet(&[
            (has_all_values, "some keys could not be read"),
            (has_all_jobs, "there is too much data below once/ to examine all jobs"),
            (has_room, "too many instances have failed or stopped to remember further ones"),
            (problems.len() <= PROBLEMS_MAX, "there are too many problems to keep them all"),
        ]);
        problems.sort_unstable();
        problems.truncate(PROBLEMS_MAX);
        Scan { census, jobs, problems, incomplete, unix_ms }
    }

    fn revision_ahead(&self, now_unix_ms: u64) -> Option<Problem> {
        let revision = self.view.machine().revision();
        raise::is_ahead_of_clock(revision, now_unix_ms, self.revision_skip)
            .then(|| tenure_problems::revision_ahead(revision.0))
    }
}

/// Returns the reasons beside the conditions that are false.
fn unmet(conditions: &[(bool, &str)]) -> Vec<String> {
    conditions.iter().filter(|(is_met, _)| !is_met).map(|(_, reason)| (*reason).to_owned()).collect()
}

impl Report {
    /// Returns the problems, the most urgent first.
    pub fn problems(&self) -> Vec<&Problem> {
        let mut problems: Vec<_> = self.scan.problems.iter().chain(&self.of_members).collect();
        problems.sort();
        problems
    }

    /// Returns the name of a subject in the metrics, if those hide its own.
    pub fn alias(&self, kind: Kind, name: &str) -> Option<String> {
        self.aliases.as_ref()?.of(kind, name)
    }

    /// Returns the value of a subject's label `name`, or `None` if it gets no series of its own.
    fn label(&self, kind: Kind, name: &str) -> Option<String> {
        if self.shows_names || !kind.is_of_application() {
            Some(jobs::label_value(name))
        } else {
            self.alias(kind, name)
        }
    }

    pub fn census(&self) -> &Census {
        &self.scan.census
    }

    pub fn checked_unix_ms(&self) -> u64 {
        self.scan.unix_ms
    }

    /// Renders the metrics with a registry of their own, so that a series ends with its problem.
    fn render(&self, jobs: &JobMetrics) -> String {
        let registry = Registry::default();
        let incomplete = ("tenure_problems_incomplete", "1 if this member could not check for all problems.");
        registry.gauge(incomplete, &[]).set(f64::from(!self.incomplete.is_empty()));

        let mut problems = self.problems();
        problems.retain(|problem| !problem.is_explained);
        let labels =
            |code: Code, severity: Severity| [("code", code.as_str()), ("severity", severity.as_str())];
        let count = |code, severity| {
            registry.gauge(("tenure_problems", "Current problems."), &labels(code, severity))
        };
        Code::ALL.iter().for_each(|&code| count(code, code.severity()).set(0.0));
        count(Code::SlowDisk, Severity::Error).set(0.0);
        problems.iter().for_each(|problem| count(problem.code, problem.severity).increment(1.0));

        let mut job_names = 0..jobs.names_max;
        problems.retain(|problem| problem.code.kind() != Kind::Job || job_names.next().is_some());
        let labelled = problems
            .into_iter()
            .filter_map(|problem| Some((problem, self.label(problem.code.kind(), &problem.name)?)));

        let named = ("tenure_problem", "1 for each of the 200 most urgent problems.");
        for (problem, name) in labelled.take(NAMED_MAX) {
            let [code, severity] = labels(problem.code, problem.severity);
            registry.gauge(named, &[code, severity, ("name", &name)]).set(1.0);
        }
        registry.render()
    }
}
