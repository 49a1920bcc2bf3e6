//! Decides which instance is checked next and by which member, and evaluates the results. Reads no
//! clock: every `now_ms` comes from the caller.
//!
//! An instance that passes is checked by one member. Otherwise a second one checks it too, and the
//! better result counts. If many healthy instances fail at once from one member, that member is
//! probably partitioned. It becomes suspect, and such results are ignored for a while, except in
//! services that have enough other instances that pass.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use tenure_proto::internal::{CheckResult, CheckTarget};
use tenure_proto::registry::starting_interval_ms;
use tenure_proto::tenure::v1::heartbeat_result::Outcome;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Health, HealthCheck, Heartbeat, HeartbeatResult, Instance, LatestCheck, ServicePolicy,
};
use tenure_recipes::registry::interval_ms;

/// Number of members that must confirm a failure.
const CONFIRMATIONS: usize = 2;
/// A member is suspect if more than this percentage of its instances, and at least `FAILING_MIN`,
/// change from healthy to failing. It stays suspect for at most `SUSPECT_MS`.
const FAILING_PERCENT: usize = 40;
const FAILING_MIN: usize = 3;
const SUSPECT_MS: u64 = 600_000;
/// Time for which a count of a service's passing instances is reused.
const RECOUNT_MS: u64 = 1_000;
/// Time until the first heartbeat of an instance. Later ones follow after half of the TTL, unless a
/// result was reported meanwhile.
const FIRST_HEARTBEAT_MS: u64 = 500;
/// Maximum number of results that are shown at a time.
pub const LATEST_MAX: usize = 10_000;

/// Service and id of an instance.
type InstanceKey = (String, String);

#[derive(Default)]
pub struct Schedule {
    policies: BTreeMap<String, ServicePolicy>,
    instances: BTreeMap<InstanceKey, RemoteInstance>,
    /// Times of the next check and the next heartbeat. An instance being checked is not in
    /// `checks`.
    checks: BTreeSet<(u64, InstanceKey)>,
    heartbeats: BTreeSet<(u64, InstanceKey)>,
    /// Statistics per member, over the instances that it was the first to check.
    member_stats: BTreeMap<u64, MemberStats>,
    /// The time and the result of the last count by [`Schedule::has_enough_passing`], by service.
    enough_passing: BTreeMap<String, (u64, bool)>,
}

struct RemoteInstance {
    incarnation: i64,
    target: CheckTarget,
    /// The health recorded in the registry.
    health: Health,
    /// The health of the latest heartbeat that had one.
    reported: Option<Health>,
    critical_since_ms: Option<u64>,
    /// Set until a new instance first passes a check.
    starting_since_ms: Option<u64>,
    check_ms: u64,
    /// The next check precedes the regular one, because the instance is starting.
    is_early: bool,
    heartbeat_ms: u64,
    /// First member of the latest check, and whether it reported a new failure.
    first_result: Option<(u64, bool)>,
    latest: Option<Latest>,
}

/// The latest result that counted.
struct Latest {
    member: u64,
    result: CheckResult,
    at_ms: u64,
}

/// Results of one member.
#[derive(Default)]
struct MemberStats {
    instances: usize,
    failing: usize,
    /// Time at which `failing` exceeded the threshold.
    suspect_since_ms: Option<u64>,
}

impl MemberStats {
    /// Updates whether this member is suspected of being partitioned, which is the case when too
    /// many of the instances that it checks fail at once. An ongoing suspicion keeps its start
    /// time.
    fn update_suspicion(&mut self, now_ms: u64) {
        let exceeds_threshold =
            self.failing >= FAILING_MIN && self.failing * 100 > self.instances * FAILING_PERCENT;
        self.suspect_since_ms = exceeds_threshold.then(|| self.suspect_since_ms.unwrap_or(now_ms));
    }

    /// Returns the start of the suspicion if it still applies.
    fn suspect_since(&self, now_ms: u64) -> Option<u64> {
        self.suspect_since_ms.filter(|since_ms| now_ms < since_ms + SUSPECT_MS)
    }
}

/// A check in progress.
#[derive(Clone, Debug)]
pub struct Check {
    key: InstanceKey,
    incarnation: i64,
    pub target: CheckTarget,
    started_ms: u64,
    /// Only a pass counts.
    is_early: bool,
    /// Members that were tried, including those that did not respond.
    tried: Vec<u64>,
    result_count: usize,
    /// The best result, and the member that had it.
    best: Option<(u64, CheckResult)>,
}

/// The next step after a member's response.
#[derive(Debug)]
pub enum Next {
    /// Repeat the check on this member.
    Recheck(u64, Box<Check>),
    /// The check is complete, and its result is a heartbeat of the instance.
    Report(Heartbeat),
    Remove(DeregisterRequest),
    /// There is no result, it changes nothing, or the instance is gone.
    Nothing,
}

impl Schedule {
    /// Replaces the check policies, and returns the services whose health check has changed. The
    /// instances of those services are dropped from the schedule; the caller must add them again.
    pub fn set_policies(&mut self, policies: &BTreeMap<String, ServicePolicy>) -> BTreeSet<String> {
        let previous = std::mem::replace(&mut self.policies, policies.clone());
        let check_of = |policies: &BTreeMap<String, ServicePolicy>, service: &str| {
            policies.get(service).and_then(|policy| policy.check.clone())
        };
        let services = previous.keys().chain(policies.keys()).cloned();
        let changed: BTreeSet<String> =
            services.filter(|service| check_of(&previous, service) != check_of(policies, service)).collect();

        for service in &changed {
            self.clear(service);
        }
        changed
    }

    /// Adds an instance to the schedule, or updates its entry. Removes the instance instead if it
    /// sends its own heartbeats or its service has no health check.
    pub fn update(&mut self, instance: &Instance, now_ms: u64) {
        let Some(registration) = &instance.registration else { return };
        let key = (registration.service.clone(), registration.id.clone());

        // Results and times of an earlier incarnation no longer apply.
        if self.instances.get(&key).is_some_and(|entry| entry.incarnation != registration.incarnation) {
            self.remove(&key);
        }

        let check = self.policies.get(&registration.service).and_then(|policy| policy.check.as_ref());
        let Some(check) = check.filter(|_| registration.remote) else { return self.remove(&key) };

        // Probe the endpoint that the check names, or the first endpoint by default.
        let is_selected = |name: &str| check.endpoint.is_empty() || check.endpoint == name;
        let endpoint = registration.endpoints.iter().find(|endpoint| is_selected(&endpoint.name));
        // Without such an endpoint the host is empty, which the checker reports as critical.
        let (host, port) =
            endpoint.map(|endpoint| (endpoint.host.clone(), endpoint.port)).unwrap_or_default();
        let target = CheckTarget { host, port, check: Some(check.clone()) };

        // A new instance receives no traffic before its first check, so check it immediately.
        let is_new = instance.health() == Health::Starting;
        let first_ms = if is_new { now_ms } else { next_check_ms(&key, check, now_ms) };
        let entry = self.instances.entry(key.clone()).or_insert_with(|| {
            self.checks.insert((first_ms, key.clone()));
            self.heartbeats.insert((now_ms + FIRST_HEARTBEAT_MS, key));
            RemoteInstance {
                incarnation: registration.incarnation,
                target: CheckTarget::default(),
                health: Health::Unspecified,
                reported: None,
                critical_since_ms: None,
                starting_since_ms: is_new.then_some(now_ms),
                check_ms: first_ms,
                is_early: false,
                heartbeat_ms: now_ms + FIRST_HEARTBEAT_MS,
                first_result: None,
                latest: None,
            }
        });

        entry.target = target;
        entry.health = instance.health();
        let is_critical = entry.health == Health::Critical;
        entry.critical_since_ms = is_critical.then(|| entry.critical_since_ms.unwrap_or(now_ms));
    }

    pub fn remove_instance(&mut self, service: String, id: String) {
        self.remove(&(service, id));
    }

    /// Removes all instances of a service from the schedule.
    pub fn clear(&mut self, service: &str) {
        self.enough_passing.remove(service);
        let keys: Vec<InstanceKey> = self.instances_of(service).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &InstanceKey) {
        let Some(instance) = self.instances.remove(key) else { return };
        self.checks.remove(&(instance.check_ms, key.clone()));
        self.heartbeats.remove(&(instance.heartbeat_ms, key.clone()));
        if let Some((member, failing)) = instance.first_result {
            self.remove_from_stats(member, failing);
        }
    }

    /// Counts one instance toward the statistics of the member that checked it first.
    fn add_to_stats(&mut self, member: u64, failing: bool, now_ms: u64) {
        let stats = self.member_stats.entry(member).or_default();
        stats.instances += 1;
        stats.failing += usize::from(failing);
        stats.update_suspicion(now_ms);
    }

    fn remove_from_stats(&mut self, member: u64, failing: bool) {
        if let Some(stats) = self.member_stats.get_mut(&member) {
            stats.instances -= 1;
            stats.failing -= usize::from(failing);
        }
    }

    /// Returns the time of the next check or heartbeat.
    pub fn next_ms(&self) -> Option<u64> {
        let first = |queue: &BTreeSet<(u64, InstanceKey)>| queue.first().map(|(at_ms, _)| *at_ms);
        first(&self.checks).into_iter().chain(first(&self.heartbeats)).min()
    }

    /// Returns up to `limit` checks that are due, each with the member that should run it. An
    /// instance is not due again until [`Self::record_result`] has rescheduled it.
    pub fn take_checks(&mut self, members: &[u64], limit: usize, now_ms: u64) -> Vec<(u64, Check)> {
        let mut due = Vec::new();
        while due.len() < limit
            && let Some((at_ms, _)) = self.checks.first()
            && *at_ms <= now_ms
            && let Some((_, key)) = self.checks.pop_first()
        {
            let Some(instance) = self.instances.get(&key) else { continue };
            let mut check = Check {
                incarnation: instance.incarnation,
                target: instance.target.clone(),
                started_ms: now_ms,
                is_early: instance.is_early,
                tried: Vec::new(),
                result_count: 0,
                best: None,
                key,
            };

            match check.next_member(members) {
                Some(member) => due.push((member, check)),
                // No member is available, so skip this interval.
                None => self.reschedule(&check, false, now_ms),
            }
        }
        due
    }

    /// Records the result of running `check` on a member, and returns what to do next. `response`
    /// is `None` if the member did not respond or skipped the check.
    pub fn record_result(
        &mut self,
        mut check: Check,
        response: Option<CheckResult>,
        members: &[u64],
        now_ms: u64,
    ) -> Next {
        let instance =
            self.instances.get_mut(&check.key).filter(|entry| entry.incarnation == check.incarnation);
        // The instance was removed or registered again while the check ran.
        let Some(instance) = instance else { return Next::Nothing };
        if instance.target != check.target {
            // The policy or the endpoint changed while the check ran, so its result is outdated.
            // Queue the instance again, in case `check` took it from the queue.
            self.checks.insert((instance.check_ms, check.key));
            return Next::Nothing;
        }

        // The response comes from the member that was tried last.
        let member = check.tried.last().copied().unwrap_or_default();
        let passed = response.as_ref().is_some_and(|result| result.health() == Health::Passing);

        if let Some(result) = response {
            let was_healthy = matches!(instance.health, Health::Passing | Health::Warning);
            let is_new_failure = was_healthy && result.health() == Health::Critical;
            // Only the first result of a check counts toward a member's statistics. It replaces the
            // first result of the previous check.
            if check.result_count == 0 {
                let previous = instance.first_result.replace((member, is_new_failure));
                if let Some((previous_member, was_new_failure)) = previous {
                    self.remove_from_stats(previous_member, was_new_failure);
                }
                self.add_to_stats(member, is_new_failure, now_ms);
            }

            check.result_count += 1;
            // Keep the healthiest result. Ignore a new failure if the member may itself be
            // partitioned.
            let suspect_since = self.member_stats.get(&member).and_then(|stats| stats.suspect_since(now_ms));
            let is_ignored = is_new_failure
                && suspect_since
                    .is_some_and(|since_ms| !self.has_enough_passing(&check.key.0, since_ms, now_ms));
            let is_better = check.best.as_ref().is_none_or(|(_, best)| rank(&result) > rank(best));
            if is_better && !is_ignored {
                check.best = Some((member, result));
            }
        }

        // Any result other than a pass needs confirmation by another member.
        if !passed
            && !check.is_early
            && check.result_count < CONFIRMATIONS
            && let Some(next_member) = check.next_member(members)
        {
            return Next::Recheck(next_member, Box::new(check));
        }

        self.reschedule(&check, passed, now_ms);
        if check.is_early && !passed { Next::Nothing } else { self.conclude(check, now_ms) }
    }

    /// Returns whether at least half of the service's healthy instances have passed a check after
    /// `since_ms`, as they have once each failed instance is replaced.
    fn has_enough_passing(&mut self, service: &str, since_ms: u64, now_ms: u64) -> bool {
        if let Some((counted_ms, is_enough)) = self.enough_passing.get(service)
            && now_ms < counted_ms + RECOUNT_MS
        {
            return *is_enough;
        }

        let is_recent_pass =
            |latest: &Latest| latest.at_ms > since_ms && latest.result.health() == Health::Passing;
        let (passing, others): (Vec<_>, Vec<_>) = self
            .instances_of(service)
            .filter(|(_, instance)| matches!(instance.health, Health::Passing | Health::Warning))
            .partition(|(_, instance)| instance.latest.as_ref().is_some_and(is_recent_pass));

        let is_enough = passing.len() >= others.len();
        self.enough_passing.insert(service.to_owned(), (now_ms, is_enough));
        is_enough
    }

    /// Schedules the next check of an instance. The interval counts from the start of `check`, so a
    /// slow check does not shift the schedule.
    fn reschedule(&mut self, check: &Check, passed: bool, now_ms: u64) {
        let Some(instance) = self.instances.get_mut(&check.key) else { return };
        self.checks.remove(&(instance.check_ms, check.key.clone()));
        let next_ms = |policy| next_check_ms(&check.key, policy, check.started_ms).max(now_ms);
        let regular_ms = instance.target.check.as_ref().map_or(u64::MAX, next_ms);

        instance.starting_since_ms.take_if(|_| passed);
        let early_ms = |since_ms| now_ms + starting_interval_ms(now_ms - since_ms);
        instance.check_ms = instance.starting_since_ms.map_or(u64::MAX, early_ms).min(regular_ms);
        instance.is_early = instance.check_ms < regular_ms;
        self.checks.insert((instance.check_ms, check.key.clone()));
    }

    /// Stores a check's best result, and decides whether to report it or to remove the instance.
    fn conclude(&mut self, check: Check, now_ms: u64) -> Next {
        let Some(instance) = self.instances.get_mut(&check.key) else { return Next::Nothing };
        // Without a trusted result, the instance keeps its health.
        let Some((member, result)) = check.best else { return Next::Nothing };

        let is_same_reason =
            instance.latest.as_ref().is_some_and(|latest| latest.result.reason == result.reason);
        instance.latest = Some(Latest { member, result: result.clone(), at_ms: now_ms });

        // Remove an instance that has been critical for too long. A limit of 0 disables this.
        let (service, id) = check.key;
        let limit_s = self.policies.get(&service).map_or(0, |policy| policy.deregister_after_s);
        let limit_ms = u64::try_from(limit_s).unwrap_or_default() * 1_000;
        let critical_ms = instance.critical_since_ms.map_or(0, |since_ms| now_ms - since_ms);
        if limit_ms > 0 && critical_ms >= limit_ms && result.health() == Health::Critical {
            return Next::Remove(DeregisterRequest {
                service,
                id,
                incarnation: check.incarnation,
                ..Default::default()
            });
        }

        let new_health = result.health();
        let is_unchanged =
            is_same_reason && instance.health == new_health && instance.reported == Some(new_health);
        let interval_ms = instance.target.check.as_ref().map_or(0, interval_ms);
        if is_unchanged && instance.heartbeat_ms > instance.check_ms + interval_ms / 2 {
            // Nothing changed, and the next check can still serve as the next heartbeat.
            return Next::Nothing;
        }

        instance.reported = Some(new_health);
        let health = result.health;
        let note = result.reason;
        Next::Report(Heartbeat {
            service,
            id,
            incarnation: check.incarnation,
            health,
            note,
            confirmed: false,
        })
    }

    /// Returns the latest check results of the instances in `ids`. If `ids` is empty, covers the
    /// first [`LATEST_MAX`] instances of the service. `unix_ms` is the wall clock time at `now_ms`.
    pub fn latest(&self, service: &str, ids: &[String], now_ms: u64, unix_ms: u64) -> Vec<LatestCheck> {
        let to_proto = |((_, id), instance): (&InstanceKey, &RemoteInstance)| {
            let Latest { member, result, at_ms } = instance.latest.as_ref()?;
            let checked_unix_ms = unix_ms.saturating_sub(now_ms.saturating_sub(*at_ms));
            Some(LatestCheck {
                id: id.clone(),
                health: result.health,
                reason: result.reason.clone(),
                latency_us: result.latency_us,
                member_id: *member,
                unix_ms: i64::try_from(checked_unix_ms).unwrap_or(i64::MAX),
            })
        };

        if ids.is_empty() {
            return self.instances_of(service).take(LATEST_MAX).filter_map(to_proto).collect();
        }

        let keys: BTreeSet<InstanceKey> = ids.iter().map(|id| (service.to_owned(), id.clone())).collect();
        keys.iter().filter_map(|key| self.instances.get_key_value(key)).filter_map(to_proto).collect()
    }

    fn instances_of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = (&'a InstanceKey, &'a RemoteInstance)> {
        let first = (service.to_owned(), String::new());
        self.instances.range(first..).take_while(move |((other, _), _)| other == service)
    }

    /// Takes up to `limit` heartbeats that are due. These heartbeats carry no health status; they
    /// only keep an instance's registration from expiring between check results.
    pub fn take_heartbeats(&mut self, limit: usize, now_ms: u64) -> Vec<Heartbeat> {
        let mut due = Vec::new();
        while due.len() < limit
            && let Some((at_ms, _)) = self.heartbeats.first()
            && *at_ms <= now_ms
            && let Some((_, key)) = self.heartbeats.pop_first()
        {
            let Some(instance) = self.instances.get_mut(&key) else { continue };
            // Retry after a second, unless a response reschedules the heartbeat.
            instance.heartbeat_ms = now_ms + 1_000;
            self.heartbeats.insert((instance.heartbeat_ms, key.clone()));

            let incarnation = instance.incarnation;
            let (service, id) = key;
            due.push(Heartbeat { service, id, incarnation, ..Heartbeat::default() });
        }
        due
    }

    /// Schedules the next heartbeat after half of the TTL, if that incarnation is still registered.
    pub fn record_heartbeat(&mut self, heartbeat: Heartbeat, result: &HeartbeatResult, now_ms: u64) {
        let key = (heartbeat.service, heartbeat.id);
        let Some(instance) = self.instances.get_mut(&key) else { return };
        if result.outcome() != Outcome::Alive || heartbeat.incarnation != instance.incarnation {
            return;
        }

        let ttl_ms = u64::try_from(result.ttl_s).unwrap_or_default() * 1_000;
        self.heartbeats.remove(&(instance.heartbeat_ms, key.clone()));
        instance.heartbeat_ms = now_ms + ttl_ms / 2;
        self.heartbeats.insert((instance.heartbeat_ms, key));
    }
}

impl Check {
    /// Picks the next member to run this check and marks it as tried. Returns `None` if all were
    /// tried. Uses rendezvous hashing, so that a membership change reassigns few instances.
    fn next_member(&mut self, members: &[u64]) -> Option<u64> {
        let untried = members.iter().filter(|member| !self.tried.contains(member));
        let next = untried.max_by_key(|member| hash(&(*member, &self.key))).copied()?;
        self.tried.push(next);
        Some(next)
    }
}

/// Returns the time of an instance's first check after `after_ms`. A hash of `key` determines the
/// offset within the interval, so that checks are spread evenly over time.
fn next_check_ms(key: &InstanceKey, check: &HealthCheck, after_ms: u64) -> u64 {
    let interval_ms = interval_ms(check);
    let offset_ms = hash(key) % interval_ms;
    // The first time after `after_ms` that equals the offset, modulo the interval.
    after_ms + interval_ms - (after_ms + interval_ms - offset_ms) % interval_ms
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Ranks a result; higher is healthier.
fn rank(result: &CheckResult) -> u8 {
    match result.health() {
        Health::Passing => 2,
        Health::Warning => 1,
        Health::Unspecified | Health::Starting | Health::Critical | Health::Lost => 0,
    }
}

#[cfg(test)]
mod tests;
