//! Gathers this member's facts, and the problems that only it can see. Those are its
//! own faults, its links to the others, their clocks, and the trends of its space. Needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tenure_problems::clocks::{self, Reading};
use tenure_problems::{Code, Forecast, MisdirectedCalls, Problem, members, within};
use tenure_proto::internal::{DnsNames, MemberFacts, Observation};
use tokio::sync::Mutex;

use super::cached::{Cached, Responses};
use super::facts::FactMetrics;
use super::load::Load;
use super::protection::Protection;
use crate::config::Config;
use crate::metrics::{Duties, Registry};
use crate::node::{Members, Node, Probed};
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::runtime::clock::Clock;
use crate::runtime::simulation;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of outages of each other member whose times are kept.
const OUTAGES_KEPT: usize = 8;
/// Time that a registration waits for a member that has never been probed.
const FIRST_PROBE_PATIENCE: Duration = Duration::from_millis(250);

const CONNECTED: (&str, &str) =
    ("tenure_peer_connected", "Whether all connections that a failover would need are open to the peer.");

pub struct Observer {
    name: String,
    pub protection: Protection,
    pub load: Load,
    consensus: Consensus,
    members: Members,
    peers: Peers,
    clock: Arc<dyn Clock>,
    registry: Arc<Registry>,
    duties: Duties,
    probes: Cached<Probed>,
    state: Arc<Mutex<State>>,
    latest: parking_lot::Mutex<MemberFacts>,
    /// The last known names of each member's DNS; `None` if it has never told them.
    dns_names: parking_lot::Mutex<BTreeMap<u64, Option<DnsNames>>>,
    misdirected: parking_lot::Mutex<MisdirectedCalls>,
}

struct State {
    metrics: FactMetrics,
    quota_forecast: Forecast,
    disk_forecasts: BTreeMap<String, Forecast>,
    links: BTreeMap<u64, Link>,
    /// The subjects whose clocks have been logged since all clocks last agreed.
    skewed: BTreeSet<String>,
    /// Some file systems report no used blocks at all.
    has_seen_log: bool,
}

#[derive(Default)]
struct Link {
    is_up: bool,
    outages_unix_ms: Vec<i64>,
}

impl Observer {
    pub fn new(node: &Node, config: &Config, registry: Arc<Registry>, metrics: FactMetrics) -> Observer {
        let members = node.members.clone();
        let peers = node.peers.clone();
        let probes =
            Cached::new(node.clock.clone(), move |id| Box::pin(probe(id, members.clone(), peers.clone())));
        let state = State {
            metrics,
            quota_forecast: Forecast::default(),
            disk_forecasts: BTreeMap::new(),
            links: BTreeMap::new(),
            skewed: BTreeSet::new(),
            has_seen_log: false,
        };

        Observer {
            name: config.name.clone(),
            protection: Protection::new(node, config),
            load: Load::new(node),
            consensus: node.consensus.clone(),
            members: node.members.clone(),
            peers: node.peers.clone(),
            clock: node.clock.clone(),
            registry,
            duties: node.meters.duties.clone(),
            probes,
            state: Arc::new(Mutex::new(state)),
            latest: parking_lot::Mutex::default(),
            dns_names: parking_lot::Mutex::default(),
            misdirected: parking_lot::Mutex::default(),
        }
    }

    /// Feeds the forecasts and the status, so that they do not depend on requests. Never returns.
    pub async fn sample(self: Arc<Self>) {
        // The first sample omits the other members, which may still be starting.
        self.gather(Responses::new()).await;
        loop {
            self.load.applying_percent();
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.facts(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns this member's own figures from the latest sample or request.
    pub fn latest_facts(&self) -> MemberFacts {
        self.latest.lock().clone()
    }

    /// Returns the state of each member that responds.
    pub async fn probe(&self, patience: Duration) -> Responses<Probed> {
        let ids = self.members.ids();
        let responses = self.probes.get(&ids, patience).await;

        let mut dns_names = self.dns_names.lock();
        dns_names.retain(|id, _| ids.contains(id));
        for id in ids {
            let known = dns_names.entry(id).or_default();
            if let Some(Some(probed)) = responses.get(&id) {
                known.clone_from(&probed.dns_names);
            }
        }
        responses
    }

    /// Returns false if it is known that no member's DNS exposes `name`.
    pub async fn may_be_in_dns(&self, name: &str) -> bool {
        if self.members.ids().iter().any(|id| !self.dns_names.lock().contains_key(id)) {
            self.probe(FIRST_PROBE_PATIENCE).await;
        }
        let exposes = |names: &DnsNames| names.prefixes.iter().any(|prefix| name.starts_with(prefix));
        self.dns_names.lock().values().any(|names| names.as_ref().is_none_or(exposes))
    }

    pub fn record_misdirected_call(&self, cluster: u64) {
        self.misdirected.lock().record(cluster, self.clock.now_ms());
    }

    /// Returns the facts, and whether all members were probed, or `None` during shutdown. If others
    /// do not respond within `patience`, their previous state counts.
    pub async fn facts(self: &Arc<Self>, patience: Duration) -> Option<(MemberFacts, bool)> {
        self.gather(self.probe(patience).await).await
    }

    async fn gather(self: &Arc<Self>, responses: Responses<Probed>) -> Option<(MemberFacts, bool)> {
        // An owned guard, because the blocking task keeps running if the request is cancelled.
        let mut state = self.state.clone().lock_owned().await;
        let this = self.clone();
        let gather = move || {
            let facts = state.metrics.read(this.clock.now_ms());
            this.latest.lock().clone_from(&facts);

            let mut problems = this.forecast(&mut state, &facts);
            problems.extend(this.fault(&mut state, &facts));
            problems.extend(this.failing_tasks());
            problems.extend(this.load.problems(&this.name));
            problems.extend(this.protection.problem());
            problems.extend(this.protection.ignored_password());
            problems.extend(this.misdirected.lock().problem(&this.name, this.clock.now_ms()));
            problems.extend(this.examine_links(&mut state, &responses));
            problems.extend(this.examine_clocks(&mut state, &responses));

            let has_asked_all = this.members.ids().iter().all(|id| responses.contains_key(id));
            let observations = problems.into_iter().map(|Problem { code, name, predicate, .. }| {
                Observation { code: code.as_str().to_owned(), name, predicate }
            });
            let observations = observations.collect();
            let has_unlisted_names = this.protection.has_unlisted_names();
            (
                MemberFacts { observations, has_unlisted_names, connected: this.connected(), ..facts },
                has_asked_all,
            )
        };
        simulation::blocking(gather).await.ok()
    }

    /// Returns the members to which all connections are open, and updates their metrics.
    fn connected(&self) -> Vec<u64> {
        // These include former members, whose series would otherwise stay at 1.
        let others =
            self.peers.traffic().into_iter().map(|(id, _)| id).filter(|id| *id != self.peers.local_id().0);
        let connected = others.filter(|id| {
            let is_connected = self.peers.is_connected(*id);
            self.registry.gauge(CONNECTED, &[("Remote", &format!("{id:x}"))]).set(f64::from(is_connected));
            is_connected
        });
        connected.collect()
    }

    fn forecast(&self, state: &mut State, facts: &MemberFacts) -> Vec<Problem> {
        let now_unix_ms = self.clock.unix_ms();
        let mut problems = Vec::new();

        if let Some((used, quota)) = members::quota_use(facts)
            && let Some(hours) = state.quota_forecast.update(now_unix_ms, quota.saturating_sub(used))
        {
            problems.push(Problem::new(
                Code::QuotaFilling,
                "",
                format!("will fill its quota {}", within(hours)),
            ));
        }
        for disk in &facts.disks {
            let forecast = state.disk_forecasts.entry(disk.directory.clone()).or_default();
            if let Some(hours) = forecast.update(now_unix_ms, disk.free_bytes) {
                let predicate = format!("will fill its {} disk {}", disk.directory, within(hours));
                problems.push(Problem::new(Code::DiskFilling, &self.name, predicate));
            }
        }
        problems
    }

    fn fault(&self, state: &mut State, facts: &MemberFacts) -> Option<Problem> {
        let has_log = facts.log_file_bytes > 0;
        state.has_seen_log |= has_log;
        if state.has_seen_log && !has_log {
            let predicate = "has lost its log files, and stops at the next write: save a backup now";
            return Some(Problem::new(Code::MemberUnhealthy, &self.name, predicate));
        }

        let health = *self.consensus.health().borrow();
        let lag = health.is_lagging.then(|| "it has been behind the leader for over five seconds".to_owned());
        let fault = health.impairment.map(|impairment| impairment.to_string()).or(lag)?;

        let error = self.consensus.snapshot_error().map(|error| format!(" ({error})")).unwrap_or_default();
        Some(Problem::new(Code::MemberUnhealthy, &self.name, format!("reports: {fault}{error}")))
    }

    fn failing_tasks(&self) -> Option<Problem> {
        let overdue = self.duties.overdue().into_iter();
        let tasks: Vec<String> = overdue.map(|(task, reason)| format!("{task} ({reason})")).collect();

        let leadership = *self.consensus.leadership().borrow();
        let predicate = format!("leads, but cannot {}", tasks.join(", nor "));
        (leadership.is_leader && !leadership.lost && !tasks.is_empty())
            .then(|| Problem::new(Code::TaskFailing, &self.name, predicate))
    }

    fn examine_links(&self, state: &mut State, responses: &Responses<Probed>) -> Vec<Problem> {
        let now_unix_ms = self.clock.unix_ms().cast_signed();
        let has_leader = !self.consensus.leadership().borrow().lost;
        let mut started = self.members.list();
        started.retain(|member| !member.name.is_empty());
        state.links.retain(|id, _| started.iter().any(|member| member.id == *id));

        let mut problems = Vec::new();
        for member in started {
            // The member may have joined since the probe.
            let Some(is_up) = responses.get(&member.id).map(Option::is_some) else { continue };
            let cause =
                self.peers.connection_error(member.id).filter(|_| !self.peers.is_connected(member.id));
            if !is_up || cause.is_some() {
                let failure = if is_up { "accepts no new connection from" } else { "does not respond to" };
                let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
                let predicate = format!("{failure} {}{cause}", self.name);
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

    /// Returns the clock of each member that has responded, with its name.
    pub fn clocks(&self, responses: &Responses<Probed>) -> Vec<(String, Reading)> {
        let clocks = self.members.list().into_iter().filter_map(|member| {
            Some((members::label(member.id, &member.name), responses.get(&member.id)?.as_ref()?.clock))
        });
        clocks.collect()
    }

    /// Returns the problems of clocks, and logs when one begins or ends.
    fn examine_clocks(&self, state: &mut State, responses: &Responses<Probed>) -> Vec<Problem> {
        let problems = clocks::examine(&self.clocks(responses));
        for problem in problems.iter().filter(|problem| state.skewed.insert(problem.name.clone())) {
            tracing::warn!(
                problem = problem.to_message().message,
                "the clock of a member differs from those of the other members by more than a second; check \
                 its time synchronisation (NTP)"
            );
        }

        if problems.is_empty() && responses.values().all(Option::is_some) {
            for name in std::mem::take(&mut state.skewed) {
                tracing::info!(name, "the clock of a member is in sync again");
            }
        }
        problems
    }
}

/// Queries a member. Also tries the missing connections, in case the member has just returned.
async fn probe(id: u64, members: Members, peers: Peers) -> Option<Probed> {
    let connect = async {
        if id != peers.local_id().0 {
            let _ = tokio::time::timeout(peers.response_timeout(), peers.connect(id)).await;
        }
    };
    tokio::join!(members.probe(id), connect).0
}
