//! Compares the registry with a naive one after each call, while responses get lost and time
//! passes. A second test runs many callers at once in random order and checks the invariants of the
//! keys after every step.

use std::collections::BTreeMap;
use std::future::Future;

use prost::Message;

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::watch_instances_response::removal::Reason;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, EndProtectionRequest, Health, Heartbeat, Instance, ListServicesRequest,
    Projection, RegisterRequest, Registration, ServicePolicy, SetInstanceRequest, SetServicePolicyRequest,
};
use tenure_recipes::registry::Registry;
use tenure_recipes::{Error, Failure, Primitives};

use super::fixture;
use super::fixture::{
    Consumer, Fixture, SERVICE, dependencies, endpoint, follow, heartbeat, id_of, into_naming, into_skydns,
    reconciler,
};
use super::invariants;
use super::reference::{
    DEREGISTER_AFTER_S, MAX_LOSS_PERCENT, MAX_PROTECT_S, MIN_AVAILABLE, Reference, TTL_S, WINDOW_S,
};
use super::stepwise::{Rng, Stepwise};
use crate::support;
use crate::support::{Fault, TaskHandle, Tasks, run};

/// Returns one of three sets of projections. The service starts with the first, which has one
/// projection of each kind.
fn projections(variant: u64) -> Vec<Projection> {
    match variant {
        0 => vec![into_naming("services/web", ""), into_skydns("web.services.local", "dns")],
        1 => vec![into_naming("elsewhere/web", "dns")],
        _ => Vec::new(),
    }
}

/// Returns the policy, which sets a loss limit for every second seed.
fn policy(seed: u64) -> ServicePolicy {
    ServicePolicy {
        max_loss_percent: if seed.is_multiple_of(2) { MAX_LOSS_PERCENT as u32 } else { 0 },
        ttl_s: TTL_S as i64,
        up: 1,
        down: 1,
        deregister_after_s: DEREGISTER_AFTER_S as i64,
        min_available: MIN_AVAILABLE as u32,
        window_s: WINDOW_S as i64,
        max_protect_s: MAX_PROTECT_S as i64,
        projections: projections(0),
        ..ServicePolicy::default()
    }
}

/// A client's call.
#[derive(Clone, Debug)]
enum Call {
    Register(RegisterRequest),
    Heartbeat(Heartbeat),
    Deregister(DeregisterRequest),
    Set(SetInstanceRequest),
    EndProtection,
    Project(u64),
}

impl Call {
    fn random(rng: &mut Rng, ids: u64) -> Call {
        let id = rng.below(ids).to_string();
        let incarnation = 1 + rng.below(3) as i64;
        let service = SERVICE.to_owned();

        match rng.below(21) {
            0..6 => {
                let all = [endpoint("", "10.0.0.1", 80), endpoint("dns", "10.0.0.2", 53)];
                let registration = Registration {
                    sequence: rng.below(3) as i64,
                    zone: ["a", "b"][rng.below(2) as usize].to_owned(),
                    weight: Some(rng.below(2) as u32),
                    endpoints: all[rng.below(3) as usize..].to_vec(),
                    ..fixture::instance(&id, incarnation)
                };
                Call::Register(RegisterRequest {
                    registration: Some(registration),
                    health: Health::try_from(rng.below(5) as i32).unwrap().into(),
                    takeover: rng.below(3) == 0,
                    ..RegisterRequest::default()
                })
            }
            6..13 => {
                let health = Health::try_from(rng.below(5) as i32).unwrap();
                Call::Heartbeat(heartbeat(&id, incarnation, health))
            }
            13..15 => Call::Deregister(DeregisterRequest {
                service,
                id,
                incarnation: rng.below(4) as i64,
                ..Default::default()
            }),
            15..19 => {
                let end = [End::StayOut, End::Return, End::Deregister][rng.below(3) as usize];
                let change = match rng.below(6) {
                    0..2 => Change::Drain(Drain {
                        deadline_s: 2 + rng.below(2) as i64 * 6,
                        end: end.into(),
                        persistent: rng.below(2) == 0,
                        ..Drain::default()
                    }),
                    2 => Change::Undrain(true),
                    3 => Change::Maintenance(true),
                    4 => Change::Maintenance(false),
                    _ => Change::Weight(65_534 + rng.below(3) as u32),
                };
                let force = rng.below(2) == 0;
                Call::Set(SetInstanceRequest {
                    service,
                    id,
                    change: Some(change),
                    force,
                    ..Default::default()
                })
            }
            19 => Call::EndProtection,
            _ => Call::Project(rng.below(3)),
        }
    }

    /// Performs the call and returns its outcome as text. Repeats it until there is a response, as
    /// clients do.
    async fn send<P: Primitives>(&self, registry: &Registry<P>, seed: u64) -> String {
        match self {
            Call::Register(request) => {
                let reply = retry(|| registry.register(request.clone())).await;
                format!("{:?}", reply.outcome())
            }
            Call::Heartbeat(beat) => {
                let results = retry(|| registry.heartbeat(std::slice::from_ref(beat))).await;
                format!("{:?}", results[0].outcome())
            }
            Call::Deregister(request) => {
                let reply = retry(|| registry.deregister(request.clone())).await;
                format!("{:?}", reply.outcome())
            }
            Call::Set(request) => {
                let reply = retry(|| registry.set_instance(request.clone())).await;
                format!("{:?}", reply.outcome())
            }
            Call::EndProtection => {
                let request = EndProtectionRequest { service: SERVICE.to_owned() };
                retry(|| registry.end_protection(request.clone())).await;
                "ended".to_owned()
            }
            Call::Project(variant) => {
                let policy = ServicePolicy { projections: projections(*variant), ..policy(seed) };
                let request = SetServicePolicyRequest {
                    service: SERVICE.to_owned(),
                    policy: Some(policy),
                    if_revision: 0,
                };
                retry(|| registry.set_policy(request.clone())).await;
                "projected".to_owned()
            }
        }
    }

    fn apply_to_reference(&self, reference: &mut Reference) -> String {
        match self {
            Call::Register(request) => format!("{:?}", reference.register(request)),
            Call::Heartbeat(beat) => {
                format!("{:?}", reference.heartbeat(&beat.id, beat.incarnation, beat.health()))
            }
            Call::Deregister(request) => {
                format!("{:?}", reference.deregister(&request.id, request.incarnation))
            }
            Call::Set(request) => {
                let change = request.change.as_ref().unwrap();
                format!("{:?}", reference.set(&request.id, change, request.force))
            }
            Call::EndProtection => {
                reference.end_protection();
                "ended".to_owned()
            }
            Call::Project(_) => "projected".to_owned(),
        }
    }
}

async fn retry<T, F: Future<Output = Result<T, Error>>>(mut call: impl FnMut() -> F) -> T {
    loop {
        match call().await {
            Ok(reply) => return reply,
            Err(Error::Failed(Failure::Unavailable(_) | Failure::Unknown(_))) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Removes the fields that the reference does not have: revisions, leases and times for display.
fn comparable(instances: BTreeMap<String, Instance>) -> BTreeMap<String, Instance> {
    let strip = |(id, mut instance): (String, Instance)| {
        instance.create_revision = 0;
        instance.mod_revision = 0;
        instance.lease = 0;
        instance.health_since_unix_ms = 0;
        if let Some(drain) = &mut instance.drain {
            drain.since_unix_ms = 0;
        }
        (id, instance)
    };
    instances.into_iter().map(strip).collect()
}

fn is_protected(fixture: &Fixture) -> bool {
    let registry = fixture.registry.clone();
    let reply = run(async move { registry.list_services(ListServicesRequest::default()).await.unwrap() });
    reply.services[0].protection.is_some()
}

/// Returns the number of seeds: ten times `short` with TENURE_LONG=1.
fn seeds(short: u64) -> u64 {
    if std::env::var_os("TENURE_LONG").is_some() { 10 * short } else { short }
}

/// Counts how often the random runs reached the situations that the test is about.
#[derive(Default)]
struct Coverage {
    protected: usize,
    lost: usize,
    stale: usize,
    drained: usize,
    expired: usize,
}

fn compare_with_reference(seed: u64, coverage: &mut Coverage) {
    let mut rng = Rng::new(seed);
    let mut fixture = Fixture::with_policy(policy(seed));
    let consumer = fixture.consumer();
    let mut reference = Reference::new(policy(seed).max_loss_percent > 0);
    let ids = 3 + rng.below(6);
    let mut projected = projections(0);
    let mut trace = Vec::new();

    for _ in 0..150 {
        if rng.below(4) == 0 {
            let fault = [Fault::ReplyLost, Fault::RequestLost, Fault::Refused][rng.below(3) as usize];
            fixture.store.on_txn(rng.below(4) as usize, fault);
        }

        if rng.below(3) == 0 {
            let ms = 500 * (1 + rng.below(8));
            trace.push(format!("{ms} ms pass"));
            for _ in 0..ms / 500 {
                fixture.store.clear_faults();
                fixture.step(500);
                reference.advance(500);
                reconcile_all(&mut fixture);
            }
        } else {
            let call = Call::random(&mut rng, ids);
            if let Call::Project(variant) = call {
                projected = projections(variant);
            }

            let registry = fixture.registry.clone();
            let sent = call.clone();
            let outcome = run(async move { sent.send(&registry, seed).await });
            fixture.store.clear_faults();
            fixture.tasks.settle();
            reconcile_all(&mut fixture);

            let expected = call.apply_to_reference(&mut reference);
            trace.push(format!("{call:?} -> {outcome}"));
            assert_eq!(outcome, expected, "seed {seed}\n{}", trace.join("\n"));
        }

        let actual = comparable(fixture.lookup());
        let expected = comparable(reference.instances());
        assert_eq!(actual, expected, "seed {seed}\n{}", trace.join("\n"));
        assert_eq!(is_protected(&fixture), reference.is_protected(), "seed {seed}\n{}", trace.join("\n"));
        assert_eq!(consumer.view().instances, fixture.lookup(), "seed {seed}\n{}", trace.join("\n"));
        invariants::check(&fixture.store, seed);
        invariants::assert_projections_applied(&fixture.store, &projected, seed);

        coverage.protected += usize::from(reference.is_protected());
        coverage.lost += actual.values().filter(|instance| instance.health() == Health::Lost).count();
        coverage.stale += actual.values().filter(|instance| instance.stale).count();
        coverage.drained += actual
            .values()
            .filter(|instance| instance.drain.as_ref().is_some_and(|drain| drain.over))
            .count();
    }

    coverage.expired +=
        consumer.view().removals.iter().filter(|(_, reason)| *reason == Reason::Expired).count();
}

/// Completes all due transitions. The reconciler does so only after a relevant change, but the
/// reference always does.
fn reconcile_all(fixture: &mut Fixture) {
    let registry = fixture.registry.clone();
    run(async move { registry.reconcile(SERVICE).await.unwrap() });
    fixture.tasks.settle();
}

#[test]
fn registry_matches_model_despite_lost_responses() {
    let mut coverage = Coverage::default();
    for seed in 0..seeds(tenure_harness::size(8, 40)) {
        compare_with_reference(seed, &mut coverage);
    }

    let Coverage { protected, lost, stale, drained, expired } = coverage;
    assert!(
        [protected, lost, stale, drained, expired]
            .into_iter()
            .all(|times| times > tenure_harness::size(0, 30))
    );
}

/// Runs several clients, two reconcilers and a consumer, which take single steps in random order.
fn run_interleaved(seed: u64) {
    let mut rng = Rng::new(seed);
    let store = support::Store::default();
    let wall_clock = std::sync::Arc::default();
    let stepwise = Stepwise(store.clone());
    let dependencies = dependencies(&wall_clock);
    let registry = Registry::new(stepwise.clone(), dependencies.clone());
    let direct = Registry::new(store.clone(), dependencies);
    let mut tasks = Tasks::default();
    run(set_policy(direct.clone(), seed));

    let consumer = Consumer::default();
    let mut background: Vec<TaskHandle<Failure>> = Vec::new();
    background.push(tasks.start(follow(registry.clone(), consumer.clone(), 0)));
    for _ in 0..2 {
        background.push(tasks.start(reconciler(stepwise.clone(), registry.clone())));
    }

    let mut clients: Vec<TaskHandle<String>> = Vec::new();
    for _ in 0..40 {
        while clients.len() < 3 {
            let call = Call::random(&mut rng, 4);
            let registry = registry.clone();
            clients.push(tasks.start(async move { call.send(&registry, seed).await }));
        }

        for _ in 0..rng.below(60) {
            match rng.below(5) {
                0..3 => tasks.step(&clients[rng.below(3) as usize]),
                _ => tasks.step(&background[rng.below(3) as usize]),
            }
            invariants::check(&store, seed);
        }

        if rng.below(4) == 0 {
            store.advance(500 * rng.below(6));
        }
        if rng.below(8) == 0 {
            let fault = [Fault::ReplyLost, Fault::RequestLost, Fault::Refused][rng.below(3) as usize];
            store.on_txn(rng.below(6) as usize, fault);
        }
        if rng.below(20) == 0 {
            compact(&store);
        }
        clients.retain(|client| !client.is_done());
    }

    store.clear_faults();
    tasks.settle();
    assert!(clients.iter().all(TaskHandle::is_done), "seed {seed}: a client is deadlocked");
    invariants::check(&store, seed);

    let reader = direct.clone();
    let reply = run(async move { reader.lookup(Default::default()).await.unwrap() });
    let stored: BTreeMap<String, Instance> =
        reply.instances.into_iter().map(|instance| (id_of(&instance), instance)).collect();
    assert_eq!(consumer.view().instances, stored, "seed {seed}");
    let policy = store.keys(b"/_tenure/services/").pop().map(|kv| ServicePolicy::decode(kv.value).unwrap());
    invariants::assert_projections_applied(&store, &policy.unwrap().projections, seed);
}

/// Compacts the store, unless that has been done at this revision.
fn compact(store: &support::Store) {
    let revision = store.revision();
    if store.with(|solo| solo.machine().compacted().0) < revision {
        store.compact(revision);
    }
}

async fn set_policy<P: Primitives>(registry: Registry<P>, seed: u64) {
    let request = tenure_proto::tenure::v1::SetServicePolicyRequest {
        service: SERVICE.to_owned(),
        policy: Some(policy(seed)),
        if_revision: 0,
    };
    registry.set_policy(request).await.unwrap();
}

#[test]
#[ignore = "takes too long for the default run"]
fn watcher_converges_in_any_interleaving() {
    for seed in 0..seeds(60) {
        run_interleaved(seed);
    }
}
