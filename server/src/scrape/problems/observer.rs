//! Gathers this member's facts: its metrics, and the problems that only it can see. Those are its
//! own faults, its links to the others, and the trends of its space. Needs no quorum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tenure_proto::internal::{MemberFacts, Observation};
use tenure_recipes::problems::{Code, Forecast, Metrics, Problem, members, within};
use tokio::sync::Mutex;

use crate::metrics::{Meters, Registry};
use crate::node::{Members, Node};
use crate::raft::Consensus;
use crate::runtime::clock::Clock;
use crate::runtime::simulation;
use crate::scrape::FactMetrics;
use crate::scrape::cached::{Cached, Responses};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of outages of each other member whose times are kept.
const OUTAGES_KEPT: usize = 8;

pub struct Observer {
    name: String,
    consensus: Consensus,
    members: Members,
    clock: Arc<dyn Clock>,
    registry: Arc<Registry>,
    meters: Arc<Meters>,
    applied_indexes: Cached<u64>,
    state: Arc<Mutex<State>>,
}

struct State {
    metrics: FactMetrics,
    quota_forecast: Forecast,
    disk_forecasts: BTreeMap<String, Forecast>,
    links: BTreeMap<u64, Link>,
    /// Some file systems report no used blocks at all.
    has_seen_log: bool,
}

#[derive(Default)]
struct Link {
    is_up: bool,
    outages_unix_ms: Vec<i64>,
}

impl Observer {
    pub(in crate::scrape) fn new(
        node: &Node,
        name: &str,
        registry: Arc<Registry>,
        metrics: FactMetrics,
    ) -> Observer {
        let members = node.members.clone();
        let applied_indexes = Cached::new(node.clock.clone(), move |id| {
            let members = members.clone();
            Box::pin(async move { members.probe(id).await })
        });
        let state = State {
            metrics,
            quota_forecast: Forecast::default(),
            disk_forecasts: BTreeMap::new(),
            links: BTreeMap::new(),
            has_seen_log: false,
        };

        Observer {
            name: name.to_owned(),
            consensus: node.consensus.clone(),
            members: node.members.clone(),
            clock: node.clock.clone(),
            registry,
            meters: node.meters.clone(),
            applied_indexes,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Feeds the forecasts, so that they do not depend on requests. Never returns.
    pub async fn sample(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.facts(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns the applied index of each member that responds.
    pub async fn probe(&self, patience: Duration) -> Responses<u64> {
        self.applied_indexes.get(&self.members.ids(), patience).await
    }

    /// Returns the facts, and whether they are complete, or `None` during shutdown. If other members
    /// do not respond within `patience`, their previous state counts.
    pub async fn facts(self: &Arc<Self>, patience: Duration) -> Option<(MemberFacts, bool)> {
        let responses = self.probe(patience).await;

        // An owned guard, because the blocking task keeps running if the request is cancelled.
        let mut state = self.state.clone().lock_owned().await;
        let this = self.clone();
        let gather = move || {
            let metrics = this.read_metrics(&mut state);
            let mut problems = this.forecast(&mut state, &metrics);
            problems.extend(this.fault(&mut state, &metrics));
            problems.extend(this.examine_links(&mut state, &responses));

            let has_asked_all = this.members.ids().iter().all(|id| responses.contains_key(id));
            let is_complete = has_asked_all && metrics.value("tenure_disk_available_bytes").is_some();
            let observations = problems.into_iter().map(|Problem { code, name, predicate, .. }| {
                Observation { code: code.as_str().to_owned(), name, predicate }
            });
            let observations = observations.collect();
            (MemberFacts { metrics: metrics.0, observations, ..MemberFacts::default() }, is_complete)
        };
        simulation::blocking(gather).await.ok()
    }

    fn read_metrics(&self, state: &mut State) -> Metrics {
        state.metrics.update();
        let mut metrics = Metrics::parse(&self.registry.render_selected(|name| !name.starts_with("grpc_")));

        let average_s = self.meters.disk.recent_sync().as_secs_f64();
        let recent = (
            "tenure_disk_recent_fsync_seconds",
            "Average duration of the log's fsyncs in the last 20 s, in which each second counts once; 0 if there were too few.",
        );
        self.registry.gauge(recent, &[]).set(average_s);
        metrics.0.insert(recent.0.to_owned(), average_s);

        // This stays out of the registry, because its page needs no login.
        if let Some((expiry_s, user)) = state.metrics.certificates.earliest_caller(self.clock.now_ms()) {
            members::add_caller(&mut metrics, &user, expiry_s);
        }
        metrics
    }

    fn forecast(&self, state: &mut State, metrics: &Metrics) -> Vec<Problem> {
        let now_unix_ms = self.clock.unix_ms();
        let mut problems = Vec::new();

        if let Some((used, quota)) = members::quota_use(metrics)
            && let Some(hours) = state.quota_forecast.update(now_unix_ms, (quota - used) as u64)
        {
            problems.push(Problem::new(
                Code::QuotaFilling,
                "",
                format!("will fill its quota {}", within(hours)),
            ));
        }
        for (disk, free) in metrics.by_label("tenure_disk_available_bytes", "disk") {
            let forecast = state.disk_forecasts.entry(disk.to_owned()).or_default();
            if let Some(hours) = forecast.update(now_unix_ms, free as u64) {
                let predicate = format!("will fill its {} disk {}", members::directory(disk), within(hours));
                problems.push(Problem::new(Code::DiskFilling, &self.name, predicate));
            }
        }
        problems
    }

    fn fault(&self, state: &mut State, metrics: &Metrics) -> Option<Problem> {
        let has_log = metrics.value("tenure_log_disk_bytes").is_some_and(|bytes| bytes > 0.0);
        state.has_seen_log |= has_log;
        if state.has_seen_log && !has_log {
            let predicate = "has lost its log files, and stops at the next write: save a backup now";
            return Some(Problem::new(Code::MemberUnhealthy, &self.name, predicate));
        }

        let health = *self.consensus.health().borrow();
        let lag = health.is_lagging.then(|| "it has been behind the leader for over five seconds".to_owned());
        let fault = health.problem.map(|problem| problem.to_string()).or(lag)?;

        let error = self.consensus.snapshot_error().map(|error| format!(" ({error})")).unwrap_or_default();
        Some(Problem::new(Code::MemberUnhealthy, &self.name, format!("reports: {fault}{error}")))
    }

    fn examine_links(&self, state: &mut State, responses: &Responses<u64>) -> Vec<Problem> {
        let now_unix_ms = self.clock.unix_ms().cast_signed();
        let has_leader = !self.consensus.leadership().borrow().lost;
        let mut started = self.members.list();
        started.retain(|member| !member.name.is_empty());
        state.links.retain(|id, _| started.iter().any(|member| member.id == *id));

        let mut problems = Vec::new();
        for member in started {
            // The member may have joined since the probe.
            let Some(is_up) = responses.get(&member.id).map(Option::is_some) else { continue };
            if !is_up {
                let predicate = format!("does not respond to {}", self.name);
                problems.push(Problem::new(Code::MemberUnreachable, &member.name, predicate));
            }

            // Without a leader, this member may be the one that is cut off.
            let Link { is_up: was_up, outages_unix_ms: times } = state.links.entry(member.id).or_default();
            if std::mem::replace(was_up, is_up) && !is_up && has_leader {
                times.push(now_unix_ms);
                times.drain(..times.len().saturating_sub(OUTAGES_KEPT));
            }
            let predicate = format!("has stopped responding to {}", self.name);
            problems.extend(Problem::if_repeated(
                Code::MemberUnstable,
                &member.name,
                &predicate,
                times,
                now_unix_ms,
            ));
        }
        problems
    }
}
