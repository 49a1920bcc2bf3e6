//! Tests the hosts of instances, and their kept drains.

use std::assert_matches;

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    Drain, HostDrain, ListHostDrainsRequest, RegisterRequest, Registration, SetHostDrainRequest,
};
use tenure_recipes::registry::{HostIndex, host_names};
use tenure_recipes::{Error, Reason};

use super::fixture::{Fixture, SERVICE, endpoint, instance};
use super::races::{CALLS, stepwise_registry};
use crate::support::run;

fn set_drain(fixture: &Fixture, host: &str, service: &str, undrain: bool) -> Result<(), Error> {
    let registry = fixture.registry.clone();
    let request =
        SetHostDrainRequest { host: host.into(), service: service.into(), undrain, ..Default::default() };
    run(async move { registry.set_host_drain(request).await.map(drop) })
}

fn on(machine: &str, address: &str, incarnation: i64) -> Registration {
    let endpoints = vec![endpoint("", address, 80)];
    Registration { machine: machine.into(), endpoints, ..instance("0", incarnation) }
}

fn starts_routable(fixture: &mut Fixture, registration: Registration) -> bool {
    let request = RegisterRequest { registration: Some(registration), takeover: true, ..Default::default() };
    fixture.register_as(request).instance.unwrap().routable
}

#[test]
fn address_belongs_to_a_machine_unless_others_have_it_too() {
    let mut index = HostIndex::default();
    for (machine, address) in [("A.", "10.0.0.1"), ("a", "10.0.0.9"), ("b", "10.0.0.9"), ("a", "127.0.0.1")] {
        index.add(&host_names(&on(machine, address, 1)));
    }
    for (address, host) in [("[::FFFF:10.0.0.1]", "a"), ("10.0.0.9", "10.0.0.9"), ("127.0.0.1", "127.0.0.1")]
    {
        assert_eq!(index.host_of(&host_names(&on("", address, 1))), Some(host));
    }
}

#[test]
fn kept_drain_applies_to_its_host_and_service() {
    for (host, service, is_routable) in
        [("A.", "", false), ("10.0.0.1", SERVICE, false), ("a", "other", true), ("b", "", true)]
    {
        let mut fixture = Fixture::new();
        set_drain(&fixture, host, service, false).unwrap();
        fixture.step(400 * 86_400_000);
        assert_eq!(starts_routable(&mut fixture, on("a", "10.0.0.1", 1)), is_routable, "{host} {service}");
    }
}

#[test]
fn undrain_with_a_condition_leaves_another_drain() {
    let fixture = Fixture::new();
    let stored = || {
        let registry = fixture.registry.clone();
        run(async move { registry.list_host_drains(ListHostDrainsRequest::default()).await }).unwrap().drains
    };
    let is_refused = |seen: HostDrain| {
        let registry = fixture.registry.clone();
        let condition = Some(seen);
        let request =
            SetHostDrainRequest { host: "a".into(), undrain: true, condition, ..Default::default() };
        run(async move { registry.set_host_drain(request).await }).unwrap().changed
    };
    set_drain(&fixture, "a", "", false).unwrap();
    let drain = stored().remove(0);

    assert!(is_refused(HostDrain { reason: "an earlier one".into(), ..drain.clone() }));
    assert_eq!(stored().len(), 1);

    // A retry finds no drain, and succeeds too.
    assert!(!is_refused(drain.clone()) && !is_refused(drain));
    assert_eq!(stored(), []);
}

#[test]
fn kept_drain_belongs_to_the_host_and_not_to_the_id() {
    let mut fixture = Fixture::with_reconciler();
    set_drain(&fixture, "a", "", false).unwrap();
    assert!(!starts_routable(&mut fixture, on("a", "10.0.0.1", 1)));
    assert!(starts_routable(&mut fixture, on("b", "10.0.0.2", 2)));
    assert!(!starts_routable(&mut fixture, on("a", "10.0.0.1", 3)));

    fixture.advance(200);
    set_drain(&fixture, "a", "", true).unwrap();
    assert_eq!(fixture.store.keys(b"/_tenure/hosts/"), []);
    assert!(starts_routable(&mut fixture, on("a", "10.0.0.1", 4)));
}

#[test]
fn update_is_drained_only_if_it_moves_to_the_host() {
    let mut fixture = Fixture::new();
    fixture.register(on("", "10.0.0.1", 1));
    for (sequence, address, is_routable) in [(1, "10.0.0.1", true), (2, "10.0.0.2", false)] {
        set_drain(&fixture, address, "", false).unwrap();
        assert_eq!(
            starts_routable(&mut fixture, Registration { sequence, ..on("", address, 1) }),
            is_routable
        );
    }
}

#[test]
fn deadline_of_another_drain_does_not_end_that_of_the_host() {
    let brief = |persistent| {
        Change::Drain(Drain { deadline_s: 2, end: End::Return.into(), persistent, ..Drain::default() })
    };
    let mut fixture = Fixture::with_reconciler();
    fixture.register(on("a", "10.0.0.1", 1));
    fixture.set("0", brief(true), false);

    set_drain(&fixture, "a", "", false).unwrap();
    assert!(!starts_routable(&mut fixture, on("a", "10.0.0.1", 2)));
    fixture.set("0", brief(false), false);
    fixture.advance(5);
    assert_eq!(fixture.routable(), 0);
}

#[test]
fn concurrent_registration_is_drained_or_seen_by_the_operator() {
    for calls in 0..CALLS {
        let mut fixture = Fixture::new();
        let registry = stepwise_registry(&fixture);
        let request = RegisterRequest { registration: Some(on("a", "10.0.0.1", 1)), ..Default::default() };
        let registering = fixture.tasks.start(async move { registry.register(request).await });
        for _ in 0..calls {
            fixture.tasks.step(&registering);
        }

        set_drain(&fixture, "a", "", false).unwrap();
        let was_seen = !fixture.lookup().is_empty();
        fixture.tasks.settle();
        assert_eq!(fixture.lookup()["0"].routable, was_seen, "the host was drained after call {calls}");
    }
}

#[test]
fn drains_of_single_services_cannot_use_up_those_for_all() {
    let fixture = Fixture::new();
    for host in 0..2_000 {
        set_drain(&fixture, &host.to_string(), SERVICE, false).unwrap();
    }

    let refused = set_drain(&fixture, "a", SERVICE, false);
    assert_matches!(refused, Err(Error::Refused(refusal)) if refusal.reason == Reason::Quota);
    set_drain(&fixture, "0", SERVICE, false).unwrap();
    set_drain(&fixture, "a", "", false).unwrap();
}
