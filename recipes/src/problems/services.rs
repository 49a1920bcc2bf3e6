//! The rules for services and their hosts.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::tenure::v1::service_losses::Loss;
use tenure_proto::tenure::v1::{Health, HostDrain, InstanceRecord, Protection, ServiceLosses, ServicePolicy};

use super::{Code, LOSS_RETENTION_S, PATIENCE_MS, Problem};
use crate::registry::{HostIndex, host_names};

/// Number of services that the problem of a host names.
const NAMES_MAX: usize = 5;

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
    instances: usize,
    routable: usize,
    warnings: usize,
    /// Drained or in maintenance on purpose.
    withdrawn: usize,
    /// The start of the latest of those drains. For maintenance, the last change of health stands in.
    withdrawn_unix_ms: i64,
    /// An instance was drained after it had failed. That excuses the instance, but no outage.
    has_drained_failure: bool,
    failing: Vec<FailedInstance>,
    /// Failed instances that no longer have a record.
    losses: Vec<Loss>,
    /// The latest instance to leave did so by failure.
    has_failed_last: bool,
    min_available: usize,
    protection: Option<Protection>,
}

struct FailedInstance {
    hosts: Vec<String>,
    since_unix_ms: i64,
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

    pub fn add_losses(&mut self, name: &str, mut stored: ServiceLosses, now_unix_ms: i64) {
        // The key outlasts its latest loss, so it can hold older ones.
        stored.losses.retain(|loss| now_unix_ms.saturating_sub(loss.unix_ms) < LOSS_RETENTION_S * 1_000);
        stored.losses.iter().for_each(|loss| self.index.add(&loss.hosts));

        let service = self.service(name);
        service.has_failed_last = !stored.stopped;
        service.losses = stored.losses;
    }

    pub fn add_protection(&mut self, name: &str, protection: Protection) {
        self.service(name).protection = Some(protection);
    }

    pub fn add_policy(&mut self, name: &str, policy: &ServicePolicy) {
        self.service(name).min_available = policy.min_available as usize;
    }

    /// Adds an instance. The drains of hosts and the losses must have been added before.
    pub fn add_instance(&mut self, record: &InstanceRecord, now_unix_ms: i64) {
        let Some(registration) = &record.registration else { return };
        let name = &registration.service;
        let hosts = host_names(registration);
        self.index.add(&hosts);

        let since_unix_ms = record.health_since_unix_ms;
        let is_starting = record.health() == Health::Starting;
        let is_stuck = is_starting && now_unix_ms.saturating_sub(since_unix_ms) >= PATIENCE_MS;
        let is_failing = record.lost || record.health() == Health::Critical || is_stuck;

        let service = self.services.entry(name.clone()).or_default();
        service.instances += 1;
        service.losses.retain(|loss| loss.id != registration.id);

        let drained_unix_ms = record.drain.as_ref().map(|drain| drain.since_unix_ms);
        if is_failing && !record.maintenance && drained_unix_ms > Some(since_unix_ms) {
            service.has_drained_failure = true;
        } else if record.drain.is_some() || record.maintenance {
            service.withdrawn += 1;
            service.withdrawn_unix_ms =
                service.withdrawn_unix_ms.max(drained_unix_ms.unwrap_or(since_unix_ms));
        } else if is_failing {
            service.failing.push(FailedInstance {
                hosts: hosts.clone(),
                since_unix_ms,
                is_lost: record.lost,
            });
        } else if !is_starting {
            service.routable += 1;
            service.warnings += usize::from(record.health() == Health::Warning);
            let covers = |services: &BTreeSet<String>| services.contains("") || services.contains(name);
            for host in hosts.iter().filter(|host| self.drains.get(*host).is_some_and(covers)) {
                self.undrained.entry(host.clone()).or_default().insert(name.clone());
            }
        }

        if !is_failing {
            self.working.insert(hosts);
        }
    }

    pub fn problems(&self) -> Vec<Problem> {
        let down = self.hosts_down();
        let is_explained = |failed: &FailedInstance| {
            self.index.host_of(&failed.hosts).is_some_and(|host| down.contains_key(host))
        };

        let mut problems = Vec::new();
        for (name, service) in &self.services {
            let Some(mut problem) = service.problem(name) else { continue };
            problem.is_explained = problem.code == Code::ServiceDegraded
                && service.warnings == 0
                && service.failing.iter().all(is_explained);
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
            let failing = service.failing.iter().map(|one| (&one.hosts, one.since_unix_ms, one.is_lost));
            let losses = service.losses.iter().map(|loss| (&loss.hosts, loss.unix_ms, true));
            for (names, since_unix_ms, is_lost) in failing.chain(losses) {
                let Some(host) = self.index.host_of(names) else { continue };
                let host = hosts.entry(host).or_default();
                host.services.insert(name.clone());
                host.lost += usize::from(is_lost);
                host.since_unix_ms = host.since_unix_ms.max(since_unix_ms);
            }
        }

        for host in self.working.iter().filter_map(|names| self.index.host_of(names)) {
            hosts.remove(host);
        }
        let is_drained = |name: &str| self.drains.get(name).is_some_and(|services| services.contains(""));
        hosts.retain(|name, host| (host.services.len() > 1 || host.lost > 1) && !is_drained(name));
        hosts
    }
}

impl Service {
    /// Returns the service's most urgent problem.
    fn problem(&self, name: &str) -> Option<Problem> {
        let Service { instances, routable, warnings, withdrawn, min_available, .. } = *self;
        if let Some(Protection { lost, instances, since_unix_ms, .. }) = self.protection {
            let predicate =
                format!("keeps silent instances in rotation: {lost} of {instances} went silent at once");
            return Some(Problem::new(Code::ServiceProtected, name, predicate).since(since_unix_ms));
        }

        let has_failures = !self.failing.is_empty();
        let is_expected = withdrawn == 0 && (min_available > 0 || self.has_failed_last);
        let is_last = |loss: &&Loss| {
            instances == withdrawn && (withdrawn == 0 || loss.unix_ms > self.withdrawn_unix_ms)
        };
        let last_loss = self.losses.last().filter(|_| self.has_failed_last).filter(is_last);
        let traffic = || format!("{routable} of {instances} instances can receive traffic");

        let (code, predicate) = if let Some(loss) = last_loss {
            (Code::ServiceDown, format!("has lost its last instance, {}", loss.id))
        } else if routable == 0 && (has_failures || self.has_drained_failure || is_expected) {
            (Code::ServiceDown, "has no instance that can receive traffic".to_owned())
        } else if routable < min_available && (has_failures || routable + withdrawn < min_available) {
            (Code::ServiceBelowMinimum, format!("is below its minimum of {min_available}: {}", traffic()))
        } else if has_failures {
            (Code::ServiceDegraded, format!("is degraded: {}", traffic()))
        } else if warnings > 0 {
            (Code::ServiceDegraded, format!("has a warning on {warnings} of {instances} instances"))
        } else {
            return None;
        };

        let times =
            self.failing.iter().map(|one| one.since_unix_ms).chain(last_loss.map(|loss| loss.unix_ms));
        Some(Problem::new(code, name, predicate).since(times.max().unwrap_or(0)))
    }
}

fn list(names: &BTreeSet<String>) -> String {
    let listed = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
