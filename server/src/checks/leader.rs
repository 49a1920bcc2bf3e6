//! Runs the schedule while this member leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::MutexGuard;
use tenure_grpc::internal::health_checks_client::HealthChecksClient;
use tenure_proto::internal::{CheckRequest, CheckResult, CheckTarget};
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::{Health, Heartbeat, HeartbeatResult, ServiceRange, WatchInstancesRequest};
use tenure_recipes::Failure;
use tenure_recipes::registry::{CheckedServices, Follow, HEARTBEATS_MAX, Registry, Update, timeout_ms};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::results::CheckResults;
use super::schedule::{Check, Next, Schedule};
use super::service::{Checker, TARGETS_MAX};
use crate::clock::Clock;
use crate::node::LocalStore;
use crate::offload;
use crate::peers::{Lane, Peers};
use crate::raft::{Leadership, View};

/// Time for which checks and heartbeats are collected, so that they share messages.
const COLLECT_MS: u64 = 500;
/// Time that a member has to respond, in addition to twice the longest check timeout: a check may
/// have to wait for a permit.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// Time for which an unresponsive member receives no checks.
const AWAY_MS: u64 = 10_000;
/// Maximum number of checks in progress.
const UNDER_WAY_MAX: usize = 4_000;
/// Maximum number of unread changes of instances.
const UPDATES_MAX: usize = 64;
/// Delay before the work starts again after an error.
const RETRY: Duration = Duration::from_secs(1);

pub struct Leader {
    pub registry: Registry<LocalStore>,
    pub view: Arc<View>,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
    pub leadership: watch::Receiver<Leadership>,
    pub checker: Arc<Checker>,
    pub results: CheckResults,
}

/// A change of a service's instances.
type Told = Result<(String, Update), Failure>;

/// The result of a background operation.
enum Done {
    Checked(u64, Vec<Check>, Option<Vec<CheckResult>>),
    Beaten(Vec<Heartbeat>, Option<Vec<HeartbeatResult>>),
    Removed,
}

/// State of one leadership.
struct Work<'a> {
    leader: &'a Leader,
    running: FuturesUnordered<BoxFuture<'a, Done>>,
    /// Number of checks that have no result yet.
    under_way: usize,
    /// Results that wait for the next message to the registry.
    reports: Vec<Heartbeat>,
    is_beating: bool,
    /// Unresponsive members, with the time at which their backoff ends.
    away: BTreeMap<u64, u64>,
    followers: JoinSet<()>,
    followed: BTreeMap<String, AbortHandle>,
    updates: mpsc::Sender<Told>,
    collected_ms: u64,
}

impl Leader {
    pub async fn run(self) {
        let mut leadership = self.leadership.clone();
        while leadership.wait_for(|state| state.here).await.is_ok() {
            let result = tokio::select! {
                result = self.lead() => result,
                _ = leadership.wait_for(|state| !state.here) => Ok(()),
            };

            *self.results.schedule() = Schedule::default();
            if let Err(failure) = result {
                tracing::debug!(%failure, "restarting health checks after an error");
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Works until the registry fails. The next call lists everything again.
    async fn lead(&self) -> Result<(), Failure> {
        let mut services = self.registry.checked_services().await?;
        let (updates, mut receiver) = mpsc::channel(UPDATES_MAX);
        let mut state = Work {
            leader: self,
            running: FuturesUnordered::new(),
            under_way: 0,
            reports: Vec::new(),
            is_beating: false,
            away: BTreeMap::new(),
            followers: JoinSet::new(),
            followed: BTreeMap::new(),
            updates,
            collected_ms: 0,
        };
        state.follow(&services)?;

        loop {
            let wait = state.wait();
            tokio::select! {
                changed = services.changed() => {
                    changed?;
                    state.follow(&services)?;
                }
                Some(received) = receiver.recv() => {
                    let (service, update) = received?;
                    // Any update may concern all instances of a service.
                    offload::leave_runtime().await;
                    state.update(&service, update);
                }
                Some(completion) = state.running.next() => state.finish(completion),
                () = wait => state.start(),
            }
        }
    }

    /// Runs checks on a member. Returns `None` if it does not respond.
    async fn ask(&self, member: u64, targets: Vec<CheckTarget>) -> Option<Vec<CheckResult>> {
        if member == self.peers.own().0 {
            return Some(self.checker.run(&targets).await);
        }

        let longest_ms = targets.iter().filter_map(|target| target.check.as_ref()).map(timeout_ms).max();
        let timeout = ANSWER_TIME + 2 * Duration::from_millis(longest_ms.unwrap_or_default());

        let mut client = HealthChecksClient::new(self.peers.channel(member, Lane::Forwarding)?);
        let call = client.run(self.peers.address(member, CheckRequest { targets }));
        Some(tokio::time::timeout(timeout, call).await.ok()?.ok()?.into_inner().results)
    }
}

impl<'a> Work<'a> {
    fn schedule(&self) -> MutexGuard<'a, Schedule> {
        self.leader.results.schedule()
    }

    /// Watches the instances of all services that have a check.
    fn follow(&mut self, services: &CheckedServices<LocalStore>) -> Result<(), Failure> {
        let changed: BTreeSet<String> = self.schedule().set_policies(services.policies());
        for service in changed {
            if let Some(task) = self.followed.remove(&service) {
                task.abort();
            }
            if !services.policies().contains_key(&service) {
                continue;
            }

            let range = Some(ServiceRange { which: Some(Which::Service(service.clone())) });
            let request = WatchInstancesRequest { services: range, ..WatchInstancesRequest::default() };
            let watch = self.leader.registry.follow(request);
            let watch = watch.map_err(|error| Failure::Invalid(error.to_string()))?;

            let task = tell(service.clone(), watch, self.updates.clone());
            let task = self.followers.spawn(offload::run(offload::Lane::Bulk, task));
            self.followed.insert(service, task);
        }
        Ok(())
    }

    fn update(&mut self, service: &str, update: Update) {
        let now_ms = self.leader.clock.now_ms();
        match update {
            Update::Part(instances) => {
                for instance in &instances {
                    self.schedule().update(instance, now_ms);
                }
            }
            Update::Delta(delta) => {
                let delta = delta.into_response();
                for instance in &delta.upserts {
                    self.schedule().update(instance, now_ms);
                }
                for removal in delta.removals {
                    self.schedule().forget_instance(removal.service, removal.id);
                }
            }
            Update::Reset(_) => self.schedule().clear(service),
            Update::End(_) | Update::Resumed(_) => {}
        }
    }

    /// Waits until something is due.
    fn wait(&self) -> impl Future<Output = ()> + use<> {
        let now_ms = self.leader.clock.now_ms();
        let next_ms = if self.reports.is_empty() { self.schedule().next_ms() } else { Some(now_ms) };
        let next_ms = next_ms.map(|next_ms| next_ms.max(self.collected_ms + COLLECT_MS));

        async move {
            match next_ms {
                Some(next_ms) => {
                    tokio::time::sleep(Duration::from_millis(next_ms.saturating_sub(now_ms))).await
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Starts the heartbeats and checks that are due.
    fn start(&mut self) {
        let now_ms = self.leader.clock.now_ms();
        self.collected_ms = now_ms;
        self.beat(now_ms);

        let members = self.members(now_ms);
        let capacity = UNDER_WAY_MAX.saturating_sub(self.under_way);
        let mut due: BTreeMap<u64, Vec<Check>> = BTreeMap::new();
        let checks = self.schedule().take_checks(&members, capacity, now_ms);
        for (member, check) in checks {
            self.under_way += 1;
            due.entry(member).or_default().push(check);
        }

        self.ask(due);
    }

    fn ask(&mut self, due: BTreeMap<u64, Vec<Check>>) {
        let leader = self.leader;
        for (member, mut checks) in due {
            while !checks.is_empty() {
                let batch = checks.split_off(checks.len().saturating_sub(TARGETS_MAX));
                let targets = batch.iter().map(|check| check.target.clone()).collect();
                self.running.push(Box::pin(async move {
                    let results = leader.ask(member, targets).await;
                    Done::Checked(member, batch, results)
                }));
            }
        }
    }

    /// Sends results and due heartbeats to the registry, one message at a time.
    fn beat(&mut self, now_ms: u64) {
        if self.is_beating {
            return;
        }

        let rest = self.reports.split_off(self.reports.len().min(HEARTBEATS_MAX));
        let mut heartbeats = std::mem::replace(&mut self.reports, rest);
        heartbeats.extend(self.schedule().take_heartbeats(HEARTBEATS_MAX - heartbeats.len(), now_ms));
        if heartbeats.is_empty() {
            return;
        }

        self.is_beating = true;
        let leader = self.leader;
        self.running.push(Box::pin(async move {
            let results = leader.registry.heartbeat(&heartbeats).await;
            if let Err(error) = &results {
                tracing::debug!(%error, "cannot record health check results");
            }
            Done::Beaten(heartbeats, results.ok())
        }));
    }

    /// Returns the members that are not in backoff.
    fn members(&mut self, now_ms: u64) -> Vec<u64> {
        self.away.retain(|_, until_ms| now_ms < *until_ms);
        let machine = self.leader.view.machine();
        machine.members().iter().map(|member| member.id).filter(|id| !self.away.contains_key(id)).collect()
    }

    fn finish(&mut self, completion: Done) {
        let now_ms = self.leader.clock.now_ms();
        match completion {
            Done::Checked(member, checks, results) => {
                if results.is_none() {
                    self.away.insert(member, now_ms + AWAY_MS);
                }
                self.hear(checks, results.unwrap_or_default(), now_ms);
            }
            Done::Beaten(heartbeats, results) => {
                self.is_beating = false;
                for (heartbeat, result) in heartbeats.into_iter().zip(results.unwrap_or_default()) {
                    self.schedule().heard(heartbeat, &result, now_ms);
                }
            }
            Done::Removed => {}
        }
    }

    fn hear(&mut self, checks: Vec<Check>, results: Vec<CheckResult>, now_ms: u64) {
        let members = self.members(now_ms);
        let mut rechecks: BTreeMap<u64, Vec<Check>> = BTreeMap::new();
        let has_verdict = |result: &CheckResult| result.health() != Health::Unspecified;
        let results =
            results.into_iter().map(|result| Some(result).filter(has_verdict)).chain(std::iter::repeat(None));

        for (check, result) in checks.into_iter().zip(results) {
            let next = self.schedule().hear(check, result, &members, now_ms);
            match next {
                Next::Ask(member, check) => {
                    rechecks.entry(member).or_default().push(check);
                    continue;
                }
                Next::Report(heartbeat) => self.reports.push(heartbeat),
                Next::Remove(request) => {
                    let leader = self.leader;
                    tracing::info!(
                        service = request.service,
                        id = request.id,
                        "removing an instance that stays critical"
                    );
                    self.running.push(Box::pin(async move {
                        // If it fails, the next check removes the instance.
                        let _ = leader.registry.deregister(request).await;
                        Done::Removed
                    }));
                }
                Next::Nothing => {}
            }
            self.under_way -= 1;
        }

        self.ask(rechecks);
    }
}

/// Forwards a service's updates until an error occurs or the receiver is dropped.
async fn tell(service: String, mut watch: Follow<LocalStore>, updates: mpsc::Sender<Told>) {
    loop {
        let result = watch.next().await.map(|update| (service.clone(), update));
        let is_ok = result.is_ok();
        if updates.send(result).await.is_err() || !is_ok {
            return;
        }
    }
}
