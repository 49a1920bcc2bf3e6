//! A change of one instance reads equally many keys in a small and in a large service.
//!
//! docs/reference/limits.md lists the main exceptions. A change also reads all instances if the
//! service has projections and an instance of weight 0, or if it changes the projections or the
//! health check. A drain with `min_available` counts routable instances up to that minimum.

use std::sync::Arc;

use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::set_instance_response::Outcome;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Health, ListServicesRequest, LookupRequest, ServicePolicy, ServiceRange,
    WatchInstancesRequest,
};

use super::fixture::{Consumer, Fixture, SERVICE, follow, instance};
use crate::support::run;

fn with_instances(count: usize, min_available: u32) -> Fixture {
    let mut fixture = Fixture::with_policy(ServicePolicy {
        min_available,
        down: 1,
        max_loss_percent: 40,
        ..Default::default()
    });
    fixture.populate(count);
    fixture
}

#[test]
fn life_of_one_instance_ignores_the_others() {
    let [small, large] = [40, 400].map(|size| {
        let mut fixture = with_instances(size, 2);
        let _consumer = fixture.consumer();
        let store = fixture.store.clone();
        let drain = Change::Drain(Drain { deadline_s: 2, ..Drain::default() });
        let mut lease = 0;

        let mut costs = vec![
            store.keys_read_by(|| lease = fixture.register(instance("x", 1)).instance.unwrap().lease),
            store.keys_read_by(|| fixture.heartbeat(["x".to_owned()], Health::Warning)),
            store.keys_read_by(|| assert_eq!(fixture.set("x", drain, false).outcome(), Outcome::Set)),
            store.keys_read_by(|| fixture.advance(4)),
        ];
        assert!(fixture.lookup()["x"].drain.as_ref().unwrap().over);

        store.expire(lease);
        costs.push(store.keys_read_by(|| fixture.tasks.settle()));
        assert_eq!(fixture.lookup()["x"].health(), Health::Lost);

        let registry = fixture.registry.clone();
        let request = DeregisterRequest {
            service: SERVICE.into(),
            id: "x".into(),
            incarnation: 1,
            ..Default::default()
        };
        costs.push(store.keys_read_by(|| {
            run(async move { registry.deregister(request).await.unwrap() });
            fixture.tasks.settle()
        }));
        costs
    });
    assert_eq!(small, large);
}

#[test]
fn losses_one_at_a_time_start_the_protection_at_its_threshold() {
    let mut fixture = with_instances(40, 0);
    fixture.advance_with_heartbeats(0..40, 30);
    for (index, instance) in fixture.lookup().values().take(17).enumerate() {
        assert_eq!(fixture.routable(), 40 - index);
        fixture.store.expire(instance.lease);
        fixture.tasks.settle();
    }

    // The last loss exceeded 40 %, which restored the earlier ones.
    assert_eq!(fixture.routable(), 40);
}

#[test]
fn minimum_is_counted_beyond_instances_that_are_out() {
    let mut fixture = with_instances(40, 2);
    let ids: Vec<String> = fixture.lookup().into_keys().collect();
    for id in &ids[..38] {
        assert_eq!(fixture.set(id, Change::Maintenance(true), false).outcome(), Outcome::Set);
    }

    let refused = fixture.set(&ids[38], Change::Maintenance(true), false);
    assert_eq!((refused.outcome(), refused.routable), (Outcome::MinAvailable, 1));
}

#[test]
fn minimum_does_not_count_protected_instances_for_a_live_one() {
    let mut fixture = with_instances(5, 2);
    fixture.advance_with_heartbeats(0..2, 30);
    let (silent, alive): (Vec<_>, Vec<_>) = fixture.lookup().into_iter().partition(|(_, one)| one.stale);
    assert_eq!((silent.len(), fixture.routable()), (3, 5));

    let refused = fixture.set(&alive[0].0, Change::Maintenance(true), false);
    assert_eq!((refused.outcome(), refused.routable), (Outcome::MinAvailable, 1));
    assert_eq!(fixture.set(&silent[0].0, Change::Maintenance(true), false).outcome(), Outcome::Set);
}

#[test]
fn later_pages_of_a_lookup_read_nothing() {
    for detail in [false, true] {
        let mut fixture = with_instances(30, 0);
        let registry = fixture.registry.on(fixture.store.with_views());
        let page = |after| {
            let registry = registry.clone();
            let request = LookupRequest { limit: 20, after, detail, ..Default::default() };
            run(async move { registry.lookup(request).await.unwrap() })
        };
        let first = page(None);
        fixture.register(instance("x", 1));

        let before = fixture.store.calls();
        assert_eq!(page(first.next).instances.len(), 10);
        let after = fixture.store.calls();
        // The one request checks that the revision is still available.
        assert_eq!((after.keys - before.keys, after.ranges - before.ranges), (0, 1));
    }
}

#[test]
fn further_watchers_read_no_keys() {
    let mut fixture = with_instances(30, 0);
    let store = fixture.store.clone();
    let registry = fixture.registry.on(store.with_views());

    let consumers = [Consumer::default(), Consumer::default(), Consumer::default()];
    let mut costs = Vec::new();
    for (index, consumer) in consumers.iter().enumerate() {
        costs.push(store.keys_read_by(|| {
            fixture.tasks.start(follow(registry.clone(), consumer.clone(), 0));
            fixture.tasks.settle();
        }));
        fixture.register(instance(&format!("x{index}"), 1));
    }

    assert_eq!(costs, [60, 0, 0]);
    assert!(consumers.iter().all(|consumer| consumer.view().instances == fixture.lookup()));
}

#[test]
fn readers_of_a_shared_view_are_charged_for_its_instances() {
    let fixture = with_instances(30, 0);
    let store = fixture.store.clone();
    let registry = fixture.registry.on(store.with_views());

    run(async move {
        let _cached = registry.cached_service(SERVICE).await.unwrap();
        let before = store.calls();
        let services = Some(ServiceRange { which: Some(Which::Service(SERVICE.into())) });
        registry.lookup(LookupRequest { services, ..Default::default() }).await.unwrap();
        registry.list_services(ListServicesRequest::default()).await.unwrap();
        registry.cached_service(SERVICE).await.unwrap();

        let after = store.calls();
        let policies = 1;
        assert_eq!((after.keys - before.keys, after.charged - before.charged), (policies, 3 * 30));
    });
}

#[test]
fn list_of_services_asks_the_leader_once() {
    let fixture = with_instances(3, 0);
    let (registry, before) = (fixture.registry.clone(), fixture.store.calls());
    let listed = run(async move { registry.list_services(ListServicesRequest::default()).await.unwrap() });
    assert_eq!((listed.services.len(), fixture.store.calls().linearizable - before.linearizable), (1, 1));
}

#[test]
fn watcher_that_resumes_at_another_revision_keeps_no_copy() {
    let mut fixture = with_instances(30, 0);
    let registry = fixture.registry.on(fixture.store.with_views());
    let start = |after_revision| {
        let mut follow =
            registry.follow(WatchInstancesRequest { after_revision, ..Default::default() }).unwrap();
        run(async move {
            follow.load().await.unwrap();
            follow
        })
    };

    let mut early = start(0);
    fixture.register(instance("x", 1));
    let _resumed = start(fixture.store.revision());
    // This one finds the view of the resumed watcher, which sends no snapshot itself.
    let mut late = start(0);

    let [early, late] = [&mut early, &mut late].map(|follow| follow.next_part().unwrap());
    let shared = late.iter().filter(|one| early.iter().any(|other| Arc::ptr_eq(one, other)));
    assert_eq!((shared.count(), late.len()), (30, 31));
}
