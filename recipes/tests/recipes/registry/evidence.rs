//! Mass-loss protection lasts only while too few instances are known to be alive.

use std::ops::Range;

use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{Health, LookupRequest, Protection, RegisterRequest, Registration};

use super::fixture::{Fixture, SERVICE, instance};
use crate::support::run;

/// Longer than the default TTL.
const SILENCE_S: u64 = 16;

/// Returns a service whose instances have run for a while.
fn established(mut fixture: Fixture, count: usize) -> Fixture {
    fixture.populate(count);
    fixture.advance_with_heartbeats(0..count, 30);
    fixture
}

fn start(fixture: &mut Fixture, ids: Range<usize>, health: Health) {
    for id in ids {
        let registration = Some(instance(&id.to_string(), 1));
        fixture.register_as(RegisterRequest { registration, health: health.into(), ..Default::default() });
    }
}

fn protection(fixture: &Fixture) -> Option<Protection> {
    let registry = fixture.registry.clone();
    run(async move { registry.lookup(LookupRequest::default()).await.unwrap() })
        .protections
        .into_iter()
        .find(|entry| entry.service == SERVICE)?
        .protection
}

#[test]
fn by_default_one_live_instance_takes_all_traffic() {
    for survivors in [1, 3] {
        let mut fixture = established(Fixture::with_reconciler(), 6);
        fixture.advance_with_heartbeats(0..survivors, SILENCE_S);

        assert_eq!((protection(&fixture), fixture.routable()), (None, survivors));
    }
}

#[test]
fn by_default_only_an_instance_that_can_take_traffic_ends_a_protection() {
    let mut fixture = established(Fixture::with_reconciler(), 4);
    fixture.set("0", Change::Maintenance(true), false);
    fixture.advance_with_heartbeats(0..1, SILENCE_S);
    start(&mut fixture, 4..5, Health::Starting);
    start(&mut fixture, 5..6, Health::Critical);

    let Protection { alive, needed, .. } = protection(&fixture).unwrap();
    assert_eq!((alive, needed, fixture.routable()), (0, 1, 3));

    // A spare is better than silent instances.
    fixture.set("4", Change::Weight(0), false);
    fixture.heartbeat(["4".to_owned()], Health::Passing);
    assert_eq!((protection(&fixture), fixture.routable()), (None, 1));
}

#[test]
fn full_partition_never_leaves_a_service_without_instances() {
    // The heartbeats are spread over a third of the TTL, which may exceed the policy's window.
    for ttl_s in [15, 180] {
        let mut fixture = Fixture::with_reconciler();
        let consumer = fixture.consumer();
        for id in 0..5 {
            fixture.register(Registration { ttl_s, ..instance(&id.to_string(), 1) });
            fixture.advance(ttl_s.unsigned_abs() / 15);
        }
        fixture.advance(ttl_s.unsigned_abs());
        assert_eq!((fixture.routable(), consumer.view().min_routable), (5, Some(1)), "TTL of {ttl_s} s");

        fixture.advance_with_heartbeats(0..5, 1);
        assert_eq!((protection(&fixture), fixture.routable()), (None, 5));
    }
}

#[test]
fn loss_limit_applies_to_the_size_at_which_the_loss_is_noticed() {
    for (delay_s, replacements, routable) in [(SILENCE_S, 5, 15), (SILENCE_S, 6, 6), (0, 14, 24), (0, 15, 15)]
    {
        let mut fixture = established(Fixture::with_loss_limit(), 10);
        fixture.advance(delay_s);
        start(&mut fixture, 10..10 + replacements, Health::Passing);
        fixture.advance_with_heartbeats(10..10 + replacements, SILENCE_S);

        assert_eq!(fixture.routable(), routable, "{replacements} after {delay_s} s");
    }
}

#[test]
fn loss_limit_keeps_silent_instances_beside_live_ones() {
    let mut fixture = established(Fixture::with_loss_limit(), 10);
    fixture.advance_with_heartbeats(5..10, SILENCE_S);

    let Protection { alive, needed, since_unix_ms, until_unix_ms, .. } = protection(&fixture).unwrap();
    assert_eq!((alive, needed, until_unix_ms - since_unix_ms), (5, 6, 600_000));
}

#[test]
fn replacements_count_only_once_they_receive_traffic() {
    let mut fixture = established(Fixture::with_loss_limit(), 3);
    fixture.advance(SILENCE_S);
    start(&mut fixture, 3..5, Health::Starting);
    assert_eq!(protection(&fixture).unwrap().alive, 0);

    fixture.set("4", Change::Weight(0), false);
    fixture.heartbeat(["3".to_owned(), "4".to_owned()], Health::Passing);
    assert_eq!(protection(&fixture).unwrap().alive, 1);

    fixture.set("4", Change::Weight(1), false);
    assert_eq!((protection(&fixture), fixture.routable()), (None, 2));
}
