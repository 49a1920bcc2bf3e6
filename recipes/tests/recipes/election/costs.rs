//! Calls that do not depend on the order of candidates cost the same with few and with many.

use tenure_proto::tenure::v1::ElectionLeaderRequest;
use tenure_proto::tenure::v1::campaign_event::Event;

use super::fixture::{Fixture, NAME, campaign};
use crate::support::{Tasks, run};

const SIZES: [usize; 2] = [10, 100];

#[test]
fn calls_during_a_term_ignore_the_other_candidates() {
    let [small, large] = SIZES.map(|size| {
        let fixture = Fixture::with([1]);
        for number in 0..size {
            fixture.stand(&number.to_string(), 1);
        }
        let token = fixture.token();
        let elections = fixture.elections();
        let request = ElectionLeaderRequest { name: NAME.into(), ..Default::default() };

        let store = &fixture.store;
        [
            store.keys_read_by(|| fixture.proclaim(token, 1, "value")),
            store.keys_read_by(|| fixture.set_rank("1", 1, 1, 5)),
            store.keys_read_by(|| fixture.withdraw("1", 1)),
            store.keys_read_by(|| fixture.reconcile()),
            store.keys_read_by(|| fixture.history()),
            store.keys_read_by(|| run(async move { elections.leader(&request).await.unwrap() })),
        ]
    });
    assert_eq!(small, large);
}

#[test]
fn change_of_leader_wakes_only_the_successors_campaign() {
    let [small, large] = SIZES.map(|size| {
        let fixture = Fixture::with([1]);
        fixture.stand("leader", 1);
        let mut tasks = Tasks::default();
        let start = |number: usize| {
            let elections = fixture.elections();
            let task = tasks.start(async move {
                let mut events = elections.campaign(&campaign(&number.to_string(), 1)).await.unwrap();
                while !matches!(events.next().await.unwrap().unwrap(), (_, Event::Elected(_))) {}
            });
            tasks.settle();
            task
        };
        let campaigns: Vec<_> = (0..size).map(start).collect();

        let before = fixture.store.calls().changes;
        fixture.resign(fixture.token());
        tasks.settle();
        assert!(campaigns[0].is_done() && !campaigns[1].is_done());
        fixture.store.calls().changes - before
    });
    assert_eq!(small, large);
}
