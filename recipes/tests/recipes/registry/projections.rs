//! Projections: the keys in other systems' formats that show registered instances. They must always
//! agree with the registry.

use std::assert_matches;
use std::collections::BTreeMap;

use tenure_proto::etcdserverpb::PutRequest;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Endpoint, Health, Projection, RegisterRequest, Registration, ServicePolicy,
    SetServicePolicyRequest,
};
use tenure_recipes::{Error, Failure};

use super::fixture::{Fixture, SERVICE, endpoint, instance, into_naming, into_skydns};
use super::invariants;
use crate::support::{Fault, Store, run};

fn policy(projections: &[Projection]) -> ServicePolicy {
    ServicePolicy { projections: projections.to_vec(), down: 1, ..ServicePolicy::default() }
}

fn instance_at(id: &str, endpoints: &[Endpoint]) -> Registration {
    Registration { endpoints: endpoints.to_vec(), ..instance(id, 1) }
}

fn projected(store: &Store) -> BTreeMap<String, String> {
    invariants::check(store, 0);
    let kvs = store.keys(b"").into_iter().filter(|kv| !kv.key.starts_with(b"/_tenure/"));
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    kvs.map(|kv| (text(&kv.key), text(&kv.value))).collect()
}

fn keys(store: &Store) -> Vec<String> {
    projected(store).into_keys().collect()
}

fn set_policy(fixture: &Fixture, service: &str, projections: &[Projection]) -> Result<(), Error> {
    let request = SetServicePolicyRequest {
        service: service.to_owned(),
        policy: Some(policy(projections)),
        if_revision: 0,
    };
    let registry = fixture.registry.clone();
    run(async move { registry.set_policy(request).await }).map(|_| ())
}

fn deregister(fixture: &mut Fixture, id: &str) {
    let request =
        DeregisterRequest { service: SERVICE.into(), id: id.into(), incarnation: 0, ..Default::default() };
    let registry = fixture.registry.clone();
    run(async move { registry.deregister(request).await.unwrap() });
    fixture.tasks.settle();
}

/// Creates a service with a reconciler and `ids` instances, each projected in both formats.
fn fixture_with(ids: usize) -> Fixture {
    let mut fixture = Fixture::with_policy(policy(&[into_naming("web", ""), into_skydns("web.local", "")]));
    for id in 0..ids {
        fixture.register(instance_at(&id.to_string(), &[endpoint("", "10.0.0.1", 80)]));
    }
    fixture
}

#[test]
fn address_change_updates_projection_atomically() {
    let mut fixture = fixture_with(1);
    let before = projected(&fixture.store);
    assert_eq!(before["web/0"], r#"{"Op":0,"Addr":"10.0.0.1:80"}"#);
    assert_eq!(before["/skydns/local/web/0"], r#"{"host":"10.0.0.1","port":80,"weight":100,"ttl":7}"#);

    let moved = Registration { sequence: 1, ..instance_at("0", &[endpoint("", "10.0.0.2", 81)]) };
    let revision = fixture.store.revision();
    fixture.register(moved);

    assert_eq!(fixture.store.revision(), revision + 1);
    let after = projected(&fixture.store);
    assert_eq!(after["web/0"], r#"{"Op":0,"Addr":"10.0.0.2:81"}"#);
    assert!(after.keys().eq(before.keys()));
}

#[test]
fn projection_omits_unroutable_instances() {
    let mut fixture = fixture_with(3);
    let all = keys(&fixture.store).len();
    let all_but_one = 4;
    let changes = [
        (Change::Drain(Drain::default()), Change::Undrain(true)),
        (Change::Maintenance(true), Change::Maintenance(false)),
    ];

    for (exclude, restore) in changes {
        fixture.set("1", exclude, true);
        assert_eq!(keys(&fixture.store).len(), all_but_one);
        fixture.set("1", restore, true);
        assert_eq!(keys(&fixture.store).len(), all);
    }

    for (health, count) in
        [(Health::Critical, all_but_one), (Health::Warning, all), (Health::Starting, all_but_one)]
    {
        fixture.heartbeat(["1".to_owned()], health);
        assert_eq!(keys(&fixture.store).len(), count, "{health:?}");
    }

    fixture.heartbeat(["1".to_owned()], Health::Passing);
    deregister(&mut fixture, "1");
    assert_eq!(keys(&fixture.store).len(), all_but_one);
}

#[test]
fn weight_zero_is_projected_only_as_a_last_resort() {
    let mut fixture = fixture_with(2);
    fixture.set("1", Change::Weight(0), false);
    assert_eq!(keys(&fixture.store), ["/skydns/local/web/0", "web/0"]);

    fixture.heartbeat(["0".to_owned()], Health::Critical);
    assert_eq!(keys(&fixture.store), ["/skydns/local/web/1", "web/1"]);

    fixture.heartbeat(["0".to_owned()], Health::Passing);
    assert_eq!(keys(&fixture.store), ["/skydns/local/web/0", "web/0"]);

    fixture.set("1", Change::Weight(1), false);
    assert_eq!(keys(&fixture.store).len(), 4);
    assert_eq!(fixture.store.keys(b"/_tenure/registry/web/standby"), []);
}

#[test]
fn projection_returns_after_drain_ends() {
    let mut fixture = fixture_with(3);
    let end = tenure_proto::tenure::v1::drain::End::Return.into();
    fixture.set("0", Change::Drain(Drain { deadline_s: 3, end, ..Drain::default() }), true);
    assert_eq!(keys(&fixture.store).len(), 4);

    fixture.advance_with_heartbeats(0..3, 5);
    assert_eq!(keys(&fixture.store).len(), 6);
}

#[test]
fn projection_omits_lost_instances_unless_protected() {
    let mut fixture = fixture_with(10);

    // Three of ten instances fall silent and are lost.
    fixture.advance_with_heartbeats(0..7, 25);
    assert_eq!(keys(&fixture.store).len(), 14);

    // Then all fall silent. The registry keeps them routable and projected, including those that
    // were lost within the protection's window.
    fixture.advance(25);
    assert!(fixture.lookup().values().filter(|entry| entry.stale).count() >= 7);
    assert_eq!(keys(&fixture.store).len(), 2 * fixture.routable());
    assert!(fixture.routable() >= 7);

    // Protection ends after its maximum time, and all instances are lost.
    fixture.advance(600);
    assert_eq!((keys(&fixture.store), fixture.routable()), (Vec::new(), 0));

    let recovered = instance_at("0", &[endpoint("", "10.0.0.1", 80)]);
    fixture.register(Registration { sequence: 1, ..recovered });
    assert_eq!(keys(&fixture.store), ["/skydns/local/web/0", "web/0"]);
}

#[test]
fn registration_repairs_overwritten_projection() {
    let mut fixture = fixture_with(1);
    fixture.store.with(|solo| {
        let put = PutRequest { key: "web/0".into(), value: "nonsense".into(), ..PutRequest::default() };
        solo.put(&put).unwrap();
    });

    fixture.register(Registration { sequence: 1, ..instance_at("0", &[endpoint("", "10.0.0.1", 80)]) });
    assert_eq!(projected(&fixture.store)["web/0"], r#"{"Op":0,"Addr":"10.0.0.1:80"}"#);
}

#[test]
fn projection_change_keeps_unrelated_keys() {
    let mut fixture = fixture_with(60);
    fixture.set("7", Change::Maintenance(true), true);

    set_policy(&fixture, SERVICE, &[into_naming("elsewhere", "")]).unwrap();
    assert_eq!(keys(&fixture.store).len(), 59);
    assert!(keys(&fixture.store).iter().all(|key| key.starts_with("elsewhere/")));
    invariants::assert_projections_applied(&fixture.store, &[into_naming("elsewhere", "")], 0);

    fixture.store.with(|solo| {
        solo.put(&PutRequest { key: "elsewhere/stranger".into(), ..PutRequest::default() }).unwrap();
    });
    set_policy(&fixture, SERVICE, &[]).unwrap();
    fixture.tasks.settle();
    let remaining = fixture.store.keys(b"").into_iter().filter(|kv| !kv.key.starts_with(b"/_tenure/"));
    assert_eq!(remaining.map(|kv| kv.key).collect::<Vec<_>>(), ["elsewhere/stranger"]);
}

#[test]
fn interrupted_projection_change_is_completed_later() {
    let wanted = [into_naming("elsewhere", ""), into_skydns("web.other", "")];
    for skip in 0..20 {
        let mut fixture = Fixture::new();
        set_policy(&fixture, SERVICE, &[into_naming("web", "")]).unwrap();
        for id in 0..30 {
            fixture.register(instance_at(&id.to_string(), &[endpoint("", "10.0.0.1", 80)]));
        }

        fixture.store.on_txn(skip, Fault::Refused);
        let result = set_policy(&fixture, SERVICE, &wanted);
        fixture.store.clear_faults();
        if result.is_ok() {
            assert!(skip > 5, "the change finished after only {skip} txns");
            invariants::assert_projections_applied(&fixture.store, &wanted, 0);
            return;
        }
        assert_matches!(result, Err(Error::Failed(Failure::Unavailable(_))));
        invariants::check(&fixture.store, 0);

        // A repeated call completes the change, and so does a reconciler.
        match skip % 2 {
            0 => set_policy(&fixture, SERVICE, &wanted).unwrap(),
            _ => {
                let registry = fixture.registry.clone();
                run(async move { registry.reconcile(SERVICE).await.unwrap() });
            }
        }

        if skip > 2 {
            invariants::assert_projections_applied(&fixture.store, &wanted, 0);
        }
        invariants::check(&fixture.store, 0);
    }
    panic!("a change of 30 instances took more than 20 txns");
}

#[test]
fn overlapping_projection_targets_are_rejected() {
    let mut fixture = fixture_with(3);
    for other in [into_naming("web", ""), into_skydns("web.local", ""), into_skydns("a.web.local", "")] {
        let error = set_policy(&fixture, "other", &[other]).unwrap_err();
        assert!(error.to_string().contains("\"web\""), "{error}");
    }
    set_policy(&fixture, "other", &[into_naming("other", "")]).unwrap();

    // Another service can take over a target that this one has given up. The call first completes
    // the removal of the old projections, which was interrupted.
    fixture.store.on_txn(2, Fault::Refused);
    let interrupted = set_policy(&fixture, SERVICE, &[]);
    assert!(interrupted.is_err());
    set_policy(&fixture, "other", &[into_naming("web", "")]).unwrap();

    let request = RegisterRequest {
        registration: Some(Registration {
            service: "other".into(),
            ..instance_at("0", &[endpoint("", "10.0.0.9", 9)])
        }),
        ..RegisterRequest::default()
    };
    fixture.register_as(request);
    assert_eq!(keys(&fixture.store), ["web/0"]);
}

#[test]
fn shutdown_delay_outlasts_the_records_that_a_projection_lets_resolvers_cache() {
    let delay_s = |projections: &[Projection]| {
        let instance = instance_at("a", &[endpoint("", "10.0.0.1", 80)]);
        Fixture::with_policy(policy(projections)).register(instance).shutdown_delay_s
    };

    assert_eq!(delay_s(&[]), 2);
    assert_eq!(delay_s(&[into_naming("web", "")]), 2);
    // The records have a TTL of 7 s.
    assert_eq!(delay_s(&[into_naming("web", ""), into_skydns("web.local", "")]), 10);
}
