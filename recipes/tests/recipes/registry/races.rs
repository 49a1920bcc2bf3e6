//! The registry under concurrent calls. One client stops after a number of steps, another performs
//! its whole call, and then the first continues. Every such number is tried.

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Health, ListServicesRequest, RegisterRequest, Registration, ServicePolicy,
    SetInstanceRequest, SetServicePolicyRequest, heartbeat_result, register_response,
};
use tenure_recipes::registry::{Registry, ServiceCheck};

use super::fixture::{Fixture, SERVICE, dependencies, endpoint, instance, into_naming};
use super::stepwise::{Rng, Stepwise};
use crate::support::{Fault, run};

/// Upper bound on the number of steps of each call in these tests.
pub const CALLS: usize = 40;
const TTL: u64 = 15;

pub fn stepwise_registry(fixture: &Fixture) -> Registry<Stepwise> {
    Registry::new(Stepwise(fixture.store.clone()), disjoint_dependencies(fixture))
}

/// Returns dependencies whose lease ids differ from those of the fixture.
fn disjoint_dependencies(fixture: &Fixture) -> tenure_recipes::registry::Dependencies {
    let dependencies = dependencies(&fixture.wall_clock);
    let lease = dependencies.lease.clone();
    let unix_ms = dependencies.unix_ms.clone();
    tenure_recipes::registry::Dependencies {
        lease: std::sync::Arc::new(move || (*lease)() + 1_000_000),
        unix_ms,
    }
}

fn drain(deadline_s: i64, end: End) -> Change {
    Change::Drain(Drain { deadline_s, end: end.into(), ..Drain::default() })
}

fn set_request(id: &str, change: Change) -> SetInstanceRequest {
    let service = SERVICE.to_owned();
    let id = id.to_owned();
    SetInstanceRequest { service, id, change: Some(change), ..SetInstanceRequest::default() }
}

#[test]
fn old_deadline_does_not_end_new_drain() {
    for calls in 0..CALLS {
        for end in [End::StayOut, End::Return, End::Deregister] {
            let mut fixture = Fixture::new();
            fixture.populate(1);
            fixture.set("0", drain(5, end), true);
            fixture.step(6_000);

            let registry = stepwise_registry(&fixture);
            let reconciling = fixture.tasks.start(async move { registry.reconcile(SERVICE).await });
            for _ in 0..calls {
                fixture.tasks.step(&reconciling);
            }
            if fixture.lookup().is_empty() {
                break;
            }

            let registry = fixture.registry.clone();
            run(
                async move { registry.set_instance(set_request("0", drain(60, End::StayOut))).await.unwrap() },
            );
            fixture.tasks.settle();

            let drain = fixture.lookup()["0"].drain.clone().unwrap();
            assert!(!drain.over && drain.deadline_s == 60, "after {calls} calls: {drain:?}");
        }
    }
}

#[test]
fn concurrent_drains_respect_min_available() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut fixture = Fixture::with_policy(ServicePolicy { min_available: 2, ..Default::default() });
        fixture.populate(3);

        let registry = stepwise_registry(&fixture);
        let draining = ["0", "1"].map(|id| {
            let registry = registry.clone();
            fixture.tasks.start(async move {
                let change = if id == "0" { drain(60, End::Return) } else { Change::Maintenance(true) };
                registry.set_instance(set_request(id, change)).await.unwrap()
            })
        });
        for _ in 0..rng.below(30) {
            fixture.tasks.step(&draining[rng.below(2) as usize]);
        }
        fixture.tasks.settle();

        assert_eq!(fixture.routable(), 2, "seed {seed}");
    }
}

#[test]
fn registration_during_cleanup_keeps_service_listed() {
    for calls in 0..CALLS {
        let mut fixture = Fixture::new();
        fixture.populate(1);
        let registry = fixture.registry.clone();
        let last = DeregisterRequest {
            service: SERVICE.into(),
            id: "0".into(),
            incarnation: 0,
            ..Default::default()
        };
        run(async move { registry.deregister(last).await.unwrap() });

        for reconciler_first in [true, false] {
            let registry = stepwise_registry(&fixture);
            let first = fixture.tasks.start(async move {
                if reconciler_first {
                    registry.run_check(SERVICE, ServiceCheck::Emptied).await.unwrap();
                } else {
                    let request =
                        RegisterRequest { registration: Some(instance("2", 1)), ..Default::default() };
                    registry.register(request).await.unwrap();
                }
            });
            for _ in 0..calls {
                fixture.tasks.step(&first);
            }

            let registry = fixture.registry.clone();
            run(async move {
                if reconciler_first {
                    let request =
                        RegisterRequest { registration: Some(instance("1", 1)), ..Default::default() };
                    registry.register(request).await.unwrap();
                    let request = DeregisterRequest {
                        service: SERVICE.into(),
                        id: "1".into(),
                        incarnation: 0,
                        ..Default::default()
                    };
                    registry.deregister(request).await.unwrap();
                } else {
                    registry.run_check(SERVICE, ServiceCheck::Emptied).await.unwrap();
                }
            });
            fixture.tasks.settle();
        }

        let registry = fixture.registry.clone();
        let listed =
            run(async move { registry.list_services(ListServicesRequest::default()).await.unwrap() });
        assert_eq!(listed.services.len(), 1, "after {calls} calls");
        assert_eq!(listed.services[0].instances, 1, "after {calls} calls");
    }
}

#[test]
fn stale_reconcile_does_not_mark_live_instance_lost() {
    for calls in 0..CALLS {
        let mut fixture = Fixture::new();
        fixture.populate(2);
        fixture.step(1_000 * TTL);

        let registry = stepwise_registry(&fixture);
        let reconciling = fixture.tasks.start(async move { registry.reconcile(SERVICE).await });
        for _ in 0..calls {
            fixture.tasks.step(&reconciling);
        }

        let results = fixture.heartbeat(["0".to_owned()], Health::Unspecified);
        assert_eq!(results[0].outcome(), heartbeat_result::Outcome::Alive);
        fixture.tasks.settle();

        assert_eq!(fixture.healths()["0"], (Health::Passing, false), "after {calls} calls");
        assert_eq!(fixture.healths()["1"].0, Health::Lost, "after {calls} calls");
    }
}

#[test]
fn update_succeeds_if_lease_expires_concurrently() {
    for skip in 0..3 {
        let mut fixture = Fixture::with_reconciler();
        fixture.populate(1);
        let lease = fixture.lookup()["0"].lease;

        fixture.store.on_txn(skip, Fault::Expires(lease));
        let reply = fixture.register(Registration { sequence: 1, ..instance("0", 1) });
        fixture.store.clear_faults();

        assert_eq!(reply.outcome(), register_response::Outcome::Registered);
        if skip < 2 {
            assert_eq!(fixture.healths()["0"], (Health::Passing, false), "{skip}");
            assert_eq!(fixture.lookup()["0"].lease, reply.instance.unwrap().lease);
        }
    }
}

#[test]
fn concurrent_registration_uses_new_projections() {
    let policy = |target: &str| ServicePolicy {
        projections: vec![into_naming(target, "")],
        ..ServicePolicy::default()
    };

    for calls in 0..CALLS {
        let mut fixture = Fixture::new();
        fixture.set_policy(policy("before"));
        let registry = stepwise_registry(&fixture);
        let registration = Registration { endpoints: vec![endpoint("", "10.0.0.1", 80)], ..instance("0", 1) };
        let request = RegisterRequest { registration: Some(registration), ..Default::default() };
        let registering = fixture.tasks.start(async move { registry.register(request).await });
        for _ in 0..calls {
            fixture.tasks.step(&registering);
        }

        fixture.set_policy(policy("after"));
        fixture.tasks.settle();

        assert!(registering.is_done());
        let keys: Vec<_> = fixture.store.keys(b"").into_iter().map(|kv| kv.key).collect();
        let projected: Vec<_> = keys.iter().filter(|key| !key.starts_with(b"/_tenure/")).collect();
        assert_eq!(projected, ["after/0"], "the policy changed after call {calls}");
    }
}

#[test]
fn only_one_of_two_conflicting_projections_is_set() {
    for calls in 0..CALLS {
        let mut fixture = Fixture::new();
        let policy_request = |service: &str| SetServicePolicyRequest {
            service: service.to_owned(),
            policy: Some(ServicePolicy { projections: vec![into_naming("web", "")], ..Default::default() }),
            if_revision: 0,
        };

        let registry = stepwise_registry(&fixture);
        let first = policy_request("first");
        let second = policy_request("second");
        let setting = fixture.tasks.start(async move { registry.set_policy(first).await.is_ok() });
        for _ in 0..calls {
            fixture.tasks.step(&setting);
        }

        let registry = fixture.registry.clone();
        run(async move { registry.set_policy(second).await }).ok();
        fixture.tasks.settle();

        let policies = fixture.store.keys(b"/_tenure/services/");
        assert_eq!(policies.len(), 1, "after call {calls}: {policies:?}");
    }
}
