//! Tests which departures of instances remain problems, and what ends those.

use tenure_problems::{Code, Examination};
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::retire_response::Outcome;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Health, RegisterRequest, Registration, ServicePolicy,
};
use tenure_recipes::{EXPIRY_GRACE_MS, Primitives};

use super::fixture::{Fixture, SERVICE, instance};
use crate::support::run;

/// Seconds after which a silent instance has no record.
const EXPIRY: u64 = 200;
const HOUR_MS: u64 = 3_600_000;
const WEEK_MS: u64 = 7 * 24 * HOUR_MS;

fn all_keys(fixture: &Fixture) -> Vec<KeyValue> {
    let store = fixture.store.clone();
    let range = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    run(async move { store.range(range).await.unwrap().kvs })
}

fn codes(fixture: &Fixture) -> Vec<Code> {
    codes_at(fixture, 0)
}

pub fn codes_at(fixture: &Fixture, unix_ms: i64) -> Vec<Code> {
    let mut examination = Examination::new(unix_ms);
    for kv in all_keys(fixture) {
        examination.add_key(&kv.key, || Some(kv.value));
    }
    examination.finish().iter().filter(|problem| !problem.is_explained).map(|problem| problem.code).collect()
}

fn start(fixture: &mut Fixture, id: &str, host: &str) {
    fixture.register(Registration { machine: host.into(), ..instance(id, 1) });
}

/// Registers an instance, and lets it expire.
fn crash(fixture: &mut Fixture, service: &str) {
    fixture.register(Registration { service: service.into(), machine: service.into(), ..instance("0", 1) });
    fixture.advance(EXPIRY);
}

/// Registers an instance with this health, or changes its health without damping.
fn report(fixture: &mut Fixture, id: &str, health: Health) {
    let registration = Some(Registration { sequence: fixture.store.revision(), ..instance(id, 1) });
    fixture.register_as(RegisterRequest { registration, health: health.into(), ..Default::default() });
}

fn lease_count(fixture: &Fixture) -> usize {
    fixture.store.with(|solo| solo.machine().leases().len())
}

fn stop(fixture: &Fixture, id: &str) {
    let registry = fixture.registry.clone();
    let request =
        DeregisterRequest { service: SERVICE.into(), id: id.into(), incarnation: 1, ..Default::default() };
    run(async move { registry.deregister(request).await.unwrap() });
}

#[test]
fn dead_service_is_down_for_a_week_and_then_leaves_no_key() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    fixture.advance(EXPIRY);
    fixture.step(6 * 86_400_000);
    assert_eq!((fixture.lookup().len(), codes(&fixture)), (0, vec![Code::ServiceDown]));

    fixture.step(25 * HOUR_MS);
    assert_eq!(all_keys(&fixture), []);
}

#[test]
fn dead_services_share_a_lease_but_are_retired_singly() {
    let mut fixture = Fixture::with_reconciler();
    let services = ["a", "b", "c"];
    services.iter().for_each(|service| crash(&mut fixture, service));
    assert_eq!((codes(&fixture).len(), lease_count(&fixture)), (3, 2), "one for failures, and one for names");

    for (service, expected) in services.into_iter().zip([2, 1, 0]) {
        let registry = fixture.registry.clone();
        run(async move { registry.retire_service(service).await.unwrap() });
        assert_eq!(codes(&fixture).len(), expected);
    }
}

#[test]
fn each_dead_service_is_kept_for_a_week_after_its_own_latest_loss() {
    let mut fixture = Fixture::with_reconciler();
    crash(&mut fixture, "repeated");
    fixture.step(HOUR_MS / 2);
    crash(&mut fixture, "single");
    fixture.step(3 * HOUR_MS);
    crash(&mut fixture, "repeated");

    // Just under a week after the loss of "single".
    fixture.step(WEEK_MS - 3 * HOUR_MS - 2 * EXPIRY * 1_000);
    assert_eq!(codes(&fixture).len(), 2);
    fixture.step(3 * HOUR_MS);
    assert_eq!(codes(&fixture).len(), 1);
    fixture.step(2 * HOUR_MS);
    assert_eq!((all_keys(&fixture), lease_count(&fixture)), (vec![], 0));
}

#[test]
fn service_that_was_stopped_or_withdrawn_after_a_loss_is_not_down() {
    for is_stopped in [true, false] {
        let mut fixture = Fixture::with_reconciler();
        start(&mut fixture, "0", "a");
        fixture.advance(EXPIRY);
        start(&mut fixture, "1", "b");
        if is_stopped {
            stop(&fixture, "1");
        } else {
            fixture.set("1", Change::Maintenance(true), false);
        }
        assert_eq!(codes(&fixture), []);

        fixture.advance(EXPIRY);
        assert_eq!(codes(&fixture), []);
    }
}

#[test]
fn dead_host_outlasts_its_records_and_restarts_elsewhere_until_it_returns() {
    let mut fixture = Fixture::with_reconciler();
    for (id, host) in [("0", "a"), ("1", "a"), ("2", "b"), ("3", "b")] {
        start(&mut fixture, id, host);
    }
    fixture.advance_with_heartbeats(0..2, EXPIRY);
    stop(&fixture, "1");
    assert_eq!(codes(&fixture), [Code::HostDown]);

    fixture.advance_with_heartbeats(0..1, 31);
    start(&mut fixture, "4", "b");
    assert_eq!(codes(&fixture), [Code::ServiceDegraded], "one newcomer replaces one failure");
    start(&mut fixture, "5", "b");
    assert_eq!(codes(&fixture), []);
    stop(&fixture, "4");
    assert_eq!(codes(&fixture), []);
}

#[test]
fn instance_replaces_one_of_its_age_only_if_it_joined_after_its_last_heartbeat() {
    for (beats_again, expected) in [(false, vec![]), (true, vec![Code::ServiceDegraded])] {
        let mut fixture = Fixture::with_policy(ServicePolicy { ttl_s: 10, ..ServicePolicy::default() });
        start(&mut fixture, "dead", "a");
        fixture.step(30);
        start(&mut fixture, "new", "a");
        if beats_again {
            fixture.heartbeat(["dead".to_owned()], Health::Passing);
            fixture.step(30);
        }

        // The last heartbeat was 30 ms ago. Notice the loss at the time when a server would.
        fixture.step(5_000 - 30);
        fixture.heartbeat(["new".to_owned()], Health::Passing);
        fixture.step(5_000 + EXPIRY_GRACE_MS);

        assert_eq!((fixture.healths()["dead"].0, codes(&fixture)), (Health::Lost, expected));
    }
}

#[test]
fn instance_replaces_a_much_older_one_that_fails_soon_after_its_start() {
    let degraded = || vec![Code::ServiceDegraded];
    for (alone_s, together_s, expected) in [(60, 20, vec![]), (60, 40, degraded()), (20, 20, degraded())] {
        let mut fixture = Fixture::with_reconciler();
        start(&mut fixture, "0", "a");
        fixture.advance_with_heartbeats(0..1, alone_s);
        start(&mut fixture, "1", "a");
        fixture.advance_with_heartbeats(0..2, together_s);
        fixture.advance_with_heartbeats(1..2, 20);

        assert_eq!(codes(&fixture), expected, "{alone_s} s alone, {together_s} s together");
    }
}

#[test]
fn newcomer_is_dated_by_its_first_passing_check() {
    let mut fixture = Fixture::with_reconciler();
    start(&mut fixture, "0", "a");
    fixture.advance_with_heartbeats(0..1, 10);
    report(&mut fixture, "1", Health::Starting);
    fixture.advance_with_heartbeats(0..2, 120);

    fixture.heartbeat(["1".to_owned()], Health::Passing);
    fixture.advance_with_heartbeats(0..2, 10);
    fixture.advance_with_heartbeats(1..2, 20);
    assert_eq!((fixture.routable(), codes(&fixture)), (1, vec![]));
}

#[test]
fn slow_sibling_does_not_replace_an_instance_that_started_with_it() {
    for has_passed in [false, true] {
        let mut fixture = Fixture::with_reconciler();
        for id in ["0", "1"] {
            report(&mut fixture, id, Health::Starting);
            fixture.advance(1);
        }
        if has_passed {
            fixture.heartbeat(["0".to_owned()], Health::Passing);
        }
        report(&mut fixture, "0", Health::Critical);
        stop(&fixture, "0");

        fixture.advance_with_heartbeats(1..2, 60);
        fixture.heartbeat(["1".to_owned()], Health::Passing);
        assert_eq!(codes(&fixture), [Code::ServiceDegraded], "has passed: {has_passed}");
    }
}

#[test]
fn restart_does_not_hide_the_crash_of_a_sibling() {
    for (id, pause_s) in [("2", 5), ("2", 600), ("new", 5)] {
        for crashes_first in [true, false] {
            let mut fixture = Fixture::with_reconciler();
            fixture.populate(3);
            fixture.advance_with_heartbeats(0..3, 60);
            let crash = |fixture: &mut Fixture| {
                report(fixture, "1", Health::Critical);
                stop(fixture, "1");
            };

            stop(&fixture, "2");
            fixture.advance_with_heartbeats(0..2, pause_s);
            if crashes_first {
                crash(&mut fixture);
            }
            fixture.advance(1);
            fixture.register(instance(id, 2));
            if !crashes_first {
                crash(&mut fixture);
            }

            fixture.advance(1);
            assert_eq!(codes(&fixture), [Code::ServiceDegraded], "{id} after {pause_s} s, {crashes_first}");
            start(&mut fixture, "replacement", "a");
            assert_eq!(codes(&fixture), []);
        }
    }
}

#[test]
fn instance_does_not_replace_the_same_id_twice() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    fixture.advance(20);
    start(&mut fixture, "1", "a");
    fixture.advance_with_heartbeats(1..2, 60);

    fixture.register(instance("0", 2));
    fixture.advance_with_heartbeats(1..2, 20);
    assert_eq!(codes(&fixture), [Code::ServiceDegraded]);
}

#[test]
fn orderly_stop_leaves_only_the_claim_to_its_name_after_a_day_and_no_key_after_a_week() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    stop(&fixture, "0");
    fixture.step(1_000);
    fixture.step(25 * HOUR_MS + 1_000);
    assert_eq!((all_keys(&fixture).len(), codes(&fixture)), (1, vec![]));

    fixture.step(WEEK_MS - 24 * HOUR_MS);
    assert_eq!((all_keys(&fixture), lease_count(&fixture)), (vec![], 0));
}

#[test]
fn kept_instances_do_not_count_as_working_for_their_host() {
    let mut fixture = Fixture::with_reconciler();
    ["0", "1", "2"].into_iter().for_each(|id| start(&mut fixture, id, "a"));
    fixture.advance(20);
    assert_eq!((fixture.routable(), codes(&fixture)), (3, vec![Code::ServiceProtected, Code::HostDown]));

    fixture.advance_with_heartbeats(0..3, 1);
    assert_eq!(codes(&fixture), []);
}

#[test]
fn repeated_crashes_under_new_ids_within_one_ttl_leave_no_failure() {
    let mut fixture = Fixture::with_reconciler();
    for id in ["0", "1", "2"] {
        fixture.advance(4);
        start(&mut fixture, id, "a");
    }
    fixture.advance(13);

    assert_eq!((fixture.routable(), codes(&fixture)), (1, vec![]));
}

#[test]
fn crash_loop_under_new_ids_leaves_only_the_last_instance() {
    // After the pause, the dead instances are protected, because none is alive.
    for (crashes, pause_s) in [(3, 0), (8, 0), (3, 30)] {
        let mut fixture = Fixture::with_reconciler();
        for id in 0..crashes {
            start(&mut fixture, &id.to_string(), "a");
            fixture.advance(4);
        }
        fixture.advance(pause_s);
        start(&mut fixture, &crashes.to_string(), "a");
        fixture.advance_with_heartbeats(crashes..crashes + 1, 15);

        let found = (fixture.routable(), codes(&fixture));
        assert_eq!(found, (1, vec![Code::ServiceUnstable]), "{crashes} crashes, then {pause_s} s");
    }
}

#[test]
fn replacements_before_a_protection_count_once_after_it() {
    for (replacements, expected) in [(5, vec![]), (4, vec![Code::ServiceDegraded])] {
        let mut fixture = Fixture::with_loss_limit();
        fixture.populate(5);
        fixture.advance_with_heartbeats(0..5, 30);
        for first in 0..5 {
            fixture.advance_with_heartbeats(first..5, 1);
        }

        // This replaces the first loss, which the protection then undoes.
        start(&mut fixture, "5", "a");
        fixture.advance_with_heartbeats(5..6, 20);
        assert_eq!(fixture.routable(), 6);

        (6..5 + replacements).for_each(|id| start(&mut fixture, &id.to_string(), "a"));
        assert_eq!((fixture.routable(), codes(&fixture)), (replacements, expected));
    }
}

#[test]
fn draining_a_dead_instance_does_not_hide_it() {
    for (survivors, min_available, expected) in [
        (0, 0, vec![Code::ServiceDown]),
        (0, 1, vec![Code::ServiceDown]),
        (1, 2, vec![Code::ServiceBelowMinimum]),
        (1, 1, vec![Code::ServiceDegraded]),
    ] {
        let mut fixture = Fixture::with_policy(ServicePolicy { min_available, ..ServicePolicy::default() });
        fixture.populate(survivors + 1);
        fixture.advance_with_heartbeats(0..survivors, 20);
        fixture.set(&survivors.to_string(), Change::Drain(Drain::default()), false);

        assert_eq!(codes(&fixture), expected);
    }
}

#[test]
fn stop_during_a_start_is_a_failure_only_if_the_instance_says_so() {
    for (reports_failure, expected) in [(false, vec![]), (true, vec![Code::ServiceDown])] {
        let mut fixture = Fixture::with_reconciler();
        let request = |sequence: i64, health: Health| RegisterRequest {
            registration: Some(Registration { sequence, ..instance("0", 1) }),
            health: health.into(),
            ..RegisterRequest::default()
        };
        fixture.register_as(request(0, Health::Starting));
        for _ in 0..2 {
            fixture.heartbeat(["0".to_owned()], Health::Critical);
        }
        assert_eq!((fixture.healths()["0"].0, codes(&fixture)), (Health::Critical, vec![Code::ServiceDown]));

        if reports_failure {
            fixture.register_as(request(1, Health::Critical));
        }
        stop(&fixture, "0");
        assert_eq!(codes(&fixture), expected);
    }
}

#[test]
fn starting_instances_excuse_a_shortage_only_while_another_serves() {
    let mut fixture = Fixture::with_reconciler();
    fixture.set_policy(ServicePolicy { min_available: 2, ..ServicePolicy::default() });
    for id in ["0", "1"] {
        report(&mut fixture, id, Health::Starting);
    }
    assert_eq!(codes(&fixture), [Code::ServiceDown]);

    fixture.set("0", Change::Maintenance(true), true);
    assert_eq!(codes(&fixture), [Code::ServiceDown], "the other one was not withdrawn");
    fixture.set("1", Change::Maintenance(true), true);
    assert_eq!(codes(&fixture), []);

    for id in ["0", "1"] {
        fixture.set(id, Change::Maintenance(false), true);
    }
    fixture.heartbeat(["0".to_owned()], Health::Passing);
    assert_eq!((fixture.routable(), codes(&fixture)), (1, vec![]));
}

#[test]
fn newcomer_replaces_a_failed_instance_only_if_it_can_take_its_traffic() {
    let described = |id: &str, labels: &[(&str, &str)], weight: u32| Registration {
        labels: labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        weight: Some(weight),
        version: id.into(),
        zone: id.into(),
        ..instance(id, 1)
    };
    let cases = [
        (&[("eu", ""), ("commit", "abc")][..], 100, 5, true),
        (&[("eu", "true")], 0, 0, true),
        (&[("eu", "")], 100, 0, false),
        (&[], 100, 100, false),
        (&[("eu", "false")], 100, 100, false),
        (&[("eu", ""), ("canary", "")], 100, 100, false),
    ];

    for (labels, failed_weight, weight, replaces) in cases {
        let mut fixture = Fixture::with_reconciler();
        fixture.register(described("0", &[("eu", "")], failed_weight));
        fixture.advance(EXPIRY);
        fixture.register(described("1", labels, weight));

        let expected = if replaces { vec![] } else { vec![Code::ServiceDegraded] };
        assert_eq!(codes(&fixture), expected, "{labels:?}, weights {failed_weight} and {weight}");
    }
}

#[test]
fn spare_replaces_a_failed_instance_once_it_has_a_weight() {
    let mut fixture = Fixture::with_reconciler();
    crash(&mut fixture, SERVICE);
    fixture.register(Registration { weight: Some(0), ..instance("1", 1) });
    assert_eq!(codes(&fixture), [Code::ServiceDegraded]);

    fixture.set("1", Change::Weight(100), false);
    assert_eq!(codes(&fixture), []);
}

#[test]
fn restart_that_is_stopped_before_it_passes_keeps_the_failure() {
    let mut fixture = Fixture::with_reconciler();
    fixture.populate(1);
    fixture.advance(120);
    assert_eq!(codes(&fixture), [Code::ServiceDown]);

    let registration = Some(instance("0", 2));
    fixture.register_as(RegisterRequest {
        registration,
        health: Health::Starting.into(),
        ..Default::default()
    });
    let registry = fixture.registry.clone();
    let request =
        DeregisterRequest { service: SERVICE.into(), id: "0".into(), incarnation: 2, ..Default::default() };
    run(async move { registry.deregister(request).await.unwrap() });
    assert_eq!(codes(&fixture), [Code::ServiceDown]);
}

#[test]
fn service_is_down_if_its_last_routable_instance_has_died() {
    for withdrawal in [Change::Drain(Drain::default()), Change::Maintenance(true)] {
        let mut fixture = Fixture::with_reconciler();
        fixture.populate(2);
        fixture.set("0", withdrawal, false);
        fixture.advance_with_heartbeats(0..1, EXPIRY);

        assert_eq!(codes(&fixture), [Code::ServiceDown]);
    }
}

#[test]
fn service_stays_down_when_its_only_host_is_retired() {
    let mut fixture = Fixture::with_reconciler();
    start(&mut fixture, "0", "a");
    start(&mut fixture, "1", "a");
    start(&mut fixture, "2", "b");
    stop(&fixture, "2");
    fixture.advance(20);
    assert_eq!(codes(&fixture), [Code::ServiceDown, Code::HostDown]);

    for expected in [Outcome::Retired, Outcome::NotFound] {
        let registry = fixture.registry.clone();
        assert_eq!(run(async move { registry.retire_host("a").await.unwrap() }), expected);
        assert_eq!(codes(&fixture), [Code::ServiceDown]);
    }
}

#[test]
fn retiring_refuses_a_live_service_and_deletes_every_key_of_a_dead_one() {
    let mut fixture = Fixture::with_policy(ServicePolicy { min_available: 1, ..ServicePolicy::default() });
    let retire = |fixture: &Fixture| {
        let registry = fixture.registry.clone();
        run(async move { registry.retire_service(SERVICE).await.unwrap() })
    };
    fixture.populate(1);
    fixture.set("0", Change::Weight(7), false);
    assert_eq!(retire(&fixture), Outcome::InUse);

    fixture.advance(20);
    assert_eq!([retire(&fixture), retire(&fixture)], [Outcome::Retired, Outcome::NotFound]);
    assert_eq!(all_keys(&fixture), []);
}
