//! Planned switchovers: the named successor takes over in the same revision in which the old
//! leader's term ends, or nothing changes.

use std::sync::{Arc, Mutex};

use tenure_proto::tenure::v1::campaign_event::Event as CampaignUpdate;
use tenure_proto::tenure::v1::election_event::Event;
use tenure_proto::tenure::v1::election_resign_response::Outcome as Resigned;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;

use super::fixture::{Fixture, NAME, audit, campaign, transfer};
use crate::support::Tasks;

/// Leads when elected, hands over when asked, and becomes a candidate again.
async fn candidate(fixture: Fixture, id: &'static str, session: i64) {
    let elections = fixture.elections();
    loop {
        let mut campaign = elections.campaign(&campaign(id, session)).await.unwrap();
        let mut token = 0;
        while let Some((_, event)) = campaign.next().await.unwrap() {
            match event {
                CampaignUpdate::Elected(elected) => token = elected.token,
                CampaignUpdate::HandoverRequested(handover) => {
                    let request = ElectionResignRequest {
                        name: NAME.into(),
                        token,
                        successor_id: handover.to_candidate_id,
                        successor_session_id: handover.to_session_id,
                        stand_again: true,
                        ..Default::default()
                    };
                    assert_eq!(elections.resign(&request).await.unwrap().outcome(), Resigned::Resigned);
                }
                _ => {}
            }
        }
    }
}

async fn observe(fixture: Fixture, events: Arc<Mutex<Vec<Event>>>) {
    let request = ElectionObserveRequest { name: NAME.into(), from_epoch: 1 };
    let mut observation = fixture.elections().observe(&request).await.unwrap();
    loop {
        let (_, event) = observation.next().await.unwrap();
        events.lock().unwrap().push(event);
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn repeated_switchovers_leave_no_vacancy() {
    const TIMES: i64 = 1_000;
    let fixture = Fixture::with([1, 2, 3]);
    let mut tasks = Tasks::default();
    let observers: Vec<Arc<Mutex<Vec<Event>>>> = (0..3).map(|_| Arc::default()).collect();
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        tasks.start(candidate(fixture.clone(), id, session));
    }
    tasks.settle();
    for events in &observers {
        tasks.start(observe(fixture.clone(), events.clone()));
    }

    let client = fixture.clone();
    let operator = tasks.start(async move {
        let mut leaders = vec!["a"];
        for number in 0..TIMES {
            let others: Vec<&str> =
                ["a", "b", "c"].into_iter().filter(|id| leaders.last() != Some(id)).collect();
            // Varies the order of the successors.
            let to = others[usize::try_from(number * number / 3 % 2).unwrap()];
            let request = transfer(&format!("t{number}"), to);
            let mut stream = client.elections().transfer(&request).await.unwrap();

            let mut phases = Vec::new();
            while let Some(event) = stream.next().await.unwrap() {
                phases.push(event.phase());
                if event.phase() == Phase::Committed {
                    assert_eq!(event.epoch, number + 2);
                }
            }
            assert_eq!(phases, [Phase::Requested, Phase::Committed], "switchover {number} to {to}");
            leaders.push(to);
        }
        leaders
    });
    tasks.settle();

    let leaders = operator.done();
    for events in &observers {
        let events = events.lock().unwrap();
        let mut expected = leaders.iter().zip(1..);
        let mut running = None;
        for event in events.iter() {
            match event {
                Event::Started(term) => {
                    let (leader, epoch) = expected.next().unwrap();
                    assert_eq!((term.leader.as_ref().unwrap().id.as_str(), term.epoch), (*leader, epoch));
                    assert_eq!(running.replace(epoch), None);
                }
                Event::Ended(term) => {
                    assert_eq!(running.take(), Some(term.epoch));
                    assert_eq!(term.end(), End::Transferred);
                }
                other => panic!("unexpected event during a switchover: {other:?}"),
            }
        }
        assert!(expected.next().is_none(), "the observer missed a term");
    }
    audit(&fixture.store);
}

fn three_candidates() -> Fixture {
    let fixture = Fixture::with([1, 2, 3]);
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        fixture.stand(id, session);
    }
    fixture
}

fn outcome(event: &TransferEvent) -> (Phase, Reason) {
    (event.phase(), event.reason())
}

#[test]
fn switchover_past_its_deadline_keeps_current_leader() {
    let fixture = three_candidates();
    let switchover = TransferRequest { deadline_s: 5, ..transfer("t", "c") };
    assert_eq!(outcome(&fixture.transfer(switchover.clone())), (Phase::Requested, Reason::None));
    assert_eq!(
        outcome(&fixture.transfer(switchover.clone())),
        (Phase::Requested, Reason::None),
        "a retry joins the same transfer"
    );
    assert_eq!(fixture.transfer(transfer("other", "b")).reason(), Reason::Busy);

    fixture.advance(7, &[1, 2, 3]);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));
    assert_eq!(outcome(&fixture.transfer(switchover)), (Phase::Aborted, Reason::Deadline));

    // A leader that answers late cannot hand over to the wrong candidate, because it names its
    // successor.
    assert_eq!(fixture.resign_to(fixture.token(), "c").outcome(), Resigned::Resigned);
    assert_eq!(fixture.current_leader(), Some((2, "c".into())));
}

#[test]
fn forced_switchover_deposes_leader_at_deadline() {
    for lock_delay_s in [0, 10] {
        let fixture = three_candidates();
        fixture.set_policy(ElectionPolicy { lock_delay_s, ..Default::default() });
        let switchover = TransferRequest { deadline_s: 5, force: true, ..transfer("t", "c") };
        fixture.transfer(switchover.clone());

        fixture.advance(7, &[1, 2, 3]);
        fixture.reconcile();
        fixture.acknowledge();
        if lock_delay_s > 0 {
            assert_eq!(fixture.current_leader(), None);
            fixture.advance(12, &[1, 2, 3]);
            fixture.reconcile();
        }

        assert_eq!(fixture.current_leader(), Some((2, "c".into())));
        let event = fixture.transfer(switchover);
        assert_eq!(
            (outcome(&event), event.epoch, event.token),
            ((Phase::Forced, Reason::None), 2, fixture.token())
        );
        assert_eq!(fixture.history()[0].end(), End::Deposed);
        audit(&fixture.store);
    }
}

#[test]
fn switchover_aborts_when_target_is_gone() {
    let fixture = three_candidates();
    assert_eq!(fixture.transfer(transfer("nobody", "d")).reason(), Reason::TargetGone);

    fixture.transfer(transfer("t", "c"));
    let token = fixture.token();
    fixture.store.expire(3);

    // The leader resigns before the loss of c has been noticed. It stays, because it was asked to
    // make way for c only.
    assert_eq!(fixture.resign(token).outcome(), Resigned::NoSuchSuccessor);
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));
    assert_eq!(outcome(&fixture.transfer(transfer("t", "c"))), (Phase::Aborted, Reason::TargetGone));

    assert_eq!(fixture.resign_to(token, "c").outcome(), Resigned::NoSuchSuccessor);
    assert_eq!(fixture.resign(token).outcome(), Resigned::Resigned);
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn target_is_elected_if_leader_expires_in_switchover() {
    let fixture = three_candidates();
    let mut tasks = Tasks::default();
    let elections = fixture.elections();
    let phases = tasks.start(async move {
        let mut stream = elections.transfer(&transfer("t", "c")).await.unwrap();
        let mut phases = Vec::new();
        while let Some(event) = stream.next().await.unwrap() {
            phases.push(event.phase());
        }
        phases
    });
    tasks.settle();

    fixture.store.expire(1);
    fixture.reconcile();
    assert_eq!(fixture.current_leader(), Some((2, "c".into())));

    tasks.settle();
    assert_eq!(phases.done(), [Phase::Requested, Phase::Vacant, Phase::Forced]);
}

#[test]
fn last_sixteen_switchover_outcomes_are_kept() {
    let fixture = three_candidates();
    for number in 0..20 {
        let switchover = transfer(&format!("t{number}"), "c");
        fixture.transfer(switchover.clone());
        // Naming another successor supersedes the switchover.
        let request = ElectionResignRequest {
            name: NAME.into(),
            token: fixture.token(),
            successor_id: "b".into(),
            stand_again: true,
            ..Default::default()
        };
        fixture.resign_as(request);
        assert_eq!(outcome(&fixture.transfer(switchover)), (Phase::Aborted, Reason::Superseded));

        let original = fixture
            .leader()
            .candidates
            .iter()
            .find(|candidate| candidate.id == "a")
            .map(|candidate| candidate.id.clone())
            .unwrap();
        let request = ElectionResignRequest {
            name: NAME.into(),
            token: fixture.token(),
            successor_id: original,
            stand_again: true,
            ..Default::default()
        };
        fixture.resign_as(request);
    }

    assert_eq!(fixture.store.keys(b"/_tenure/election/db%2Fmain/transfer/").len(), 16);
    assert_eq!(fixture.transfer(transfer("t19", "c")).reason(), Reason::Superseded);
}

#[test]
fn switchover_to_current_leader_commits_but_fails_without_leader() {
    let fixture = three_candidates();
    let event = fixture.transfer(transfer("t", "a"));
    assert_eq!((event.phase(), event.epoch, event.token), (Phase::Committed, 1, fixture.token()));
    let empty = Fixture::with([1]);
    assert_eq!(empty.transfer(transfer("t", "a")).reason(), Reason::NoLeader);
}

#[test]
fn switchover_outcome_survives_compaction() {
    let fixture = three_candidates();
    let mut tasks = Tasks::default();
    let elections = fixture.elections();
    let operator = tasks.start(async move {
        let mut stream = elections.transfer(&transfer("t", "c")).await.unwrap();
        let mut last = TransferEvent::default();
        while let Some(event) = stream.next().await.unwrap() {
            last = event;
        }
        last
    });
    tasks.step(&operator);

    fixture.resign(fixture.token());
    let epoch = 2;
    let token = fixture.token();
    fixture.stand("a", 1);
    fixture.store.compact(fixture.store.revision());

    tasks.settle();
    let last = operator.done();
    assert_eq!((last.phase(), last.epoch, last.token), (Phase::Committed, epoch, token));
}
