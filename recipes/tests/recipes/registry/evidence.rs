//! Mass-loss protection lasts only while too few instances are known to be alive.

use std::ops::Range;

use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{Health, LookupRequest, Protection, RegisterRequest};

use super::fixture::{Fixture, SERVICE, instance};
use crate::support::run;

/// Longer than the default TTL.
const SILENCE_S: u64 = 16;

/// Returns a service whose instances have run for a while.
fn established(count: usize) -> Fixture {
    let mut fixture = Fixture::with_reconciler();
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
fn replacements_count_before_and_after_the_loss_is_noticed() {
    for delay_s in [0, SILENCE_S] {
        for (replacements, routable) in [(5, 15), (6, 6), (10, 10)] {
            let mut fixture = established(10);
            fixture.advance(delay_s);
            start(&mut fixture, 10..10 + replacements, Health::Passing);
            fixture.advance_with_heartbeats(10..10 + replacements, SILENCE_S);

            assert_eq!(fixture.routable(), routable, "{replacements} after {delay_s} s");
        }
    }
}

#[test]
fn survivors_are_not_taken_for_replacements() {
    let mut fixture = established(10);
    fixture.advance_with_heartbeats(5..10, SILENCE_S);

    let Protection { alive, needed, since_unix_ms, until_unix_ms, .. } = protection(&fixture).unwrap();
    assert_eq!((alive, needed, until_unix_ms - since_unix_ms), (5, 6, 600_000));
}

#[test]
fn instances_that_start_in_turn_are_not_taken_for_restarts() {
    let mut fixture = Fixture::with_reconciler();
    for id in 0..10 {
        start(&mut fixture, id..id + 1, Health::Passing);
        fixture.step(50);
    }
    fixture.advance(SILENCE_S);

    assert_eq!((protection(&fixture).unwrap().needed, fixture.routable()), (6, 10));
}

#[test]
fn replacements_count_only_once_they_receive_traffic() {
    let mut fixture = established(3);
    fixture.advance(SILENCE_S);
    start(&mut fixture, 3..5, Health::Starting);
    assert_eq!(protection(&fixture).unwrap().alive, 0);

    fixture.set("4", Change::Weight(0), false);
    fixture.heartbeat(["3".to_owned(), "4".to_owned()], Health::Passing);
    assert_eq!(protection(&fixture).unwrap().alive, 1);

    fixture.set("4", Change::Weight(1), false);
    assert_eq!((protection(&fixture), fixture.routable()), (None, 2));
}
