//! The rules for services and their hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use tenure_proto::tenure::v1::{Health, HostDrain, InstanceRecord, Protection, ServiceLosses, ServicePolicy};

use super::{Code, PATIENCE_MS, Problem, ROLLOUT_MS};
use tenure_recipes::registry::{HostIndex, first_pass_unix_ms, host_names, is_starting};

/// Number of services that the problem of a host names.
const NAMES_MAX: usize = 5;
/// Remedy for a service that is down, but cannot be retired.
const REPAIR: &str = "repair or start an instance; `tenure why {}` gives the reasons";

#[derive(Default)]
pub(super) struct Services {
    services: BTreeMap<String, Service>,
    index: HostIndex,
    /// The host names of the instances that work.
    working: BTreeSet<Vec<String>>,
    /// The services of each host's kept drains. The empty name means all.
    drains: BTreeMap<String, BTreeSet<String>>,
    /// The services that are routable on each host in spite of its drain.
    undrained: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Default)]
struct Service {
    routable: usize,
    warnings: usize,
    starting: usize,
    /// For each starting instance that fails its checks, the time since when. It is no problem yet while
    /// others serve.
    failing_starts: Vec<i64>,
    /// The periods in which the routable and the stopped instances have worked.
    periods_unix_ms: Vec<RangeInclusive<i64>>,
    /// The time at which an instance was last stopped, unless an operator or finished work came later.
    stop_unix_ms: Option<i64>,
    /// It has an instance that is not lost.
    is_in_use: bool,
    /// Drained or in maintenance on purpose.
    withdrawn: usize,
    /// Critical instances that were drained afterwards. That excuses them, but no outage.
    drained_failures: usize,
    /// The failing instances and the open failures, by id.
    failing: BTreeMap<String, FailedInstance>,
    /// Version 0.4.0 has recorded that its last instance failed.
    has_failed_earlier: bool,
    repeated_failures: Option<Problem>,
    min_available: usize,
    protection: Option<Protection>,
}

struct FailedInstance {
    hosts: Vec<String>,
    since_unix_ms: i64,
    /// It is lost or silent, or has no record.
    is_lost: bool,
}

/// The failures on one host.
#[derive(Default)]
struct Host {
    services: BTreeSet<String>,
    lost: usize,
    since_unix_ms: i64,
}

impl Services {
    fn service(&mut self, name: &str) -> &mut Service {
        self.services.entry(name.to_owned()).or_default()
    }

    pub fn add_host_drain(&mut self, drain: HostDrain) {
        self.drains.entry(drain.host).or_default().insert(drain.service);
    }

    pub fn add_departure(&mut self, record: &InstanceRecord, now_unix_ms: i64) {
        let Some(registration) = &record.registration else { return };
        if !record.failed {
            return self.service(&registration.service).add_period(record, record.health_since_unix_ms);
        }
        let hosts = host_names(registration);
        self.index.add(&hosts);

        let service = self.service(&registration.service);
        service.add_failures(&registration.service, record, now_unix_ms);
        let failed = FailedInstance { hosts, since_unix_ms: record.health_since_unix_ms, is_lost: true };
        service.failing.insert(registration.id.clone(), failed);
    }

    pub fn add_stop(&mut self, name: &str, unix_ms: i64) {
        self.service(name).stop_unix_ms = Some(unix_ms);
    }

    pub fn add_losses(&mut self, name: &str, losses: &ServiceLosses) {
        self.service(name).has_failed_earlier = !losses.stopped;
    }

    pub fn add_protection(&mut self, name: &str, protection: Protection) {
        self.service(name).protection = Some(protection);
    }

    pub fn add_policy(&mut self, name: &str, policy: &ServicePolicy) {
        self.service(name).min_available = policy.min_available as usize;
    }

    /// Adds an instance. The drains of hosts and the departures must have been added before.
    pub fn add_instance(&mut self, record: &InstanceRecord, now_unix_ms: i64) {
        let Some(registration) = record.registration.as_ref().filter(|_| !record.failed) else { return };
        let name = &registration.service;
        let hosts = host_names(registration);
        self.index.add(&hosts);

        let since_unix_ms = record.health_since_unix_ms;
        let is_starting = is_starting(record);
        let is_stuck = now_unix_ms.saturating_sub(since_unix_ms) >= PATIENCE_MS;
        let is_lost = record.lost || record.silent;
        let is_failing = is_lost || if is_starting { is_stuck } else { record.health() == Health::Critical };
        if !is_failing {
            self.working.insert(hosts.clone());
        }

        let service = self.services.entry(name.clone()).or_default();
        service.add_failures(name, record, now_unix_ms);
        service.is_in_use |= !record.lost;
        // A failure lasts until its id has passed a check again.
        if record.never_passed && service.failing.contains_key(&registration.id) {
            return;
        }
        service.failing.remove(&registration.id);

        let drained_unix_ms = record.drain.as_ref().map(|drain| drain.since_unix_ms);
        if is_failing && !record.maintenance && drained_unix_ms > Some(since_unix_ms) {
            service.drained_failures += 1;
        } else if record.drain.is_some() || record.maintenance {
            service.withdrawn += 1;
        } else if is_starting && !is_failing {
            service.starting += 1;
            // It may have taken over the ID of a process that worked.
            service.add_period(record, since_unix_ms);
            service.failing_starts.extend((record.health() == Health::Critical).then_some(since_unix_ms));
        } else if is_failing {
            let failed = FailedInstance { hosts, since_unix_ms, is_lost };
            service.failing.insert(registration.id.clone(), failed);
        } else {
            service.routable += 1;
            service.add_period(record, i64::MAX);
            service.warnings += usize::from(record.health() == Health::Warning);
            let covers = |services: &BTreeSet<String>| services.contains("") || services.contains(name);
            for host in hosts.iter().filter(|host| self.drains.get(*host).is_some_and(covers)) {
                self.undrained.entry(host.clone()).or_default().insert(name.clone());
            }
        }
    }

    pub fn problems(&self, now_unix_ms: i64) -> Vec<Problem> {
        let down = self.hosts_down();
        let dead_host = |failed: &FailedInstance| {
            self.index.host_of(&failed.hosts).filter(|host| down.contains_key(host)).map(str::to_owned)
        };

        let mut problems = Vec::new();
        for (name, service) in &self.services {
            problems.extend(service.repeated_failures.clone());
            let Some(mut problem) = service.problem(name, now_unix_ms) else { continue };

            let hosts: Option<BTreeSet<String>> = service.failing.values().map(dead_host).collect();
            problem.cause = hosts.and_then(|hosts| match hosts.len() {
                0 => None,
                1 => Some(format!("host {} is down", list(&hosts))),
                _ => Some(format!("the hosts {} are down", list(&hosts))),
            });
            problem.is_explained =
                problem.code == Code::ServiceDegraded && service.warnings == 0 && problem.cause.is_some();
            problems.push(problem);
        }
        for (name, host) in &down {
            let predicate = format!("has no working instance left of {}", list(&host.services));
            problems.push(Problem::new(Code::HostDown, name, predicate).since(host.since_unix_ms));
        }
        for (name, services) in &self.undrained {
            let predicate = format!("is drained, but still receives traffic for {}", list(services));
            problems.push(Problem::new(Code::HostDrainIncomplete, name, predicate));
        }
        problems
    }

    /// Returns the hosts that are the likely cause of several failures. Failing checks of a single
    /// service point to that service instead.
    fn hosts_down(&self) -> BTreeMap<&str, Host> {
        let mut hosts: BTreeMap<&str, Host> = BTreeMap::new();
        for (name, service) in &self.services {
            for failed in service.failing.values() {
                let Some(host) = self.index.host_of(&failed.hosts) else { continue };
                let host = hosts.entry(host).or_default();
                host.services.insert(name.clone());
                host.lost += usize::from(failed.is_lost);
                host.since_unix_ms = host.since_unix_ms.max(failed.since_unix_ms);
            }
        }

        for host in self.working.iter().filter_map(|names| self.index.host_of(names)) {
            hosts.remove(host);
        }
        hosts.retain(|_, host| host.services.len() > 1 || host.lost > 1);
        hosts
    }
}

impl Service {
    fn add_failures(&mut self, name: &str, record: &InstanceRecord, now_unix_ms: i64) {
        let times = &record.failures_unix_ms;
        let problem = || {
            Problem::if_repeated(
                Code::ServiceUnstable,
                name,
                "has an instance that has failed",
                times,
                now_unix_ms,
            )
        };
        self.repeated_failures = self.repeated_failures.take().or_else(problem);
    }

    fn add_period(&mut self, record: &InstanceRecord, end_unix_ms: i64) {
        self.periods_unix_ms
            .extend(first_pass_unix_ms(record).map(|start_unix_ms| start_unix_ms..=end_unix_ms));
    }

    /// Returns whether most instances have been failing since their start for longer than a rollout may
    /// take, and fewer are routable than before.
    fn has_failed_rollout(&self, now_unix_ms: i64) -> bool {
        let overdue =
            self.failing_starts.iter().filter(|since| now_unix_ms.saturating_sub(**since) >= ROLLOUT_MS);
        let Some(first_unix_ms) = overdue.clone().min() else { return false };

        // An old instance may be stopped some minutes before its successor registers.
        let earliest_unix_ms = first_unix_ms.saturating_sub(PATIENCE_MS);
        let working_at =
            |unix_ms: &i64| self.periods_unix_ms.iter().filter(|period| period.contains(unix_ms)).count();
        let ends = self.periods_unix_ms.iter().map(RangeInclusive::end);
        let mut recent_ends = ends.filter(|end| (earliest_unix_ms..i64::MAX).contains(end));
        overdue.count() > self.routable && recent_ends.any(|end| working_at(end) > self.routable)
    }

    /// Returns the service's most urgent problem.
    fn problem(&self, name: &str, now_unix_ms: i64) -> Option<Problem> {
        let Service { routable, warnings, starting, withdrawn, drained_failures, min_available, .. } = *self;
        if let Some(Protection { lost, instances, since_unix_ms, .. }) = self.protection {
            let predicate =
                format!("keeps silent instances in rotation: {lost} of {instances} went silent at once");
            return Some(Problem::new(Code::ServiceProtected, name, predicate).since(since_unix_ms));
        }

        let instances = routable + starting + withdrawn + drained_failures + self.failing.len();
        let has_failures = !self.failing.is_empty();
        let is_expected = withdrawn == 0 && (min_available > 0 || self.has_failed_earlier);
        let traffic = || format!("{routable} of {instances} instances can receive traffic");

        let (code, predicate) = if routable == 0 && starting > 0 {
            let state = match self.failing_starts.len() {
                0 => format!("{starting} still starting"),
                1 => "1 fails its checks".to_owned(),
                failing => format!("{failing} fail their checks"),
            };
            (Code::ServiceDown, format!("has no instance that can receive traffic: {state}"))
        } else if routable == 0 && (has_failures || drained_failures > 0 || is_expected) {
            (Code::ServiceDown, "has no instance that can receive traffic".to_owned())
        } else if routable < min_available
            && (has_failures || routable + starting + withdrawn < min_available)
        {
            (Code::ServiceBelowMinimum, format!("is below its minimum of {min_available}: {}", traffic()))
        } else if routable == 0 {
            let predicate = "has had no instance that can receive traffic since the last one stopped";
            return Problem::if_stopped(
                Code::ServiceStopped,
                name,
                predicate,
                self.stop_unix_ms?,
                now_unix_ms,
            );
        } else if has_failures || self.has_failed_rollout(now_unix_ms) {
            (Code::ServiceDegraded, format!("is degraded: {}", traffic()))
        } else if warnings > 0 {
            (Code::ServiceDegraded, format!("has a warning on {warnings} of {instances} instances"))
        } else {
            return None;
        };

        let times = self.failing.values().map(|failed| failed.since_unix_ms);
        let since_unix_ms = times.chain(self.failing_starts.iter().copied()).max().unwrap_or(0);
        let remedy = if code == Code::ServiceDown && self.is_in_use { REPAIR } else { code.remedy() };
        Some(Problem::new(code, name, predicate).since(since_unix_ms).with_remedy(remedy))
    }
}

fn list(names: &BTreeSet<String>) -> String {
    let listed = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
