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
use tenure_proto::tenure::v1::{
    DeregisterRequest, Health, Heartbeat, HeartbeatResult, ServiceRange, WatchInstancesRequest,
};
use tenure_recipes::Failure;
use tenure_recipes::registry::{CheckedServices, Follow, HEARTBEATS_MAX, Registry, Update, timeout_ms};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::results::CheckResults;
use super::schedule::{Check, Next, Schedule};
use super::service::{Checker, TARGETS_MAX};
use crate::metrics::Duties;
use crate::node::LocalStore;
use crate::peers::{Peers, Purpose};
use crate::raft::{Leadership, View};
use crate::runtime::clock::Clock;
use crate::runtime::offload;

/// Time for which checks and heartbeats are collected, so that they share messages.
const BATCH_INTERVAL_MS: u64 = 500;
/// Time that a member has to respond, in addition to twice the longest check timeout: a check may
/// have to wait for a permit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which an unresponsive member receives no checks.
const BACKOFF_MS: u64 = 10_000;
/// Maximum number of checks in progress.
const IN_FLIGHT_MAX: usize = 4_000;
/// Maximum number of unread changes of instances.
const UPDATES_MAX: usize = 64;
/// Delay before the work starts again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Leader {
    pub registry: Registry<LocalStore>,
    pub view: Arc<View>,
    pub peers: Peers,
    pub clock: Arc<dyn Clock>,
    pub leadership: watch::Receiver<Leadership>,
    pub checker: Arc<Checker>,
    pub results: CheckResults,
    pub duties: Duties,
}

/// A change of a service's instances.
type ServiceUpdate = Result<(String, Update), Failure>;

/// The result of a background operation.
enum Completion {
    Checked(u64, Vec<Check>, Option<Vec<CheckResult>>),
    HeartbeatsSent(Vec<Heartbeat>, Option<Vec<HeartbeatResult>>),
    Removed,
}

/// State of one leadership.
struct LeaderState<'a> {
    leader: &'a Leader,
    running: FuturesUnordered<BoxFuture<'a, Completion>>,
    /// Number of checks that have no result yet.
    in_flight: usize,
    /// Results that wait for the next message to the registry.
    reports: Vec<Heartbeat>,
    heartbeat_in_flight: bool,
    /// Unresponsive members, with the time at which their backoff ends.
    backoff_until_ms: BTreeMap<u64, u64>,
    watch_tasks: JoinSet<()>,
    watched_services: BTreeMap<String, AbortHandle>,
    updates: mpsc::Sender<ServiceUpdate>,
    last_batch_ms: u64,
}

impl Leader {
    /// Runs the health checks whenever this member is the leader. Restarts them after an error.
    pub async fn run(self) {
        let mut leadership = self.leadership.clone();
        while leadership.wait_for(|state| state.is_leader).await.is_ok() {
            let result = tokio::select! {
                result = self.lead() => result,
                deposed = leadership.wait_for(|state| !state.is_leader) => match deposed {
                    Ok(_) => Ok(()),
                    // Raft has failed. Its last state stays that of a leader, so this loop would spin.
                    Err(_) => return,
                },
            };

            // The next run rebuilds the schedule from the registry.
            *self.results.schedule() = Schedule::default();
            self.duties.record("check remote instances", &result, RETRY_DELAY);
            if let Err(failure) = result {
                tracing::debug!(%failure, "restarting health checks after an error");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Loads the checked services and runs their checks until a registry operation fails.
    async fn lead(&self) -> Result<(), Failure> {
        let mut services = self.registry.checked_services().await?;
        let (updates, mut receiver) = mpsc::channel(UPDATES_MAX);
        let mut state = LeaderState {
            leader: self,
            running: FuturesUnordered::new(),
            in_flight: 0,
            reports: Vec::new(),
            heartbeat_in_flight: false,
            backoff_until_ms: BTreeMap::new(),
            watch_tasks: JoinSet::new(),
            watched_services: BTreeMap::new(),
            updates,
            last_batch_ms: 0,
        };
        state.watch_services(&services)?;

        loop {
            let next_batch = state.wait_for_next_batch();
            tokio::select! {
                changed = services.changed() => {
                    changed?;
                    state.watch_services(&services)?;
                }
                Some(received) = receiver.recv() => {
                    let (service, update) = received?;
                    // One update may touch every instance of a service, so move off the runtime
                    // thread.
                    offload::leave_runtime().await;
                    state.apply_update(&service, update);
                }
                Some(completion) = state.running.next() => state.handle_completion(completion),
                () = next_batch => state.start_batch(),
            }
        }
    }

    /// Runs checks on a member. Returns `None` if it is unknown, or the call fails or times out.
    async fn run_checks_on(&self, member: u64, targets: Vec<CheckTarget>) -> Option<Vec<CheckResult>> {
        if member == self.peers.local_id().0 {
            return Some(self.checker.run(&targets).await);
        }

        // A check may wait one timeout for a permit, and another for the instance.
        let longest_ms = targets.iter().filter_map(|target| target.check.as_ref()).map(timeout_ms).max();
        let timeout = RESPONSE_TIMEOUT + 2 * Duration::from_millis(longest_ms.unwrap_or_default());

        let mut client = HealthChecksClient::new(self.peers.channel(member, Purpose::Forwarding)?);
        let call = client.run(self.peers.request_to(member, CheckRequest { targets }));
        let result = tokio::time::timeout(timeout, call).await.ok()?;
        Some(result.ok()?.into_inner().results)
    }
}

impl<'a> LeaderState<'a> {
    fn schedule(&self) -> MutexGuard<'a, Schedule> {
        self.leader.results.schedule()
    }

    /// Starts, restarts or stops the instance watch of each service whose check policy has changed.
    fn watch_services(&mut self, services: &CheckedServices<LocalStore>) -> Result<(), Failure> {
        let changed: BTreeSet<String> = self.schedule().set_policies(services.policies());
        // Results of the previous checks must not be reported any more.
        self.reports.retain(|report| !changed.contains(&report.service));
        for service in changed {
            // The schedule has dropped this service's instances. A new watch lists them again.
            if let Some(task) = self.watched_services.remove(&service) {
                task.abort();
            }
            if !services.policies().contains_key(&service) {
                continue;
            }

            let range = Some(ServiceRange { which: Some(Which::Service(service.clone())) });
            let request = WatchInstancesRequest { services: range, ..WatchInstancesRequest::default() };
            let watch = self.leader.registry.follow(request);
            let watch = watch.map_err(|error| Failure::Invalid(error.to_string()))?;

            let forwarding = forward_updates(service.clone(), watch, self.updates.clone());
            let task = self.watch_tasks.spawn(offload::run(offload::Lane::Bulk, forwarding));
            self.watched_services.insert(service, task);
        }

        // The set keeps aborted tasks until they are joined.
        while self.watch_tasks.try_join_next().is_some() {}
        Ok(())
    }

    /// Applies a change of a service's instances to the schedule.
    fn apply_update(&mut self, service: &str, update: Update) {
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
                    self.schedule().remove_instance(removal.service, removal.id);
                }
            }
            Update::Reset(_) => self.schedule().clear(service),
            Update::End(_) | Update::Resumed(_) => {}
        }
    }

    /// Waits until a check, heartbeat or report is due and the batch interval has elapsed. Never
    /// completes if nothing is scheduled at the time of the call.
    fn wait_for_next_batch(&self) -> impl Future<Output = ()> + use<> {
        let now_ms = self.leader.clock.now_ms();
        // Waiting reports are due at once.
        let due_ms = if self.reports.is_empty() { self.schedule().next_ms() } else { Some(now_ms) };
        let start_ms = due_ms.map(|due_ms| due_ms.max(self.last_batch_ms + BATCH_INTERVAL_MS));

        async move {
            match start_ms {
                Some(start_ms) => {
                    tokio::time::sleep(Duration::from_millis(start_ms.saturating_sub(now_ms))).await
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Starts the heartbeats and checks that are due.
    fn start_batch(&mut self) {
        let now_ms = self.leader.clock.now_ms();
        self.last_batch_ms = now_ms;
        self.send_heartbeats(now_ms);

        let members = self.available_members(now_ms);
        let capacity = IN_FLIGHT_MAX.saturating_sub(self.in_flight);
        let mut due: BTreeMap<u64, Vec<Check>> = BTreeMap::new();
        let checks = self.schedule().take_checks(&members, capacity, now_ms);
        for (member, check) in checks {
            self.in_flight += 1;
            due.entry(member).or_default().push(check);
        }

        self.dispatch(due);
    }

    /// Sends each member its checks, in requests of at most [`TARGETS_MAX`] targets.
    fn dispatch(&mut self, due: BTreeMap<u64, Vec<Check>>) {
        let leader = self.leader;
        for (member, mut checks) in due {
            while !checks.is_empty() {
                let batch = checks.split_off(checks.len().saturating_sub(TARGETS_MAX));
                let targets = batch.iter().map(|check| check.target.clone()).collect();
                self.running.push(Box::pin(async move {
                    let results = leader.run_checks_on(member, targets).await;
                    Completion::Checked(member, batch, results)
                }));
            }
        }
    }

    /// Sends results and due heartbeats to the registry, one message at a time.
    fn send_heartbeats(&mut self, now_ms: u64) {
        if self.heartbeat_in_flight {
            return;
        }

        // Results have priority; plain heartbeats fill the rest of the message.
        let report_count = self.reports.len().min(HEARTBEATS_MAX);
        let mut heartbeats: Vec<_> = self.reports.drain(..report_count).collect();
        heartbeats.extend(self.schedule().take_heartbeats(HEARTBEATS_MAX - heartbeats.len(), now_ms));
        if heartbeats.is_empty() {
            return;
        }

        self.heartbeat_in_flight = true;
        let leader = self.leader;
        self.running.push(Box::pin(async move {
            let results = leader.registry.heartbeat(&heartbeats).await;
            if let Err(error) = &results {
                tracing::debug!(%error, "cannot record health check results");
            }
            Completion::HeartbeatsSent(heartbeats, results.ok())
        }));
    }

    /// Returns the members that are not in backoff. Forgets the backoffs that have expired.
    fn available_members(&mut self, now_ms: u64) -> Vec<u64> {
        self.backoff_until_ms.retain(|_, until_ms| now_ms < *until_ms);
        let machine = self.leader.view.machine();
        machine
            .members()
            .iter()
            .map(|member| member.id)
            .filter(|id| !self.backoff_until_ms.contains_key(id))
            .collect()
    }

    /// Records the result of a background operation. An unresponsive member goes into backoff.
    fn handle_completion(&mut self, completion: Completion) {
        let now_ms = self.leader.clock.now_ms();
        match completion {
            Completion::Checked(member, checks, results) => {
                if results.is_none() {
                    self.backoff_until_ms.insert(member, now_ms + BACKOFF_MS);
                }
                self.handle_results(checks, results.unwrap_or_default(), now_ms);
            }
            Completion::HeartbeatsSent(heartbeats, results) => {
                self.heartbeat_in_flight = false;
                for (heartbeat, result) in heartbeats.into_iter().zip(results.unwrap_or_default()) {
                    self.schedule().record_heartbeat(heartbeat, &result, now_ms);
                }
            }
            Completion::Removed => {}
        }
    }

    /// Records a member's results, which are in the order of `checks`, and acts on each outcome.
    fn handle_results(&mut self, checks: Vec<Check>, results: Vec<CheckResult>, now_ms: u64) {
        let members = self.available_members(now_ms);
        let mut rechecks: BTreeMap<u64, Vec<Check>> = BTreeMap::new();
        let mut results = results.into_iter();

        for check in checks {
            // Results are missing if the member did not respond. `Unspecified` means that the
            // member skipped the check.
            let result = results.next().filter(|result| result.health() != Health::Unspecified);
            let next = self.schedule().record_result(check, result, &members, now_ms);
            match next {
                Next::Recheck(member, check) => {
                    // The check stays in flight.
                    rechecks.entry(member).or_default().push(*check);
                    continue;
                }
                Next::Report(heartbeat) => self.reports.push(heartbeat),
                Next::Remove(request) => self.start_removal(request),
                Next::Nothing => {}
            }
            self.in_flight -= 1;
        }

        self.dispatch(rechecks);
    }

    /// Starts deregistering an instance whose health check has been critical for too long.
    fn start_removal(&mut self, request: DeregisterRequest) {
        tracing::info!(
            service = request.service,
            id = request.id,
            "removing an instance whose health check has been critical for too long"
        );

        let leader = self.leader;
        self.running.push(Box::pin(async move {
            // Ignore errors: the removal is retried after the next failed check.
            let _ = leader.registry.deregister(request).await;
            Completion::Removed
        }));
    }
}

/// Forwards a service's updates until an error occurs or the receiver is dropped.
async fn forward_updates(
    service: String,
    mut watch: Follow<LocalStore>,
    updates: mpsc::Sender<ServiceUpdate>,
) {
    loop {
        let result = watch.next().await.map(|update| (service.clone(), update));
        let has_failed = result.is_err();
        let sent = updates.send(result).await;
        if has_failed || sent.is_err() {
            return;
        }
    }
}
