//! Candidates, leaders and observers: the events that each of them gets, and the effects that stale
//! tokens, retries and losses must not have.

use std::sync::{Arc, Mutex};

use tenure_proto::tenure::v1::campaign_event::{Event, ended};
use tenure_proto::tenure::v1::election_leader_response::Pause;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::election_proclaim_response::Outcome as Proclaimed;
use tenure_proto::tenure::v1::election_resign_response::Outcome as Resigned;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::stand_response::Outcome as StandOutcome;
use tenure_proto::tenure::v1::update_candidate_response::Outcome as Updated;
use tenure_proto::tenure::v1::withdraw_response::Outcome as WithdrawOutcome;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::{self, Elections};
use tenure_recipes::{Error, Reason, Root, session};

use super::fixture::{Fixture, NAME, audit, campaign, describe};
use super::slow::YieldingStore;
use crate::support::{Fault, Tasks, run};

/// Starts a campaign. Returns its events, which accumulate while it runs.
fn follow(tasks: &mut Tasks, fixture: &Fixture, request: CampaignRequest) -> Arc<Mutex<Vec<Event>>> {
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = events.clone();
    let elections = fixture.elections();

    tasks.start(async move {
        let mut campaign = elections.campaign(&request).await.unwrap().helping();
        while let Some((_, event)) = campaign.next().await.unwrap() {
            sink.lock().unwrap().push(event);
        }
    });

    tasks.settle();
    events
}

fn received(events: &Arc<Mutex<Vec<Event>>>) -> Vec<String> {
    let describe_event = |event: &Event| match event {
        Event::Waiting(waiting) => format!("waiting behind {}", waiting.ahead),
        Event::Elected(elected) => format!("elected {}", elected.epoch),
        Event::HandoverRequested(handover) => format!("hand over to {}", handover.to_candidate_id),
        Event::HandoverEnded(_) => "stay".to_owned(),
        Event::Ended(ended) => match ended.reason() {
            ended::Reason::TermEnded => format!("ended {}", ended.end().as_str_name()),
            reason => format!("ended {}", reason.as_str_name()),
        },
        Event::Progress(_) => "progress".to_owned(),
    };
    events.lock().unwrap().iter().map(describe_event).collect()
}

#[test]
fn candidates_are_elected_in_order() {
    let fixture = Fixture::with([1, 2, 3]);
    assert_eq!(fixture.stand("a", 1).outcome(), StandOutcome::Leading);
    let second = fixture.stand("b", 2);
    assert_eq!((second.outcome(), second.ahead, second.term.unwrap().epoch), (StandOutcome::Queued, 0, 1));
    assert_eq!(fixture.stand("c", 3).ahead, 1);

    let token = fixture.token();
    let resigned = fixture.resign(token);
    assert_eq!(resigned.outcome(), Resigned::Resigned);
    let next = resigned.next.unwrap();
    assert_eq!((next.epoch, next.leader.unwrap().id.as_str(), next.token), (2, "b", fixture.token()));
    assert!(next.token > token);

    let leading = fixture.stand("b", 2);
    let guard = leading.guard.clone().unwrap();
    assert_eq!((leading.outcome(), guard.token), (StandOutcome::Leading, next.token));
    assert_eq!(fixture.store.keys(&guard.compare.unwrap().key)[0].create_revision, next.token);
    assert_eq!(fixture.ends(), [(1, "a".into(), End::Resigned), (2, "b".into(), End::Running)]);
    audit(&fixture.store);
}

#[test]
fn expired_leader_is_replaced_and_recorded() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    fixture.advance(15, &[2]);
    fixture.reconcile();

    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
    assert_eq!(fixture.ends()[0], (1, "a".into(), End::SessionExpired));
    audit(&fixture.store);
}

#[test]
fn waiting_campaign_is_elected_when_leader_expires() {
    let fixture = Fixture::with([1, 2, 3]);
    let mut tasks = Tasks::default();
    let a = follow(&mut tasks, &fixture, campaign("a", 1));
    let b = follow(&mut tasks, &fixture, campaign("b", 2));
    let c = follow(&mut tasks, &fixture, campaign("c", 3));
    assert_eq!((received(&a), received(&b)), (vec!["elected 1".into()], vec!["waiting behind 0".to_owned()]));

    fixture.store.expire(1);
    tasks.settle();

    assert_eq!(received(&a), ["elected 1", "ended SESSION_LOST"]);
    assert_eq!(received(&b), ["waiting behind 0", "elected 2"]);
    assert_eq!(received(&c), ["waiting behind 1"]);
    audit(&fixture.store);
}

#[test]
fn campaign_ends_on_session_loss_or_withdrawal() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    let mut tasks = Tasks::default();
    let b = follow(&mut tasks, &fixture, campaign("b", 2));

    fixture.advance(15, &[1]);
    tasks.settle();
    assert_eq!(received(&b), ["waiting behind 0", "ended SESSION_LOST"]);
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));

    fixture.open(2);
    let second = follow(&mut tasks, &fixture, campaign("b", 2));
    fixture.withdraw("b", 2);
    tasks.settle();
    assert_eq!(received(&second), ["waiting behind 0", "ended WITHDRAWN"]);
}

#[test]
fn campaign_without_session_is_rejected() {
    let fixture = Fixture::with([1]);
    let elections = fixture.elections();
    let error = run(async move { elections.stand(&campaign("a", 9)).await.unwrap_err() });
    assert!(matches!(error, Error::Refused(refusal) if refusal.reason == Reason::SessionGone));
}

#[test]
fn stale_token_has_no_effect_after_reelection() {
    let fixture = Fixture::with([1]);
    fixture.stand("a", 1);
    let old = fixture.token();
    assert_eq!(fixture.proclaim(old, 1, "first"), Proclaimed::Proclaimed);

    fixture.resign(old);
    fixture.stand("a", 1);
    let new = fixture.token();
    assert!(new > old);

    assert_eq!(fixture.proclaim(old, 2, "late"), Proclaimed::NotCurrent);
    assert_eq!(fixture.resign(old).outcome(), Resigned::Resigned, "a repeated resignation succeeds");
    assert_eq!(fixture.depose(old).outcome(), depose_response::Outcome::NotCurrent);
    assert_eq!(fixture.current_leader(), Some((2, "a".into())));
    assert_eq!(fixture.history()[0].value, "first");
}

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

#[test]
fn withdraw_removes_candidate_keys() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    assert_eq!(fixture.withdraw("b", 2), WithdrawOutcome::Withdrawn);
    assert_eq!(fixture.withdraw("b", 2), WithdrawOutcome::NotStanding);
    assert_eq!(fixture.withdraw("a", 1), WithdrawOutcome::Resigned);
    assert_eq!(fixture.current_leader(), None);
    assert!(fixture.store.keys(b"/_tenure/election/db%2Fmain/candidate").is_empty());
}

#[test]
fn same_id_in_two_sessions_is_two_candidates() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    assert_eq!(fixture.stand("a", 2).outcome(), StandOutcome::Queued);

    fixture.store.expire(1);
    fixture.reconcile();
    let term = fixture.leader().term.unwrap();
    assert_eq!((term.epoch, term.leader.unwrap().session_id), (2, 2));
}

#[test]
fn observer_receives_each_term_and_vacancy_once() {
    let fixture = Fixture::with([1, 2]);
    let mut tasks = Tasks::default();
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = events.clone();
    let elections = fixture.elections();
    tasks.start(async move {
        let request = ElectionObserveRequest { name: NAME.into(), from_epoch: 1 };
        let mut observation = elections.observe(&request).await.unwrap();
        loop {
            let (_, event) = observation.next().await.unwrap();
            sink.lock().unwrap().push(event);
        }
    });
    tasks.settle();

    fixture.stand("a", 1);
    let token = fixture.token();
    fixture.proclaim(token, 1, "x");
    fixture.resign(token);
    tasks.settle();

    fixture.stand("b", 2);
    fixture.stand("a", 1);
    fixture.store.expire(2);
    tasks.settle();
    // The observer reports the end of the term although it has not been recorded yet.
    let first = ["0 vacant", "1 a starts", "1 proclaims x", "1 a RESIGNED", "1 vacant", "2 b starts"];
    let lost = ["2 b SESSION_EXPIRED", "2 vacant"];
    assert_eq!(describe(&events.lock().unwrap()), [&first[..], &lost[..]].concat());

    fixture.reconcile();
    fixture.resign(fixture.token());
    tasks.settle();
    let last = ["3 a starts", "3 a RESIGNED", "3 vacant"];
    assert_eq!(describe(&events.lock().unwrap()), [&first[..], &lost[..], &last[..]].concat());

    // Later observers get the same events from the records.
    let replayed =
        ["1 a starts", "1 a RESIGNED", "1 vacant", "2 b starts", "2 b SESSION_EXPIRED", "2 vacant"];
    assert_eq!(describe(&fixture.observed(1)), [&replayed[..], &last[..]].concat());
    assert_eq!(describe(&fixture.observed(3)), last);
    assert_eq!(describe(&fixture.observed(0)), ["3 vacant"]);
}

/// Returns the events of an observer that is delayed between its reads and its watch. During the
/// delay, `meanwhile` runs and its changes are compacted.
fn observe_across_compaction(fixture: &Fixture, from_epoch: i64, meanwhile: impl Fn()) -> Vec<String> {
    let mut tasks = Tasks::default();
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = events.clone();
    let elections = Elections::new(YieldingStore(fixture.store.clone()), Root::server());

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
fn first_candidate_leads_after_leader_lease_expired() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.advance(15, &[2]);
    // All clients have restarted. The first candidate to call leads at once, without having watched
    // the lease expire.
    assert_eq!(fixture.stand("b", 2).outcome(), StandOutcome::Leading);
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn candidates_are_ordered_by_priority_rank_and_arrival() {
    let fixture = Fixture::with(1..=6);
    fixture.stand("leader", 1);
    fixture.stand("early", 2);
    fixture.stand("late", 3);
    fixture.stand_as(CampaignRequest { rank: 7, ..campaign("ahead", 4) });
    fixture.stand_as(CampaignRequest { priority: 1, ..campaign("preferred", 5) });
    fixture.stand_as(CampaignRequest { priority: 9, ineligible: true, ..campaign("watcher", 6) });

    assert_eq!(fixture.set_rank("late", 3, 1, 8).outcome(), Updated::Updated);
    assert_eq!(fixture.set_rank("late", 3, 1, 0).outcome(), Updated::Superseded);

    let mut order = Vec::new();
    while let Some((_, id)) = fixture.current_leader() {
        order.push(id);
        fixture.resign(fixture.token());
    }
    assert_eq!(order, ["leader", "preferred", "late", "ahead", "early"]);
    assert_eq!(fixture.leader().pause(), Pause::NoCandidate);

    let elections = fixture.elections();
    let request = UpdateCandidateRequest {
        name: NAME.into(),
        session_id: 6,
        candidate_id: "watcher".into(),
        seq: 1,
        ineligible: Some(false),
        ..Default::default()
    };
    run(async move { elections.update_candidate(&request).await.unwrap() });
    assert_eq!(fixture.current_leader(), Some((6, "watcher".into())));
}

#[test]
fn only_candidates_with_required_labels_are_elected() {
    let fixture = Fixture::with([1, 2]);
    let labels = |region: &str| [("region".to_owned(), region.to_owned())].into();
    fixture.set_policy(ElectionPolicy { required_labels: labels("east"), ..Default::default() });

    fixture.stand_as(CampaignRequest { labels: labels("west"), ..campaign("far", 1) });
    assert_eq!((fixture.current_leader(), fixture.leader().pause()), (None, Pause::NoCandidate));
    assert!(fixture.leader().candidates[0].ineligible_reason.ends_with("=east"));

    fixture.stand_as(CampaignRequest { labels: labels("east"), ..campaign("near", 2) });
    assert_eq!(fixture.current_leader(), Some((1, "near".into())));
}

#[test]
fn wait_for_better_candidates_starts_with_first_candidate() {
    let fixture = Fixture::with([1, 2]);
    fixture.set_policy(ElectionPolicy { settle_s: 5, ..Default::default() });
    fixture.advance(30, &[1, 2]);

    fixture.stand("boots first", 1);
    assert_eq!((fixture.current_leader(), fixture.leader().pause()), (None, Pause::Settle));

    fixture.advance(3, &[1, 2]);
    fixture.stand_as(CampaignRequest { rank: 1, ..campaign("better", 2) });
    fixture.advance(1, &[1, 2]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), None);

    fixture.advance(2, &[1, 2]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((1, "better".into())));

    // After a resignation there is no settling period, because no candidate disappeared without
    // notice.
    fixture.resign(fixture.token());
    assert_eq!(fixture.current_leader(), Some((2, "boots first".into())));
}

#[test]
fn live_ranks_settle_however_the_term_ends() {
    let resign = |fixture: &Fixture| drop(fixture.resign(fixture.token()));
    let depose = |fixture: &Fixture| {
        fixture.depose(fixture.token());
        fixture.acknowledge();
    };

    for end_term in [resign, depose] {
        let fixture = Fixture::with([1, 2, 3]);
        fixture.stand("primary", 1);
        fixture.stand_as(CampaignRequest { rank: 100, live_rank: true, ..campaign("advanced", 2) });
        fixture.stand_as(CampaignRequest { rank: 120, live_rank: true, ..campaign("stalled", 3) });

        end_term(&fixture);
        assert_eq!((fixture.current_leader(), fixture.leader().pause()), (None, Pause::Settle));

        fixture.set_rank("advanced", 2, 1, 9_000);
        fixture.advance(3, &[1, 2, 3]);
        fixture.reconcile();
        assert_eq!(fixture.current_leader(), Some((2, "advanced".into())));
    }
}

#[test]
fn lock_delay_postpones_election_after_leader_loss() {
    let fixture = Fixture::with([1, 2, 3]);
    fixture.set_policy(ElectionPolicy { lock_delay_s: 20, ..Default::default() });
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        fixture.stand(id, session);
    }

    // A leader that resigns is succeeded at once.
    fixture.resign(fixture.token());
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));

    fixture.store.expire(2);
    fixture.reconcile();
    assert_eq!((fixture.current_leader(), fixture.leader().pause()), (None, Pause::LockDelay));

    for _ in 0..19 {
        fixture.advance(1, &[3]);
        fixture.reconcile();
        assert_eq!(fixture.current_leader(), None);
    }

    fixture.advance(2, &[3]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((3, "c".into())));
    audit(&fixture.store);
}

#[test]
fn closed_session_skips_lock_delay() {
    let fixture = Fixture::with([1, 2]);
    fixture.set_policy(ElectionPolicy { lock_delay_s: 20, ..Default::default() });
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    let store = fixture.store.clone();
    run(async move { session::close(&store, &Root::server(), 77, 1, 0).await.unwrap() });
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn leader_that_is_elected_while_its_session_closes_has_not_expired() {
    let fixture = Fixture::with([1]);
    fixture.stand("a", 1);

    let store = fixture.store.clone();
    run(async move { session::close(&store, &Root::server(), 77, 1, 0).await.unwrap() });
    fixture.reconcile();
    assert_eq!(fixture.ends(), [(1, "a".into(), End::Closed)]);
}

#[test]
fn leaving_leader_is_replaced_in_same_revision() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    for kv in fixture.store.keys(b"/_tenure/").into_iter().filter(|kv| kv.lease == 1) {
        let store = fixture.store.clone();
        run(async move { election::leave(&store, &Root::server(), &kv.key).await.unwrap() });
    }

    assert_eq!(fixture.ends()[0], (1, "a".into(), End::Closed));
    assert_eq!(describe(&fixture.observed(1)), ["1 a starts", "1 a CLOSED", "2 b starts"]);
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
    run(async move { tenure_recipes::election::reconcile(&store, &Root::server(), NAME).await.unwrap_err() });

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
fn preemption_requires_policy_and_minimum_tenure() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.stand_as(CampaignRequest { priority: 5, ..campaign("better", 2) });
    fixture.advance(60, &[1, 2]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((1, "a".into())), "preemption is off by default");

    let fixture = Fixture::with([1, 2]);
    let preemption = Preemption::Graceful.into();
    fixture.set_policy(ElectionPolicy {
        preemption,
        min_tenure_s: 30,
        preemption_grace_s: 10,
        ..Default::default()
    });
    let mut tasks = Tasks::default();
    let a = follow(&mut tasks, &fixture, campaign("a", 1));
    fixture.stand_as(CampaignRequest { priority: 5, ..campaign("better", 2) });

    fixture.advance(25, &[1, 2]);
    tasks.settle();
    assert_eq!(received(&a), ["elected 1"]);

    fixture.advance(7, &[1, 2]);
    tasks.settle();
    assert_eq!(received(&a), ["elected 1", "hand over to better"]);

    fixture.advance(12, &[1, 2]);
    tasks.settle();
    assert_eq!(received(&a), ["elected 1", "hand over to better", "ended DEPOSED"]);
    fixture.acknowledge();
    assert_eq!(fixture.current_leader(), Some((2, "better".into())));
    audit(&fixture.store);
}

#[test]
fn depose_by_token_elects_successor() {
    let fixture = Fixture::with([1, 2]);
    fixture.stand("a", 1);
    fixture.stand("b", 2);
    let token = fixture.token();

    let deposed = fixture.depose(token);
    assert_eq!(deposed.outcome(), depose_response::Outcome::Deposed);
    assert_eq!(fixture.leader().pause(), Pause::Revocation);
    assert_eq!(fixture.resign(token).outcome(), Resigned::NotCurrent);

    assert_eq!(fixture.depose(token).outcome(), depose_response::Outcome::Deposed, "deposing is idempotent");
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));

    let term = &fixture.history()[0];
    assert_eq!((term.end(), term.note.as_str()), (End::Deposed, "a test"));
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
        let request = ListElectionsRequest { prefix: prefix.into(), after: after.into(), limit };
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
