//! Candidates, leaders and observers in cases that the scripts cannot express: lost responses, races
//! with the end of a session, compactions, costs and pages.

use std::sync::{Arc, Mutex};

use tenure_proto::tenure::v1::election_proclaim_response::Outcome as Proclaimed;
use tenure_proto::tenure::v1::election_resign_response::Outcome as Resigned;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::Elections;
use tenure_recipes::{SessionId, session};

use super::fixture::{Fixture, NAME, audit, campaign, describe};
use super::slow::YieldingStore;
use crate::support::{Fault, Tasks, run};

#[test]
fn resign_is_idempotent_after_lost_response() {
    for fault in [Fault::ReplyLost, Fault::RequestLost] {
        let fixture = Fixture::with([1, 2, 3]);
        for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
            fixture.stand(id, session);
        }
        let token = fixture.token();

        // The read succeeds. The fault affects the transaction that ends the term.
        fixture.store.on_txn(1, fault);
        assert_eq!(fixture.resign(token).outcome(), Resigned::Resigned, "{fault:?}");
        assert_eq!(fixture.current_leader(), Some((2, "b".into())));

        assert_eq!(fixture.resign(token).outcome(), Resigned::Resigned);
        assert_eq!(fixture.current_leader(), Some((2, "b".into())), "{fault:?}");
        audit(&fixture.store);
    }
}

#[test]
fn proclaim_ignores_duplicate_and_stale_sequence() {
    let fixture = Fixture::with([1]);
    fixture.stand("a", 1);
    let token = fixture.token();

    assert_eq!(fixture.proclaim(token, 2, "two"), Proclaimed::Proclaimed);
    assert_eq!(fixture.proclaim(token, 2, "two"), Proclaimed::Superseded);
    assert_eq!(fixture.proclaim(token, 1, "one"), Proclaimed::Superseded);

    fixture.store.on_txn(1, Fault::ReplyLost);
    assert_eq!(fixture.proclaim(token, 3, "three"), Proclaimed::Proclaimed);

    let term = fixture.leader().term.unwrap();
    assert_eq!((term.value.as_str(), term.seq, term.token), ("three", 3, token));
    assert_eq!(describe(&fixture.observed(1)), ["1 a starts"]);
}

#[test]
fn proclaim_fails_after_session_expires() {
    let fixture = Fixture::with([1]);
    fixture.stand("a", 1);
    let token = fixture.token();

    fixture.store.on_txn(1, Fault::Expires(1));
    assert_eq!(fixture.proclaim(token, 1, "late"), Proclaimed::NotCurrent);
    fixture.reconcile();
    assert_eq!(fixture.history()[0].value, "");
}

/// Returns the events of an observer that is delayed between its reads and its watch. During the
/// delay, `meanwhile` runs and its changes are compacted.
fn observe_across_compaction(fixture: &Fixture, from_epoch: i64, meanwhile: impl Fn()) -> Vec<String> {
    let mut tasks = Tasks::default();
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = events.clone();
    let elections = Elections::new(YieldingStore(fixture.store.clone()));

    let observer = tasks.start(async move {
        let request = ElectionObserveRequest { name: NAME.into(), from_epoch };
        let mut observation = elections.observe(&request).await.unwrap();
        loop {
            let (_, event) = observation.next().await.unwrap();
            sink.lock().unwrap().push(event);
        }
    });

    // The observer reads the current state, then the past terms, and then opens the watch.
    for _ in 0..3 {
        tasks.step(&observer);
    }

    meanwhile();
    fixture.store.compact(fixture.store.revision());
    tasks.settle();
    describe(&events.lock().unwrap())
}

#[test]
fn lagging_observer_receives_all_terms_or_a_gap() {
    let fixture = Fixture::with([1]);
    fixture.set_policy(ElectionPolicy { history_terms: 3, ..Default::default() });
    fixture.stand("a", 1);
    let run_terms = |times| {
        for _ in 0..times {
            fixture.resign(fixture.token());
            fixture.stand("a", 1);
        }
    };

    let events = observe_across_compaction(&fixture, 1, || run_terms(2));
    let all =
        ["1 a starts", "1 a RESIGNED", "1 vacant", "2 a starts", "2 a RESIGNED", "2 vacant", "3 a starts"];
    assert_eq!(events, all);

    // More terms have ended meanwhile than are kept on record. The end of the term that the
    // observer saw is therefore missing too.
    let events = observe_across_compaction(&fixture, 0, || run_terms(6));
    assert_eq!(events[..4], ["3 a starts", "gap 3-5", "6 a starts", "6 a RESIGNED"]);
    assert_eq!(events.last().unwrap(), "9 a starts");
    assert_eq!(fixture.history().len(), 4, "three past terms and the current one");
    assert_eq!(describe(&fixture.observed(1))[..2], ["gap 1-5", "6 a starts"]);
}

#[test]
fn leader_change_costs_observers_one_event_and_no_read() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    let mut tasks = Tasks::default();
    for _ in 0..10 {
        let elections = fixture.elections();
        tasks.start(async move {
            let request = ElectionObserveRequest { name: NAME.into(), from_epoch: 0 };
            let mut observation = elections.observe(&request).await.unwrap();
            loop {
                observation.next().await.unwrap();
            }
        });
    }
    tasks.settle();

    let token = fixture.token();
    let changes = |tasks: &mut Tasks| {
        let before = fixture.store.calls();
        tasks.settle();
        let after = fixture.store.calls();
        assert_eq!((before.txns, before.ranges, before.watches), (after.txns, after.ranges, after.watches));
        after.changes - before.changes
    };

    fixture.stand("b", 2);
    assert_eq!(changes(&mut tasks), 0, "a new candidate does not notify observers");
    fixture.set_rank("b", 2, 1, 5);
    assert_eq!(changes(&mut tasks), 0);

    fixture.resign_to(token, "b");
    assert_eq!(changes(&mut tasks), 10, "one change each");
    fixture.store.expire(2);
    assert_eq!(changes(&mut tasks), 10);
}

#[test]
fn closed_session_skips_lock_delay() {
    let fixture = Fixture::with([1, 2]);
    fixture.set_policy(ElectionPolicy { lock_delay_s: 20, ..Default::default() });
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    let store = fixture.store.clone();
    run(async move { session::close(&store, 77, SessionId(1), 0).await.unwrap() });
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn leader_that_is_elected_while_its_session_closes_has_not_expired() {
    let fixture = Fixture::with([1]);
    fixture.stand("a", 1);

    let store = fixture.store.clone();
    run(async move { session::close(&store, 77, SessionId(1), 0).await.unwrap() });
    fixture.reconcile();
    assert_eq!(fixture.ends(), [(1, "a".into(), End::Closed)]);
}

#[test]
fn failed_reconcile_does_not_shorten_lock_delay() {
    let fixture = Fixture::with([1, 2]);
    fixture.set_policy(ElectionPolicy { lock_delay_s: 20, ..Default::default() });
    fixture.stand("a", 1);
    fixture.stand("b", 2);
    fixture.store.expire(1);

    // The first reconciler grants the timer's lease, but its transaction is never performed.
    fixture.store.on_txn(1, Fault::Refused);
    let store = fixture.store.clone();
    run(async move { tenure_recipes::election::reconcile(&store, NAME).await.unwrap_err() });

    fixture.advance(15, &[2]);
    fixture.reconcile();
    fixture.advance(15, &[2]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), None);

    fixture.advance(6, &[2]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn elections_are_listed_by_name_with_their_leaders() {
    let fixture = Fixture::with(1..=3);
    for (name, session) in [("db/a", 1), ("db/b", 2), ("web", 3)] {
        fixture.stand_as(CampaignRequest { name: name.into(), ..campaign("x", session) });
    }
    fixture.stand_as(CampaignRequest { name: "db/a".into(), ..campaign("y", 3) });
    fixture.store.expire(2);

    let list = |prefix: &str, after: &str, limit| {
        let elections = fixture.elections();
        let request = ListElectionsRequest {
            prefix: prefix.into(),
            after: after.into(),
            limit,
            with_placements: false,
        };
        run(async move { elections.list(&request).await.unwrap() })
    };
    let summarize = |page: &ListElectionsResponse| -> Vec<_> {
        page.elections
            .iter()
            .map(|election| (election.name.clone(), election.vacant, election.candidates))
            .collect()
    };

    let all = list("", "", 0);
    assert_eq!(
        summarize(&all),
        [("db/a".into(), false, 1), ("db/b".into(), true, 0), ("web".into(), false, 0)]
    );
    assert_eq!(summarize(&list("db/", "", 1)), [("db/a".into(), false, 1)]);
    let second = list("db/", "db/a", 1);
    assert_eq!((summarize(&second), second.more), (vec![("db/b".into(), true, 0)], false));
}

#[test]
fn history_is_paginated_newest_first() {
    let fixture = Fixture::with([1]);
    for _ in 0..5 {
        fixture.stand("a", 1);
        fixture.resign(fixture.token());
    }
    fixture.stand("a", 1);

    let page = |before_epoch, limit| {
        let elections = fixture.elections();
        let request = ElectionHistoryRequest { name: NAME.into(), before_epoch, limit };
        let response = run(async move { elections.history(&request).await.unwrap() });
        (response.terms.iter().map(|term| term.epoch).collect::<Vec<_>>(), response.more)
    };

    assert_eq!(page(0, 3), (vec![6, 5, 4], true));
    assert_eq!(page(4, 3), (vec![3, 2, 1], false));
    assert_eq!(page(0, 1), (vec![6], true));
    assert_eq!(page(1, 3), (vec![], false));
}
