//! A registry on a server in memory, with a reconciler, consumers that follow a service, and a clock
//! that the tests control.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::watch_instances_response::removal;
use tenure_proto::tenure::v1::{
    Endpoint, Health, Heartbeat, HeartbeatResult, Instance, LookupRequest, Projection, RegisterRequest,
    RegisterResponse, Registration, ServicePolicy, ServiceRange, SetInstanceRequest, SetInstanceResponse,
    SetServicePolicyRequest, WatchInstancesRequest, heartbeat_result, projection, register_response,
    service_range, set_instance_request,
};
use tenure_recipes::registry::{Dependencies, KeyChange, Registry, ServiceCheck, Update, affected};
use tenure_recipes::{Changes, Failure, Primitives, ROOT};

use crate::support::{Store, Tasks, run};

pub const SERVICE: &str = "web";

pub struct Fixture {
    pub store: Store,
    pub registry: Registry<Store>,
    pub tasks: Tasks,
    /// Wall clock of the members, in Unix milliseconds.
    pub wall_clock: Arc<AtomicI64>,
}

impl Fixture {
    pub fn new() -> Fixture {
        let store = Store::default();
        let wall_clock = Arc::new(AtomicI64::new(1_000_000));
        let registry = Registry::new(store.clone(), dependencies(&wall_clock));
        Fixture { store, registry, tasks: Tasks::default(), wall_clock }
    }

    /// Creates a registry with a reconciler, which completes due transitions after each relevant
    /// change.
    pub fn with_reconciler() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.tasks.start(reconciler(fixture.store.clone(), fixture.registry.clone()));
        fixture.tasks.settle();
        fixture
    }

    pub fn with_policy(policy: ServicePolicy) -> Fixture {
        let fixture = Fixture::with_reconciler();
        fixture.set_policy(policy);
        fixture
    }

    /// Creates a registry whose protection also keeps silent instances beside live ones.
    pub fn with_loss_limit() -> Fixture {
        Fixture::with_policy(ServicePolicy { max_loss_percent: 40, ..ServicePolicy::default() })
    }

    pub fn set_policy(&self, policy: ServicePolicy) {
        let registry = self.registry.clone();
        let request =
            SetServicePolicyRequest { service: SERVICE.into(), policy: Some(policy), if_revision: 0 };
        run(async move { registry.set_policy(request).await.unwrap() });
    }

    /// Advances the clock in steps of half a second, and runs all tasks after each.
    pub fn advance(&mut self, seconds: u64) {
        for _ in 0..2 * seconds {
            self.step(500);
        }
    }

    pub fn step(&mut self, ms: u64) {
        self.store.advance(ms);
        self.wall_clock.fetch_add(ms as i64, Ordering::Relaxed);
        self.tasks.settle();
    }

    pub fn register(&mut self, registration: Registration) -> RegisterResponse {
        let request = RegisterRequest { registration: Some(registration), ..Default::default() };
        self.register_as(request)
    }

    pub fn register_as(&mut self, request: RegisterRequest) -> RegisterResponse {
        let registry = self.registry.clone();
        let reply = run(async move { registry.register(request).await.unwrap() });
        self.tasks.settle();
        reply
    }

    /// Registers `count` instances with the ids 0, 1 and so on.
    pub fn populate(&mut self, count: usize) {
        for number in 0..count {
            let reply = self.register(instance(&number.to_string(), 1));
            assert_eq!(reply.outcome(), register_response::Outcome::Registered);
        }
    }

    pub fn heartbeat(
        &mut self,
        ids: impl IntoIterator<Item = String>,
        health: Health,
    ) -> Vec<HeartbeatResult> {
        let heartbeats: Vec<Heartbeat> = ids.into_iter().map(|id| heartbeat(&id, 1, health)).collect();
        let registry = self.registry.clone();
        let results = run(async move { registry.heartbeat(&heartbeats).await.unwrap() });
        self.tasks.settle();
        results
    }

    /// Advances the clock while these instances send a heartbeat every five seconds, a third of the
    /// TTL.
    pub fn advance_with_heartbeats(&mut self, ids: std::ops::Range<usize>, seconds: u64) {
        for second in 0..seconds {
            if second % 5 == 0 {
                let results = self.heartbeat(ids.clone().map(|id| id.to_string()), Health::Unspecified);
                let alive = heartbeat_result::Outcome::Alive;
                assert!(results.iter().all(|result| result.outcome() == alive), "{results:?}");
            }
            self.advance(1);
        }
    }

    pub fn set(
        &mut self,
        id: &str,
        change: set_instance_request::Change,
        force: bool,
    ) -> SetInstanceResponse {
        let request = SetInstanceRequest {
            service: SERVICE.into(),
            id: id.into(),
            change: Some(change),
            force,
            ..Default::default()
        };

        let registry = self.registry.clone();
        let reply = run(async move { registry.set_instance(request).await.unwrap() });
        self.tasks.settle();
        reply
    }

    pub fn lookup(&self) -> BTreeMap<String, Instance> {
        let registry = self.registry.clone();
        let reply = run(async move { registry.lookup(LookupRequest::default()).await.unwrap() });
        reply.instances.into_iter().map(|instance| (id_of(&instance), instance)).collect()
    }

    pub fn routable(&self) -> usize {
        self.lookup().values().filter(|instance| instance.routable).count()
    }

    pub fn healths(&self) -> BTreeMap<String, (Health, bool)> {
        self.lookup().into_iter().map(|(id, instance)| (id, (instance.health(), instance.stale))).collect()
    }

    /// Starts a consumer that follows the service.
    pub fn consumer(&mut self) -> Consumer {
        let consumer = Consumer::default();
        self.tasks.start(follow(self.registry.clone(), consumer.clone(), 0));
        self.tasks.settle();
        consumer
    }
}

/// A consumer's view of the service, and the events that led to it.
#[derive(Clone, Default)]
pub struct Consumer(Arc<Mutex<ConsumerView>>);

#[derive(Clone, Default)]
pub struct ConsumerView {
    pub instances: BTreeMap<String, Instance>,
    /// Snapshot that is being received. It replaces `instances` when it is complete.
    partial: Option<BTreeMap<String, Instance>>,
    pub revision: i64,
    pub snapshots: usize,
    pub resets: usize,
    pub deltas: usize,
    pub removals: Vec<(String, removal::Reason)>,
    /// Minimum number of routable instances since there was the first one.
    pub min_routable: Option<usize>,
}

impl Consumer {
    pub fn view(&self) -> ConsumerView {
        self.0.lock().unwrap().clone()
    }

    fn apply(&self, update: Update) {
        let mut view = self.0.lock().unwrap();
        match update {
            Update::Part(part) => {
                let partial = view.partial.get_or_insert_default();
                partial.extend(part.into_iter().map(|instance| (id_of(&instance), instance)));
            }
            Update::End(revision) => {
                assert!(revision >= view.revision);
                view.instances = view.partial.take().unwrap_or_default();
                view.revision = revision;
                view.snapshots += 1;
            }
            Update::Resumed(revision) => assert_eq!(revision, view.revision),
            Update::Delta(delta) => {
                assert!(delta.revision > view.revision, "a delta arrived out of order or twice");
                view.revision = delta.revision;
                view.deltas += 1;

                let delta = delta.into_response();
                for instance in delta.upserts {
                    view.instances.insert(id_of(&instance), instance);
                }
                for removal in delta.removals {
                    assert!(
                        view.instances.remove(&removal.id).is_some(),
                        "removal of an unknown instance: {removal:?}"
                    );
                    let reason = removal.reason();
                    view.removals.push((removal.id, reason));
                }
            }
            Update::Reset(_) => {
                view.partial = None;
                view.resets += 1;
            }
        }

        let routable = view.instances.values().filter(|instance| instance.routable).count();
        view.min_routable = match view.min_routable {
            None if routable == 0 => None,
            None => Some(routable),
            Some(min) => Some(min.min(routable)),
        };
    }
}

pub async fn follow<P: Primitives>(
    registry: Registry<P>,
    consumer: Consumer,
    after_revision: i64,
) -> Failure {
    let services = ServiceRange { which: Some(service_range::Which::Service(SERVICE.into())) };
    let request = WatchInstancesRequest { services: Some(services), after_revision, ..Default::default() };
    let mut follow = registry.follow(request).unwrap();

    loop {
        match follow.next().await {
            Ok(update) => consumer.apply(update),
            Err(failure) => return failure,
        }
    }
}

/// Completes due transitions after each relevant change, as the leader does.
pub async fn reconciler<P: Primitives>(store: P, registry: Registry<P>) -> Failure {
    let (from, to) = ROOT.below(&[]);
    let mut changes = store.watch(from, to, 1).await.unwrap();
    let mut failed_services = BTreeSet::new();

    loop {
        let change = match changes.next().await {
            Ok(change) => change,
            Err(failure) => return failure,
        };

        let events = change.events.iter().filter_map(|event| {
            let kind = if event.r#type() == EventType::Put { KeyChange::Put } else { KeyChange::Deleted };
            Some((&event.kv.as_ref()?.key[..], kind))
        });
        let keys: Vec<&[u8]> = events.clone().map(|(key, _)| key).collect();
        for (service, checks) in affected(events) {
            for check in checks {
                // A failed attempt is repeated, for all keys, after the next relevant change.
                let result = if check == ServiceCheck::Ended && !failed_services.remove(&service) {
                    registry.reconcile_after(&service, &keys).await
                } else {
                    registry.run_check(&service, check).await
                };
                if result.is_err() {
                    failed_services.insert(service.clone());
                }
            }
        }
    }
}

pub fn dependencies(wall_clock: &Arc<AtomicI64>) -> Dependencies {
    let leases = AtomicI64::new(1_000);
    let wall_clock = wall_clock.clone();
    Dependencies {
        lease: Arc::new(move || leases.fetch_add(1, Ordering::Relaxed)),
        unix_ms: Arc::new(move || wall_clock.load(Ordering::Relaxed)),
    }
}

pub fn into_naming(target: &str, endpoint: &str) -> Projection {
    let into = projection::Into::Naming(projection::Naming { target: target.into() });
    Projection { into: Some(into), endpoint: endpoint.into() }
}

pub fn into_skydns(domain: &str, endpoint: &str) -> Projection {
    let into = projection::SkyDns { domain: domain.into(), path: String::new(), ttl_s: 7 };
    Projection { into: Some(projection::Into::Skydns(into)), endpoint: endpoint.into() }
}

pub fn endpoint(name: &str, host: &str, port: u32) -> Endpoint {
    Endpoint { name: name.into(), host: host.into(), port, protocol: String::new() }
}

pub fn instance(id: &str, incarnation: i64) -> Registration {
    Registration { service: SERVICE.into(), id: id.into(), incarnation, ..Default::default() }
}

pub fn heartbeat(id: &str, incarnation: i64, health: Health) -> Heartbeat {
    Heartbeat {
        service: SERVICE.into(),
        id: id.into(),
        incarnation,
        health: health.into(),
        ..Default::default()
    }
}

pub fn id_of(instance: &Instance) -> String {
    instance.registration.as_ref().unwrap().id.clone()
}
