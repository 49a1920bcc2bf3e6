//! Planned switchovers in large numbers and across a compaction. The scripts tell the rules.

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
