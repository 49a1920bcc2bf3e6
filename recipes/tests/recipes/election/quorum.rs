//! Elections with a quorum: which reports count, and how switchovers end.

use tenure_proto::tenure::v1::election_leader_response::Pause;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::*;

use super::fixture::{Fixture, NAME, campaign, transfer};
use crate::support::run;

const SESSIONS: [i64; 4] = [1, 2, 3, 4];
const FOUR: [&str; 4] = ["a", "b", "c", "d"];

/// Returns an election with a quorum of 2, in which a leads with rank 10, and b and c wait.
pub fn three_replicas() -> Fixture {
    let fixture = Fixture::with(SESSIONS);
    fixture.store.start_wall_clock();
    fixture.set_policy(listing(&["a", "b", "c"]));
    for (id, session) in [("a", 1), ("b", 2), ("c", 3)] {
        fixture.stand_as(CampaignRequest { live_rank: true, stands_again: true, ..campaign(id, session) });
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
        // After a restore, the election first settles.
        fixture.advance(7, &SESSIONS);
        fixture.reconcile();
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
    fixture.acknowledge();

    fixture.report("b", 2, 1, 20);
    fixture.report("c", 3, 1, 20);
    assert_eq!(outcome(&fixture), (Phase::Forced, Reason::None, "c".into()));
}

#[test]
fn transfer_that_cannot_reach_the_quorum_leaves_the_leader() {
    let fixture = three_replicas();
    fixture.set_policy(ElectionPolicy { quorum: Some(4), ..listing(&FOUR) });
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
        fixture.set_policy(ElectionPolicy { quorum: Some(quorum), preemption, ..listing(&FOUR) });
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
    fixture.set_policy(ElectionPolicy {
        quorum: Some(2),
        preemption: Preemption::Graceful.into(),
        ..listing(&FOUR)
    });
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

pub fn listing(ids: &[&str]) -> ElectionPolicy {
    let ids = ids.iter().map(|id| (*id).to_owned()).collect();
    ElectionPolicy { replicas: Some(election_policy::Replicas { ids }), ..Default::default() }
}

#[test]
fn unlisted_candidate_neither_counts_nor_leads() {
    let fixture = three_replicas();
    fixture.set_policy(listing(&["a", "b", "c"]));
    assert_eq!(fixture.stand("d", 4).ineligible_reason, "has an ID that is not in the list of replicas");
    assert_eq!(fixture.stand("b", 2).ineligible_reason, "");

    fixture.resign(fixture.token());
    fixture.report("d", 4, 1, 30);
    fixture.report("c", 3, 1, 5);
    assert!(fixture.leader().reports.contains("none from d (not in the list of replicas)"));

    fixture.report("b", 2, 1, 20);
    let term = fixture.leader().term.unwrap();
    let ranks: Vec<_> = term.final_ranks.iter().map(|one| (one.candidate_id.as_str(), one.rank)).collect();
    assert_eq!((fixture.current_leader(), ranks), (Some((2, "b".into())), vec![("b", 20), ("c", 5)]));
}

#[test]
fn unlisted_leader_does_not_count_for_its_transfer() {
    let fixture = three_replicas();
    fixture.set_policy(ElectionPolicy { quorum: Some(3), ..listing(&["b", "c", "d"]) });
    assert_eq!(outcome(&fixture), (Phase::Aborted, Reason::TooFewReports, "a".into()));
}

#[test]
fn quorum_follows_the_majority_unless_one_was_chosen() {
    let fixture = Fixture::with(SESSIONS);
    let first = |count: usize| listing(&["a", "b", "c", "d", "e", "f", "g", "h"][..count]);
    let with_quorum = |quorum| ElectionPolicy { quorum: Some(quorum), ..Default::default() };

    for (policy, expected) in [
        (first(3), (2, 3)),
        (first(5), (3, 5)),
        (first(3), (2, 3)),
        // Clients of earlier versions know neither field, or only the quorum.
        (ElectionPolicy::default(), (2, 3)),
        (with_quorum(2), (2, 3)),
        (first(5), (3, 5)),
        (with_quorum(4), (4, 5)),
        // The chosen quorum happens to be the majority of six.
        (first(6), (4, 6)),
        (first(5), (4, 5)),
        (ElectionPolicy { quorum: Some(0), ..first(0) }, (0, 0)),
        (first(7), (4, 7)),
        (ElectionPolicy { quorum_chosen: true, ..with_quorum(4) }, (4, 7)),
        (first(4), (4, 4)),
    ] {
        fixture.set_policy(policy.clone());
        let stored = fixture.leader().policy.unwrap();
        assert_eq!((stored.quorum(), stored.replicas.unwrap_or_default().ids.len()), expected, "{policy:?}");
    }

    let request = ElectionPolicyRequest { name: NAME.into(), set: Some(first(8)) };
    let elections = fixture.elections();
    let error = run(async move { elections.policy(&request).await }).unwrap_err();
    assert!(error.to_string().contains("the chosen quorum of 4 is no majority of 8"), "{error}");
}

#[test]
fn accepted_loss_ends_one_vacancy() {
    let fixture = three_replicas();
    fixture.set_policy(ElectionPolicy { quorum: Some(3), ..Default::default() });
    let accept = |id: &str, epoch| {
        let event =
            fixture.transfer(TransferRequest { accept_loss: true, epoch: Some(epoch), ..transfer("t", id) });
        (event.phase(), event.reason(), event.epoch)
    };
    assert_eq!(accept("b", 1), (Phase::Aborted, Reason::NoLoss, 0));

    fixture.resign(fixture.token());
    fixture.report("c", 3, 1, 5);
    assert_eq!(accept("b", 1), (Phase::Aborted, Reason::TargetSilent, 0));
    fixture.report("b", 2, 1, 20);
    assert_eq!(accept("c", 1), (Phase::Aborted, Reason::TargetBehind, 0));
    for _ in 0..2 {
        assert_eq!(accept("b", 1), (Phase::Committed, Reason::None, 2));
    }

    fixture.resign(fixture.token());
    fixture.report("c", 3, 2, 5);
    assert_eq!(accept("c", 1), (Phase::Aborted, Reason::Superseded, 0));
    assert_eq!(fixture.current_leader(), None);
}

#[test]
fn candidate_that_needs_a_quorum_waits_for_one() {
    let fixture = Fixture::with(SESSIONS);
    let response = fixture.stand_as(CampaignRequest { needs_quorum: true, ..campaign("a", 1) });
    assert!(response.ineligible_reason.contains("needs a quorum"), "{response:?}");
    assert_eq!(fixture.current_leader(), None);

    fixture.set_policy(listing(&["a"]));
    fixture.report("a", 1, 0, 10);
    assert_eq!(fixture.current_leader(), Some((1, "a".into())));
}

#[test]
fn unlisted_candidate_that_is_ahead_blocks_the_first_term_after_a_restore() {
    for (rank, is_blocked) in [(30, true), (20, false)] {
        let fixture = three_replicas();
        fixture.resign(fixture.token());
        fixture.store.restore();
        fixture.report("b", 2, 1, 20);
        fixture.report("c", 3, 1, 15);
        // It reconnects after the others.
        fixture.stand_as(CampaignRequest { live_rank: true, rank, ..campaign("d", 4) });
        // Another setting changes, and the list is only sent back.
        fixture.set_policy(ElectionPolicy { history_terms: 5, ..fixture.leader().policy.unwrap() });
        fixture.advance(7, &SESSIONS);
        fixture.reconcile();

        assert_eq!(fixture.leader().reports.contains("d is ahead"), is_blocked);
        assert_eq!(fixture.current_leader().is_none(), is_blocked);
        fixture.set_policy(listing(&["a", "b", "c"]));
        fixture.advance(7, &SESSIONS);
        fixture.reconcile();
        assert_eq!(fixture.current_leader(), Some((2, "b".into())));
    }
}

#[test]
fn skipped_epochs_need_a_vacancy_and_keep_the_history() {
    let fixture = three_replicas();
    let skip = |after_epoch| {
        let set = Some(ElectionPolicy { after_epoch, ..Default::default() });
        let elections = fixture.elections();
        run(async move { elections.policy(&ElectionPolicyRequest { name: NAME.into(), set }).await })
    };
    assert!(skip(5_000).unwrap_err().to_string().contains("the leader of epoch 1 may work"));

    fixture.resign(fixture.token());
    fixture.report("b", 2, 1, 20);
    skip(5_000).unwrap();
    fixture.report("c", 3, 5_000, 15);
    assert_eq!(fixture.current_leader(), None);
    fixture.report("b", 2, 5_000, 20);
    assert_eq!(fixture.current_leader(), Some((5_001, "b".into())));

    skip(5_000).unwrap();
    assert_eq!(fixture.history().iter().map(|term| term.epoch).collect::<Vec<_>>(), [1, 5_001]);
}

#[test]
fn transfer_needs_a_confirmation_if_it_could_stop_the_leader_for_nothing() {
    let preempting = ElectionPolicy { preemption: Preemption::Graceful.into(), ..Default::default() };
    for (policy, stands_again, objection) in [
        (listing(&["a", "b", "c"]), false, Reason::QuorumNeedsLeader),
        (listing(&["a", "b", "c"]), true, Reason::None),
        (preempting, false, Reason::WouldBePreempted),
        (ElectionPolicy::default(), false, Reason::None),
    ] {
        let fixture = Fixture::with(SESSIONS);
        fixture.stand_as(CampaignRequest { priority: 1, stands_again, ..campaign("a", 1) });
        fixture.stand("b", 2);
        fixture.set_policy(policy);

        assert_eq!(fixture.transfer(transfer("t", "b")).reason(), objection);
        let confirmed = TransferRequest { confirmed: true, ..transfer("t", "b") };
        assert_eq!(fixture.transfer(confirmed).phase(), Phase::Requested);
    }
}

#[test]
fn only_an_existing_quorum_may_lack_its_list() {
    let fixture = Fixture::with(SESSIONS);
    let is_allowed = |policy: &ElectionPolicy| {
        let (elections, policy) = (fixture.elections(), policy.clone());
        run(async move { elections.check_quorum(NAME, &policy).await }).is_ok()
    };
    let unlisted = ElectionPolicy { quorum: Some(2), ..listing(&[]) };
    assert!(!is_allowed(&unlisted));

    fixture.set_policy(unlisted.clone());
    assert!(is_allowed(&unlisted));
    fixture.set_policy(listing(&["a", "b", "c"]));
    assert!(!is_allowed(&unlisted));
}

#[test]
fn list_changes_by_one_replica_under_a_leader_unless_confirmed() {
    let is_allowed = |fixture: &Fixture, ids: &str, confirmed| {
        let policy = ElectionPolicy { confirmed, ..listing(&ids.split(',').collect::<Vec<_>>()) };
        let elections = fixture.elections();
        let result = run(async move { elections.check_quorum(NAME, &policy).await });
        result.inspect_err(|error| assert!(error.to_string().contains("could miss"), "{error}")).is_ok()
    };
    let lists = ["c,b,a", "a,b,c,d", "a,b", "b,c,d", "a,b,c,d,e"];

    let unused = Fixture::with(SESSIONS);
    unused.set_policy(listing(&["a", "b", "c"]));
    assert_eq!(lists.map(|ids| is_allowed(&unused, ids, false)), [true; 5]);

    let fixture = three_replicas();
    assert_eq!(lists.map(|ids| is_allowed(&fixture, ids, false)), [true, true, true, false, false]);

    fixture.resign(fixture.token());
    assert_eq!(lists.map(|ids| is_allowed(&fixture, ids, false)), [true, false, false, false, false]);
    assert_eq!(lists.map(|ids| is_allowed(&fixture, ids, true)), [true; 5]);

    fixture.store.restore();
    assert_eq!(lists.map(|ids| is_allowed(&fixture, ids, false)), [true; 5], "after a recovery");
}

#[test]
fn invalid_list_of_replicas_is_refused() {
    let fixture = Fixture::with(SESSIONS);
    for (policy, text) in [
        (listing(&["a", "a"]), "listed twice"),
        (listing(&["a"; 65]), "at most 64 replicas"),
        (listing(&[""]), "replica"),
        (ElectionPolicy { quorum: Some(3), ..listing(&["a", "b"]) }, "must not exceed the 2 replicas"),
    ] {
        let request = ElectionPolicyRequest { name: NAME.into(), set: Some(policy) };
        let elections = fixture.elections();
        let error = run(async move { elections.policy(&request).await }).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[test]
fn only_an_existing_policy_may_combine_a_quorum_with_preemption() {
    let fixture = three_replicas();
    let preempting = ElectionPolicy { preemption: Preemption::Graceful.into(), ..Default::default() };
    let is_allowed = |policy: &ElectionPolicy| {
        let (elections, policy) = (fixture.elections(), policy.clone());
        run(async move { elections.check_quorum(NAME, &policy).await }).is_ok()
    };
    let without_quorum = ElectionPolicy { quorum: Some(0), ..preempting.clone() };
    assert_eq!([&preempting, &without_quorum].map(is_allowed), [false, true]);

    fixture.set_policy(preempting.clone());
    assert!(is_allowed(&preempting));
}
