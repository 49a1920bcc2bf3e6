//! Tests of the registry on a server in memory, one for each failure of other registries.
//! They are listed in recipes/tests/known-failures.md.

use std::sync::atomic::Ordering;

use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::register_response::Outcome;
use tenure_proto::tenure::v1::set_instance_request::{Change, Condition};
use tenure_proto::tenure::v1::watch_instances_response::removal::Reason;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, EndProtectionRequest, Health, Instance, ListServicesRequest, RegisterRequest,
    Registration, ServicePolicy, SetInstanceRequest, deregister_response, heartbeat_result,
    set_instance_response,
};
use tenure_recipes::Primitives;
use tenure_state::Limits;
use tenure_state::solo::{Settings, Solo};

use super::fixture;
use super::fixture::{Fixture, SERVICE, instance};
use crate::support::run;

/// Default TTL of an instance in seconds.
const TTL: u64 = 15;
const ALIVE: heartbeat_result::Outcome = heartbeat_result::Outcome::Alive;
const NOT_REGISTERED: heartbeat_result::Outcome = heartbeat_result::Outcome::NotRegistered;

fn deregister(fixture: &mut Fixture, id: &str, incarnation: i64) -> deregister_response::Outcome {
    let registry = fixture.registry.clone();
    let request =
        DeregisterRequest { service: SERVICE.into(), id: id.into(), incarnation, ..Default::default() };
    let reply = run(async move { registry.deregister(request).await.unwrap() });
    fixture.tasks.settle();
    reply.outcome()
}

fn end_protection(fixture: &mut Fixture) -> bool {
    let registry = fixture.registry.clone();
    let request = EndProtectionRequest { service: SERVICE.into() };
    let reply = run(async move { registry.end_protection(request).await.unwrap() });
    fixture.tasks.settle();
    reply.ended
}

fn lost(fixture: &Fixture) -> usize {
    fixture.healths().values().filter(|(health, _)| *health == Health::Lost).count()
}

fn stale(fixture: &Fixture) -> usize {
    fixture.healths().values().filter(|(_, stale)| *stale).count()
}

/// Returns the instance without the times that are for display only.
fn without_times(instance: &Instance) -> Instance {
    let mut instance = instance.clone();
    instance.health_since_unix_ms = 0;
    if let Some(drain) = &mut instance.drain {
        drain.since_unix_ms = 0;
    }
    instance
}

#[test]
fn gradual_loss_of_many_instances_triggers_protection() {
    let mut fixture = Fixture::with_loss_limit();
    fixture.populate(10);
    let consumer = fixture.consumer();
    fixture.advance_with_heartbeats(0..10, 30);

    // The instances fall silent one after another.
    for alive in (0..10).rev() {
        fixture.advance_with_heartbeats(0..alive, 1);
    }
    fixture.advance(3 * TTL);

    assert_eq!((stale(&fixture), lost(&fixture), fixture.routable()), (10, 0, 10));
    let view = consumer.view();
    assert_eq!(view.instances, fixture.lookup());
    assert!(view.min_routable >= Some(6), "{:?}", view.min_routable);
}

#[test]
fn mass_loss_protection_depends_on_share_of_lost_instances() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(3);
    fixture.advance(TTL + 1);
    assert_eq!((stale(&fixture), fixture.routable()), (3, 3));

    let mut fixture = Fixture::with_reconciler();
    fixture.populate(10);
    fixture.advance_with_heartbeats(0..8, 2 * TTL);
    assert_eq!((lost(&fixture), stale(&fixture), fixture.routable()), (2, 0, 8));
}

#[test]
fn mass_loss_protection_ends_after_maximum_duration() {
    let policy = ServicePolicy { max_loss_percent: 40, max_protect_s: 60, ..Default::default() };
    let mut fixture = Fixture::with_policy(policy);
    fixture.populate(100);
    fixture.advance_with_heartbeats(0..10, 30);
    assert_eq!((fixture.routable(), stale(&fixture)), (100, 90));

    fixture.advance_with_heartbeats(0..10, 60);
    assert_eq!((fixture.routable(), lost(&fixture)), (10, 90));

    fixture.advance_with_heartbeats(0..10, 10 * TTL + 5);
    assert_eq!(fixture.lookup().len(), 10);
}

#[test]
fn mass_loss_protection_ends_when_enough_instances_recover() {
    let mut fixture = Fixture::with_loss_limit();
    fixture.populate(10);
    fixture.advance(TTL + 1);
    assert_eq!(stale(&fixture), 10);

    fixture.advance_with_heartbeats(0..5, TTL);
    assert_eq!((stale(&fixture), protected(&fixture)), (5, Some(true)));

    fixture.advance_with_heartbeats(0..6, TTL);
    assert_eq!((lost(&fixture), protected(&fixture)), (4, Some(false)));

    fixture.advance_with_heartbeats(0..10, TTL);
    assert_eq!(fixture.routable(), 10);

    // A later loss is evaluated independently of this one.
    fixture.advance_with_heartbeats(0..9, 2 * TTL);
    assert_eq!((lost(&fixture), stale(&fixture)), (1, 0));
}

#[test]
fn operator_can_end_mass_loss_protection() {
    let mut fixture = Fixture::with_loss_limit();
    fixture.populate(10);
    fixture.advance_with_heartbeats(0..3, 2 * TTL);
    assert_eq!(stale(&fixture), 7);

    // Protection does not keep an instance that deregisters.
    assert_eq!(deregister(&mut fixture, "9", 0), deregister_response::Outcome::Deregistered);
    assert_eq!(stale(&fixture), 6);

    assert!(end_protection(&mut fixture));
    assert_eq!((lost(&fixture), stale(&fixture), fixture.routable()), (6, 0, 3));
    assert!(!end_protection(&mut fixture));
}

fn protected(fixture: &Fixture) -> Option<bool> {
    let registry = fixture.registry.clone();
    let reply = run(async move { registry.list_services(ListServicesRequest::default()).await.unwrap() });
    reply.services.first().map(|service| service.protection.is_some())
}

#[test]
fn leader_change_does_not_shorten_ttl() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(50);

    // The last heartbeats are five seconds old when the leader changes.
    fixture.advance_with_heartbeats(0..50, 20);
    fixture.store.change_leader();
    fixture.advance(TTL - 6);
    assert_eq!((lost(&fixture), stale(&fixture)), (0, 0));

    fixture.advance_with_heartbeats(0..50, TTL);
    assert_eq!((lost(&fixture), stale(&fixture), fixture.routable()), (0, 0, 50));
}

#[test]
fn restart_gives_instances_a_full_ttl() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(50);
    fixture.advance_with_heartbeats(0..50, 20);

    fixture.store.with(|solo| *solo = Solo::restore(Settings::default(), solo.memory().clone(), solo.now()));
    fixture.advance(TTL - 1);
    assert_eq!((lost(&fixture), stale(&fixture)), (0, 0));

    fixture.advance_with_heartbeats(0..50, TTL);
    assert_eq!((lost(&fixture), stale(&fixture), fixture.routable()), (0, 0, 50));
}

#[test]
fn removed_instance_must_register_again() {
    let mut fixture = Fixture::with_policy(ServicePolicy { deregister_after_s: 20, ..Default::default() });
    fixture.populate(1);
    fixture.advance(TTL + 21);
    assert!(fixture.lookup().is_empty());

    let results = fixture.heartbeat(["0".to_owned()], Health::Passing);
    assert_eq!(results[0].outcome(), NOT_REGISTERED);

    let latest = Registration { version: "2".into(), sequence: 5, ..instance("0", 1) };
    assert_eq!(fixture.register(latest.clone()).outcome(), Outcome::Registered);
    assert_eq!(fixture.lookup()["0"].registration, Some(latest));
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Passing)[0].outcome(), ALIVE);
}

#[test]
fn heartbeat_revives_lost_instance() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    fixture.heartbeat(["0".to_owned()], Health::Warning);
    fixture.heartbeat(["0".to_owned()], Health::Warning);
    fixture.advance(TTL + 1);
    assert_eq!(fixture.healths()["0"], (Health::Lost, false));

    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Unspecified)[0].outcome(), ALIVE);
    assert_eq!(fixture.healths()["0"], (Health::Warning, false));

    // The instance stays registered after the time at which a lost one would be removed.
    fixture.advance_with_heartbeats(0..1, 12 * TTL);
    assert_eq!(fixture.healths()["0"], (Health::Warning, false));
}

#[test]
fn stale_registration_is_superseded() {
    let mut fixture = Fixture::with_reconciler();
    let first = Registration { version: "1".into(), ..instance("0", 7) };
    let second = Registration { version: "2".into(), sequence: 1, ..instance("0", 7) };
    fixture.register(first.clone());
    assert_eq!(fixture.register(second.clone()).outcome(), Outcome::Registered);

    let late = fixture.register(first.clone());
    assert_eq!((late.outcome(), late.instance.unwrap().registration), (Outcome::Superseded, Some(second)));
    assert_eq!(fixture.register(instance("0", 6)).outcome(), Outcome::Superseded);

    // An older incarnation cannot replace a newer one, even if the newer one is lost.
    fixture.advance(TTL + 1);
    assert_eq!(fixture.healths()["0"].0, Health::Lost);
    assert_eq!(fixture.register(instance("0", 6)).outcome(), Outcome::Superseded);
}

#[test]
fn late_request_does_not_undo_deregistration() {
    let mut fixture = Fixture::with_reconciler();
    fixture.register(instance("0", 7));
    assert_eq!(deregister(&mut fixture, "0", 6), deregister_response::Outcome::Superseded);
    assert_eq!(deregister(&mut fixture, "0", 7), deregister_response::Outcome::Deregistered);
    assert_eq!(deregister(&mut fixture, "0", 7), deregister_response::Outcome::Deregistered);
    assert_eq!(fixture.register(instance("0", 7)).outcome(), Outcome::Deregistered);
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Passing)[0].outcome(), NOT_REGISTERED);
    assert_eq!(fixture.register(instance("0", 8)).outcome(), Outcome::Registered);
    assert_eq!(fixture.register(instance("0", 7)).outcome(), Outcome::Deregistered);

    // The request to deregister arrives before the one to register.
    assert_eq!(deregister(&mut fixture, "1", 3), deregister_response::Outcome::Deregistered);
    assert_eq!(fixture.register(instance("1", 3)).outcome(), Outcome::Deregistered);
    fixture.advance(TTL + 1);
    assert_eq!(fixture.register(instance("1", 3)).outcome(), Outcome::Registered);
}

#[test]
fn instance_update_is_atomic_for_watchers() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    let consumer = fixture.consumer();

    let before = fixture.store.revision();
    let update = Registration { version: "2".into(), sequence: 1, ..instance("0", 1) };
    fixture.register(update);
    assert_eq!(fixture.store.revision(), before + 1);

    let restart =
        RegisterRequest { registration: Some(instance("0", 2)), takeover: true, ..Default::default() };
    assert_eq!(fixture.register_as(restart).outcome(), Outcome::Registered);

    let view = consumer.view();
    assert_eq!((view.deltas, view.removals), (2, vec![]));
    assert_eq!(view.min_routable, Some(1));
}

#[test]
fn compacted_watch_resets_and_sends_snapshot() {
    let mut fixture = Fixture::new();
    // The server buffers only a few changes for slow watchers.
    let watch = Limits { ring_changes: 2, pending: 1, ..Limits::default() };
    fixture.store.with(|solo| *solo = Solo::new(Settings { watch, ..Settings::default() }));
    fixture.populate(3);
    let consumer = fixture.consumer();

    // These changes are compacted before the consumer receives them.
    let registry = fixture.registry.clone();
    run(async move {
        for sequence in 1..5 {
            let registration = Registration { sequence, version: sequence.to_string(), ..instance("0", 1) };
            let request = RegisterRequest { registration: Some(registration), ..Default::default() };
            registry.register(request).await.unwrap();
        }
    });
    deregister_without_settling(&fixture, "1");
    fixture.store.compact(fixture.store.revision());
    fixture.tasks.settle();

    let view = consumer.view();
    assert_eq!(view.instances, fixture.lookup());
    assert_eq!((view.resets, view.snapshots), (1, 2));

    // The stream continues after the reset.
    fixture.register(instance("4", 1));
    assert_eq!(consumer.view().instances, fixture.lookup());
}

fn deregister_without_settling(fixture: &Fixture, id: &str) {
    let registry = fixture.registry.clone();
    let request =
        DeregisterRequest { service: SERVICE.into(), id: id.into(), incarnation: 0, ..Default::default() };
    run(async move { registry.deregister(request).await.unwrap() });
}

#[test]
fn idle_watch_survives_compaction() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(3);
    let consumer = fixture.consumer();

    let other = fixture.registry.clone();
    run(async move {
        for incarnation in 1..50 {
            let registration = Some(Registration { service: "other".into(), ..instance("0", incarnation) });
            let request = RegisterRequest { registration, takeover: true, ..Default::default() };
            other.register(request).await.unwrap();
        }
    });
    fixture.tasks.settle();

    fixture.store.compact(fixture.store.revision());
    fixture.tasks.settle();
    fixture.register(instance("3", 1));

    let view = consumer.view();
    assert_eq!((view.instances, view.resets), (fixture.lookup(), 0));
}

#[test]
fn resumed_watch_misses_no_change() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(5);
    let consumer = fixture::Consumer::default();
    let first = fixture.tasks.start(fixture::follow(fixture.registry.clone(), consumer.clone(), 0));
    fixture.tasks.settle();
    fixture.tasks.stop(&first);

    deregister(&mut fixture, "0", 1);
    fixture.register(instance("5", 1));
    fixture.register(Registration { sequence: 1, zone: "b".into(), ..instance("2", 1) });

    let revision = consumer.view().revision;
    let second = fixture.tasks.start(fixture::follow(fixture.registry.clone(), consumer.clone(), revision));
    fixture.tasks.settle();
    let view = consumer.view();
    assert_eq!((view.instances, view.snapshots, view.resets), (fixture.lookup(), 1, 0));
    assert_eq!(view.removals, [("0".to_owned(), Reason::Deregistered)]);

    // The revision to resume from has been compacted, so the consumer gets a new snapshot.
    fixture.tasks.stop(&second);
    deregister(&mut fixture, "1", 1);
    fixture.store.compact(fixture.store.revision());
    fixture.tasks.start(fixture::follow(fixture.registry.clone(), consumer.clone(), revision));
    fixture.tasks.settle();
    let view = consumer.view();
    assert_eq!((view.instances, view.snapshots, view.resets), (fixture.lookup(), 2, 1));
}

#[test]
fn flapping_health_causes_no_writes() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    let revision = fixture.store.revision();

    for _ in 0..60 {
        fixture.heartbeat(["0".to_owned()], Health::Critical);
        fixture.advance(1);
        let result = fixture.heartbeat(["0".to_owned()], Health::Passing)[0];
        assert_eq!(result.health(), Health::Passing);
    }
    assert_eq!(fixture.store.revision(), revision);

    // A second consecutive report of bad health is accepted. The recovery is accepted at the first
    // report.
    fixture.heartbeat(["0".to_owned()], Health::Critical);
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Critical)[0].health(), Health::Critical);
    assert_eq!(fixture.healths()["0"].0, Health::Critical);
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Passing)[0].health(), Health::Passing);
    assert_eq!(fixture.store.revision(), revision + 2);
}

#[test]
fn dead_instance_is_marked_lost_and_then_removed() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(2);
    let consumer = fixture.consumer();

    fixture.advance_with_heartbeats(0..1, TTL - 1);
    assert_eq!(fixture.healths()["1"], (Health::Passing, false));
    fixture.advance_with_heartbeats(0..1, 2);
    assert_eq!(fixture.healths()["1"], (Health::Lost, false));

    fixture.advance_with_heartbeats(0..1, 9 * TTL);
    assert_eq!(fixture.healths()["1"], (Health::Lost, false));
    fixture.advance_with_heartbeats(0..1, TTL + 5);
    assert_eq!(fixture.lookup().len(), 1);
    assert_eq!(consumer.view().removals, [("1".to_owned(), Reason::Expired)]);

    // The last instance takes the service's other keys with it, once the failure is dealt with.
    deregister(&mut fixture, "1", 0);
    deregister(&mut fixture, "0", 0);
    assert_eq!(protected(&fixture), None);
    fixture.advance(TTL + 1);
    let keys: Vec<_> = fixture.store.keys(b"/_tenure/").into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["/_tenure/former/web"]);
}

#[test]
fn session_expiry_marks_its_instances_lost() {
    let mut fixture = Fixture::with_reconciler();
    let store = fixture.store.clone();
    run(async move { store.grant(77, 10).await.unwrap() });
    for id in ["0", "1"] {
        let reply = fixture.register(Registration { session: 77, ..instance(id, 1) });
        assert_eq!(reply.outcome(), Outcome::Registered);
    }

    fixture.advance(6);
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Unspecified)[0].ttl_s, 10);
    fixture.advance(6);
    assert_eq!(lost(&fixture), 0);

    fixture.store.expire(77);
    fixture.tasks.settle();
    assert_eq!(lost(&fixture), 2);

    // A heartbeat of the instance does not restore its session.
    assert_eq!(fixture.heartbeat(["0".to_owned()], Health::Unspecified)[0].outcome(), NOT_REGISTERED);

    let registry = fixture.registry.clone();
    let registration = Some(Registration { session: 77, ..instance("0", 1) });
    let request = RegisterRequest { registration, ..Default::default() };
    let refused = run(async move { registry.register(request).await.unwrap_err() });
    assert!(refused.to_string().contains("session 4d has ended"), "{refused}");
    assert_eq!(fixture.register(instance("0", 1)).outcome(), Outcome::Registered);
}

#[test]
fn steady_heartbeats_write_nothing() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(200);
    let index = |fixture: &Fixture| fixture.store.with(|solo| solo.memory().applied().index);
    let before = index(&fixture);

    fixture.advance_with_heartbeats(0..200, 60);
    assert_eq!(index(&fixture), before);
    assert_eq!(fixture.routable(), 200);
}

#[test]
fn duplicate_instance_id_requires_takeover() {
    let mut fixture = Fixture::with_reconciler();
    let first = Registration { zone: "a".into(), ..instance("0", 1) };
    fixture.register(first.clone());

    let second = Registration { zone: "b".into(), ..instance("0", 2) };
    let reply = fixture.register(second.clone());
    assert_eq!(reply.outcome(), Outcome::AlreadyRegistered);
    assert_eq!(reply.instance.unwrap().registration, Some(first));

    let takeover = RegisterRequest { registration: Some(second), takeover: true, ..Default::default() };
    assert_eq!(fixture.register_as(takeover).outcome(), Outcome::Registered);
    let results = fixture.heartbeat(["0".to_owned()], Health::Passing);
    assert_eq!(results[0].outcome(), heartbeat_result::Outcome::Superseded);

    // A silent instance is replaced without `takeover`.
    fixture.advance(TTL + 1);
    assert_eq!(fixture.register(instance("0", 3)).outcome(), Outcome::Registered);
}

fn drain(deadline_s: i64, end: End) -> Change {
    Change::Drain(Drain { deadline_s, end: end.into(), ..Default::default() })
}

#[test]
fn drain_applies_its_end_action_at_deadline() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(4);
    for (id, end) in [("0", End::StayOut), ("1", End::Return), ("2", End::Deregister)] {
        let reply = fixture.set(id, drain(20, end), false);
        assert_eq!(reply.outcome(), set_instance_response::Outcome::Set);
        assert!(!reply.instance.unwrap().routable);
    }
    fixture.advance_with_heartbeats(0..4, 10);

    // Repeating the call does not extend the deadline. A draining instance is not unhealthy.
    fixture.set("1", drain(20, End::Return), false);
    assert_eq!(fixture.healths()["1"], (Health::Passing, false));
    fixture.advance_with_heartbeats(0..4, 9);
    assert_eq!(fixture.routable(), 1);
    assert!(fixture.lookup().values().take(3).all(|entry| !entry.drain.as_ref().unwrap().over));

    fixture.advance(2);
    let after = fixture.lookup();
    assert!(after["0"].drain.as_ref().unwrap().over && !after["0"].routable);
    assert!(after["1"].drain.is_none() && after["1"].routable);
    assert!(!after.contains_key("2"));
    assert_eq!(fixture.register(instance("2", 1)).outcome(), Outcome::Deregistered);

    assert!(fixture.set("0", Change::Undrain(true), false).instance.unwrap().routable);
}

#[test]
fn restart_clears_drain_but_keeps_maintenance() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    fixture.set("0", drain(60, End::StayOut), false);
    fixture.set("0", Change::Maintenance(true), false);
    fixture.set("0", Change::Weight(7), false);

    fixture.register(Registration { sequence: 1, ..instance("0", 1) });
    assert!(fixture.lookup()["0"].drain.is_some());

    let restart =
        RegisterRequest { registration: Some(instance("0", 2)), takeover: true, ..Default::default() };
    fixture.register_as(restart);
    let entry = fixture.lookup()["0"].clone();
    assert!(entry.drain.is_none() && entry.maintenance && !entry.routable);
    assert_eq!(entry.weight, 7);

    fixture.set("0", Change::Weight(u32::MAX), false);
    fixture.set("0", Change::Maintenance(false), false);
    assert_eq!(fixture.lookup()["0"].weight, 100);
    assert_eq!(fixture.routable(), 1);
}

#[test]
fn undrain_defeats_a_pending_drain() {
    use set_instance_response::Outcome::{Changed, Set};
    let mut fixture = Fixture::new();
    fixture.populate(1);
    let send = |change, if_revision| {
        let registry = fixture.registry.clone();
        let service = SERVICE.into();
        let request = SetInstanceRequest {
            service,
            id: "0".into(),
            change: Some(change),
            if_revision,
            ..Default::default()
        };
        run(async move { registry.set_instance(request).await.unwrap() })
    };

    let revision = send(drain(60, End::StayOut), 1).instance.unwrap().mod_revision;
    assert_eq!(send(Change::Undrain(true), 1).outcome(), Set);
    assert_eq!(send(drain(60, End::StayOut), revision).outcome(), Changed);
    assert_eq!(fixture.routable(), 1);
}

#[test]
fn condition_compares_the_incarnation_and_the_drain_instead_of_the_revision() {
    use set_instance_response::Outcome::{Changed, Set};
    let mut fixture = Fixture::new();
    fixture.populate(1);
    let seen = fixture.set("0", drain(60, End::StayOut), false).instance.unwrap();
    fixture.set("0", Change::Weight(7), false);

    let incarnation = seen.registration.unwrap().incarnation;
    let since_unix_ms = seen.drain.unwrap().since_unix_ms;
    let undrain = |incarnation, drain_since_unix_ms| {
        let registry = fixture.registry.clone();
        let request = SetInstanceRequest {
            service: SERVICE.into(),
            id: "0".into(),
            change: Some(Change::Undrain(true)),
            if_revision: seen.mod_revision,
            condition: Some(Condition { incarnation, drain_since_unix_ms }),
            ..Default::default()
        };
        run(async move { registry.set_instance(request).await.unwrap() }).outcome()
    };

    assert_eq!(undrain(incarnation + 1, since_unix_ms), Changed);
    assert_eq!(undrain(incarnation, since_unix_ms + 1), Changed);
    assert_eq!(undrain(incarnation, since_unix_ms), Set);
}

#[test]
fn drain_respects_min_available_unless_forced() {
    use set_instance_response::Outcome::{MinAvailable, NotRegistered, Set};
    let mut fixture = Fixture::with_policy(ServicePolicy { min_available: 2, ..Default::default() });
    fixture.populate(3);
    assert_eq!(fixture.set("0", drain(60, End::StayOut), false).outcome(), Set);

    let refused = fixture.set("1", Change::Maintenance(true), false);
    assert_eq!((refused.outcome(), refused.routable), (MinAvailable, 1));
    assert_eq!(fixture.routable(), 2);

    // An instance that is not routable anyway can always be taken out.
    assert_eq!(fixture.set("0", Change::Maintenance(true), false).outcome(), Set);
    assert_eq!(fixture.set("1", drain(60, End::StayOut), true).outcome(), Set);
    assert_eq!(fixture.set("9", drain(60, End::StayOut), true).outcome(), NotRegistered);
}

#[test]
fn wall_clock_jumps_have_no_effect() {
    let run_with_jump = |jump_ms: i64| {
        let mut fixture = Fixture::with_reconciler();
        fixture.populate(5);
        fixture.wall_clock.fetch_add(jump_ms, Ordering::Relaxed);
        fixture.set("1", drain(20, End::Return), false);
        fixture.advance_with_heartbeats(0..4, 12);
        fixture.wall_clock.fetch_sub(3 * jump_ms, Ordering::Relaxed);
        fixture.advance_with_heartbeats(0..3, 12);
        fixture.heartbeat(["0".to_owned()], Health::Critical);
        fixture.heartbeat(["0".to_owned()], Health::Critical);
        fixture.advance_with_heartbeats(0..3, 12 * TTL);
        fixture.lookup().values().map(without_times).collect::<Vec<_>>()
    };

    let hour_ms = 3_600_000;
    assert_eq!(run_with_jump(0), run_with_jump(hour_ms));
    assert_eq!(run_with_jump(0), run_with_jump(-hour_ms));
}
