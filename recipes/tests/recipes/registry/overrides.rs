//! Tests that an operator's settings outlast an instance's process and record, and that notes stay
//! current.

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::set_instance_response::Outcome;
use tenure_proto::tenure::v1::{DeregisterRequest, Drain, Health, Heartbeat, Instance, ServicePolicy};

use super::fixture::{Fixture, SERVICE, heartbeat, instance};
use crate::support::run;

fn drain(end: End, persistent: bool) -> Change {
    Change::Drain(Drain { deadline_s: 20, end: end.into(), persistent, ..Drain::default() })
}

fn deregister(fixture: &mut Fixture, incarnation: i64) {
    let registry = fixture.registry.clone();
    let request =
        DeregisterRequest { service: SERVICE.into(), id: "0".into(), incarnation, ..Default::default() };
    run(async move { registry.deregister(request).await.unwrap() });
    fixture.tasks.settle();
}

/// Returns a registry with one instance to which these changes were made.
fn changed_instance(changes: impl IntoIterator<Item = Change>) -> Fixture {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    for change in changes {
        assert_eq!(fixture.set("0", change, false).outcome(), Outcome::Set);
    }
    fixture
}

fn restart(fixture: &mut Fixture) -> Instance {
    fixture.register(instance("0", 2)).instance.unwrap()
}

#[test]
fn overrides_survive_deregistration_and_expiry() {
    for crashes in [false, true] {
        let mut fixture =
            changed_instance([drain(End::StayOut, true), Change::Maintenance(true), Change::Weight(7)]);
        if !crashes {
            deregister(&mut fixture, 1);
        }
        fixture.advance(200);
        assert!(fixture.lookup().is_empty());

        let returned = restart(&mut fixture);
        assert!(returned.drain.unwrap().over && returned.maintenance && !returned.routable);
        assert_eq!(returned.weight, 7);
    }
}

#[test]
fn restart_clears_a_self_drain_but_keeps_an_operator_drain() {
    for (operator_drains, routable) in [(false, true), (true, false)] {
        let by_operator = operator_drains.then(|| drain(End::StayOut, true));
        let mut fixture = changed_instance(by_operator.into_iter().chain([drain(End::StayOut, false)]));
        deregister(&mut fixture, 1);
        assert_eq!(restart(&mut fixture).routable, routable);
    }
}

#[test]
fn deadline_of_a_drain_keeps_running_across_a_restart() {
    let mut fixture = changed_instance([drain(End::Return, true)]);
    deregister(&mut fixture, 1);
    fixture.advance(15);
    assert!(!restart(&mut fixture).routable);

    fixture.advance(6);
    assert_eq!(fixture.routable(), 1);
}

#[test]
fn overrides_of_an_absent_instance_can_be_ended_and_expire() {
    let endings: [fn(&mut Fixture); 3] = [
        |fixture| assert_eq!(fixture.set("0", Change::Maintenance(false), false).outcome(), Outcome::Set),
        |fixture| deregister(fixture, 0),
        |fixture| fixture.step(31 * 86_400_000),
    ];
    for end in endings {
        let mut fixture = changed_instance([Change::Maintenance(true)]);
        deregister(&mut fixture, 1);
        end(&mut fixture);
        assert!(restart(&mut fixture).routable);
    }
}

#[test]
fn changed_reason_of_a_failure_is_stored_at_a_limited_rate() {
    let mut fixture = Fixture::with_policy(ServicePolicy { down: 1, ttl_s: 100, ..ServicePolicy::default() });
    fixture.populate(1);
    let report = |fixture: &Fixture, note: &str| {
        let registry = fixture.registry.clone();
        let beats = [Heartbeat { note: note.into(), ..heartbeat("0", 1, Health::Critical) }];
        run(async move { registry.heartbeat(&beats).await.unwrap() });
        fixture.lookup()["0"].note.clone()
    };

    assert_eq!(report(&fixture, "refused"), "refused");
    assert_eq!(report(&fixture, "404"), "404");
    assert_eq!(report(&fixture, "500"), "404");
    fixture.advance(30);
    assert_eq!(report(&fixture, "500"), "500");
}
