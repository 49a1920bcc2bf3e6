//! Elections with a quorum: which reports count, and how switchovers end.

use tenure_proto::tenure::v1::election_leader_response::Pause;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;

use super::fixture::{Fixture, campaign, transfer};

const SESSIONS: [i64; 4] = [1, 2, 3, 4];

/// Returns an election with a quorum of 2, in which a leads with rank 10, and b and c wait.
pub fn three_replicas() -> Fixture {
    let fixture = Fixture::with(SESSIONS);
    fixture.store.start_wall_clock();
    fixture.set_policy(ElectionPolicy { quorum: Some(2), ..Default::default() });
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        fixture.stand_as(CampaignRequest { live_rank: true, ..campaign(id, session) });
    }

    fixture.report("a", 1, 0, 10);
    fixture.report("b", 2, 0, 9);
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));
    fixture
}

fn outcome(fixture: &Fixture) -> (Phase, Reason, String) {
    let event = fixture.transfer(transfer("t", "c"));
    (event.phase(), event.reason(), fixture.current_leader().unwrap_or_default().1)
}

#[test]
fn only_reports_for_this_vacancy_count() {
    let fixture = three_replicas();
    // The term is still running.
    fixture.report("b", 2, 1, 20);
    fixture.resign(fixture.token());
    fixture.report("c", 3, 1, 15);
    fixture.report("b", 2, 0, 20);
    fixture.advance(60, &SESSIONS);
    fixture.reconcile();

    let election = fixture.leader();
    assert_eq!((election.pause(), election.awaits_reports), (Pause::Quorum, true));
    assert!(election.reports.starts_with("1 of 2 required final ranks reported, by c; none from b"));
    assert_eq!(election.candidates.iter().map(|one| one.report_missing).collect::<Vec<_>>(), [true, false]);

    fixture.report("b", 2, 1, 20);
    assert_eq!(fixture.current_leader(), Some((2, "b".into())));
}

#[test]
fn report_ends_with_a_restore_or_an_ordinary_rank() {
    let ends: [fn(&Fixture); 2] = [
        |fixture| fixture.store.restore(),
        |fixture| _ = fixture.set_rank("b", 2, fixture.store.revision(), 0),
    ];
    for end_report in ends {
        let fixture = three_replicas();
        fixture.resign(fixture.token());
        fixture.report("b", 2, 1, 10);
        end_report(&fixture);

        fixture.report("c", 3, 1, 15);
        assert_eq!(fixture.current_leader(), None);
        fixture.report("b", 2, 1, 10);
        assert_eq!(fixture.current_leader(), Some((2, "c".into())));
    }
}

#[test]
fn quorum_stays_until_a_policy_names_another() {
    let fixture = three_replicas();
    fixture.resign(fixture.token());
    fixture.report("c", 3, 1, 5);

    fixture.set_policy(ElectionPolicy::default());
    assert_eq!(fixture.current_leader(), None);
    fixture.set_policy(ElectionPolicy { quorum: Some(1), ..Default::default() });
    assert_eq!(fixture.current_leader(), Some((2, "c".into())));
    fixture.set_policy(ElectionPolicy { quorum: Some(0), ..Default::default() });
    assert_eq!(fixture.resign(fixture.token()).next.unwrap().epoch, 3);
}

#[test]
fn transfer_waits_for_its_target_and_succeeds_unless_that_is_behind() {
    for (rank, phase, reason, leader) in [
        (Some(20), Phase::Committed, Reason::None, "c"),
        (Some(19), Phase::Aborted, Reason::TargetBehind, "b"),
        (None, Phase::Aborted, Reason::TargetSilent, "b"),
    ] {
        let fixture = three_replicas();
        fixture.transfer(transfer("t", "c"));
        fixture.resign(fixture.token());
        fixture.stand("a", 1);
        fixture.report("a", 1, 1, 20);
        fixture.report("b", 2, 1, 20);
        assert_eq!(fixture.leader().pause(), Pause::Quorum);

        match rank {
            Some(rank) => fixture.report("c", 3, 1, rank),
            None => fixture.advance(32, &SESSIONS),
        }
        fixture.reconcile();
        assert_eq!(outcome(&fixture), (phase, reason, leader.into()));
    }
}

#[test]
fn forced_transfer_gives_its_target_time_to_report() {
    let fixture = three_replicas();
    fixture.transfer(TransferRequest { force: true, ..transfer("t", "c") });
    fixture.advance(32, &SESSIONS);
    fixture.reconcile();

    fixture.report("b", 2, 1, 20);
    fixture.report("c", 3, 1, 20);
    assert_eq!(outcome(&fixture), (Phase::Forced, Reason::None, "c".into()));
}

#[test]
fn transfer_that_cannot_reach_the_quorum_leaves_the_leader() {
    let fixture = three_replicas();
    fixture.set_policy(ElectionPolicy { quorum: Some(4), ..Default::default() });
    assert_eq!(outcome(&fixture), (Phase::Aborted, Reason::TooFewReports, "a".into()));
}

#[test]
fn named_successor_wins_only_a_tie() {
    for (rank, leader) in [(20, "c"), (19, "b")] {
        let fixture = three_replicas();
        assert_eq!(fixture.resign_to(fixture.token(), "c").next, None);
        fixture.report("b", 2, 1, 20);
        fixture.report("c", 3, 1, rank);
        assert_eq!(fixture.current_leader(), Some((2, leader.into())));
    }
}

#[test]
fn full_store_postpones_a_preemption_whose_quorum_needs_the_leader() {
    for (quorum, is_postponed) in [(3, false), (4, true)] {
        let fixture = three_replicas();
        let preemption = Preemption::Graceful.into();
        fixture.set_policy(ElectionPolicy { quorum: Some(quorum), preemption, ..Default::default() });
        fixture.stand_as(CampaignRequest { priority: 1, rank: 9, live_rank: true, ..campaign("d", 4) });

        fixture.store.set_full(true);
        fixture.set_rank("d", 4, 1, 15);
        assert_eq!(fixture.leader().handover.is_none(), is_postponed);

        fixture.store.set_full(false);
        fixture.reconcile();
        assert_eq!(fixture.leader().handover.unwrap().to_candidate_id, "d");
    }
}

#[test]
fn lagging_candidate_preempts_only_once() {
    let fixture = three_replicas();
    fixture.set_policy(ElectionPolicy { preemption: Preemption::Graceful.into(), ..Default::default() });
    fixture.stand_as(CampaignRequest { priority: 1, rank: 9, ..campaign("d", 4) });
    assert_eq!(fixture.leader().handover, None);

    fixture.set_rank("d", 4, 1, 15);
    assert_eq!(fixture.leader().handover.unwrap().to_candidate_id, "d");
    fixture.resign(fixture.token());
    fixture.report("d", 4, 1, 19);
    fixture.report("b", 2, 1, 20);

    fixture.set_rank("d", 4, fixture.store.revision(), 25);
    assert_eq!((fixture.current_leader(), fixture.leader().handover), (Some((2, "b".into())), None));
}
