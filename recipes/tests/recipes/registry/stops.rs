//! Tests which ends of instances leave a service reported as stopped, and what a failed rollout reports.

use std::sync::atomic::Ordering;

use tenure_problems::Code::{self, ServiceDegraded, ServiceDown, ServiceStopped};
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Health, RegisterRequest, Registration, SetHostDrainRequest,
};

use super::fixture::{Fixture, SERVICE, instance};
use super::problems::codes_at;
use crate::support::run;

/// Runs steps such as `start a`, one per second.
fn play(story: &str) -> Fixture {
    let mut fixture = Fixture::with_reconciler();
    for step in story.split(", ") {
        let (action, id) = step.split_once(' ').unwrap();
        let registration = Registration { ttl_s: 3_600, machine: id.into(), ..instance(id, 1) };
        let own = DeregisterRequest {
            service: SERVICE.into(),
            id: id.into(),
            incarnation: 1,
            ..Default::default()
        };
        let deregister = |request| {
            let registry = fixture.registry.clone();
            run(async move { registry.deregister(request).await.unwrap() });
        };

        match action {
            "start" => _ = fixture.register(registration),
            "start-failing" => {
                let health = Health::Starting.into();
                fixture.register_as(RegisterRequest {
                    registration: Some(registration),
                    health,
                    ..Default::default()
                });
                (0..3).for_each(|_| _ = fixture.heartbeat([id.to_owned()], Health::Critical));
            }
            "stop" => deregister(own),
            "finish" => deregister(DeregisterRequest { finished: true, ..own }),
            "crash" => deregister(DeregisterRequest { failure: "the work raised KeyError".into(), ..own }),
            "deregister" => deregister(DeregisterRequest { incarnation: 0, ..own }),
            "wind-down" => _ = fixture.set(id, Change::Drain(Drain::default()), false),
            "drain" => {
                _ = fixture.set(id, Change::Drain(Drain { persistent: true, ..Drain::default() }), false)
            }
            "undrain" => _ = fixture.set(id, Change::Undrain(true), false),
            "drain-host" => {
                let drain = Drain { persistent: true, host: id.into(), ..Drain::default() };
                fixture.set(id, Change::Drain(drain), false);
            }
            "undrain-host" => {
                let registry = fixture.registry.clone();
                let request = SetHostDrainRequest { host: id.into(), undrain: true, ..Default::default() };
                run(async move { registry.set_host_drain(request).await.unwrap() });
            }
            "maintain" => _ = fixture.set(id, Change::Maintenance(true), false),
            _ => panic!("{step}"),
        }
        fixture.step(1_000);
    }
    fixture
}

#[test]
fn each_end_is_reported_when_the_rule_says() {
    const NONE: [&[Code]; 3] = [&[], &[], &[]];
    const STOPPED: [&[Code]; 3] = [&[], &[ServiceStopped], &[]];
    const DOWN: [&[Code]; 3] = [&[ServiceDown]; 3];

    // The problems after 100 s, after 120 s and after a day.
    for (story, expected) in [
        ("start a, stop a", STOPPED),
        ("start a, stop a, start b", NONE),
        ("start a, start b, stop a", NONE),
        ("start a, wind-down a", STOPPED),
        ("start a, wind-down a, stop a", STOPPED),
        ("start a, wind-down a, crash a", STOPPED),
        ("start a, start b, finish a, stop b", STOPPED),
        ("start a, start b, drain a, stop b, stop a", STOPPED),
        ("start a, stop a, start-failing b, stop b", STOPPED),
        ("start a, drain a, stop a, undrain a", STOPPED),
        ("start a, drain-host a, stop a, undrain-host a", STOPPED),
        ("start a, drain-host a, stop a, undrain-host b", NONE),
        ("start a, drain-host a, undrain-host a, undrain a", NONE),
        ("start a, drain-host a, deregister a, undrain-host a", NONE),
        ("start a, finish a", NONE),
        ("start-failing a, stop a", NONE),
        ("start a, drain a, stop a", NONE),
        ("start a, start b, stop a, finish b", NONE),
        ("start a, start b, stop a, drain b", NONE),
        ("start a, start b, stop a, maintain b, crash b", NONE),
        ("start a, start b, stop a, deregister b", NONE),
        ("start a, start b, stop a, crash b, deregister b", NONE),
        ("start a, crash a", DOWN),
        ("start-failing a, crash a", DOWN),
        ("start a, start b, crash a, stop b", DOWN),
    ] {
        let fixture = play(story);
        let now = fixture.wall_clock.load(Ordering::Relaxed);
        let found = [100, 120, 86_400].map(|seconds| codes_at(&fixture, now + seconds * 1_000));
        assert_eq!(found, expected, "{story}");
    }
}

#[test]
fn rollout_that_fails_from_its_start_is_reported_early_only_if_it_has_cost_capacity() {
    for (story, is_early) in [
        ("start a, start b, start c, stop a, start-failing d, stop b, start-failing e", true),
        ("start a, start b, start c, start-failing d, start-failing e, start-failing f, stop a", true),
        ("start a, start b, start c, stop a, start-failing d", false),
        ("start a, start-failing b, start-failing c", false),
    ] {
        let fixture = play(story);
        let now = fixture.wall_clock.load(Ordering::Relaxed);
        let found =
            [100, 120, 600].map(|seconds| codes_at(&fixture, now + seconds * 1_000) == [ServiceDegraded]);
        assert_eq!(found, [false, is_early, true], "{story}");
    }
}
