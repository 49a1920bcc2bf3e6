//! The problems of elections over time: each way to have no working leader, and each harmless one.

use tenure_problems::Code::{self, ElectionDegraded, ElectionStopped, ElectionUnstable, ElectionVacant};
use tenure_problems::{Examination, Problem, Refusals};
use tenure_proto::internal::RefusedCandidate;
use tenure_proto::tenure::v1::*;
use tenure_recipes::Primitives;

use super::fixture::{Fixture, NAME, campaign};
use super::quorum::{listing, three_replicas};
use crate::support::run;

fn election() -> Fixture {
    let fixture = Fixture::with([1, 2]);
    fixture.store.start_wall_clock();
    fixture
}

fn problems(fixture: &Fixture) -> Vec<Problem> {
    problems_with(fixture, Vec::new())
}

fn problems_with(fixture: &Fixture, refused: Vec<RefusedCandidate>) -> Vec<Problem> {
    let mut examination =
        Examination::new(fixture.store.term_unix_ms()).in_cluster(fixture.store.cluster_id());
    for kv in fixture.store.keys(b"") {
        examination.add_key(&kv.key, || Some(kv.value));
    }
    refused.into_iter().for_each(|candidate| examination.add_refused_candidate(candidate));
    examination.finish()
}

fn codes_after(fixture: &Fixture, seconds: u64) -> Vec<Code> {
    fixture.advance(seconds, &[1, 2, 3]);
    fixture.reconcile();
    problems(fixture).iter().map(|problem| problem.code).collect()
}

fn resignation(fixture: &Fixture) -> ElectionResignRequest {
    ElectionResignRequest {
        name: NAME.into(),
        token: fixture.token(),
        stand_again: true,
        ..Default::default()
    }
}

#[test]
fn three_failed_terms_are_a_problem_for_a_while_whatever_the_policy() {
    let fixture = election();
    fixture.set_policy(ElectionPolicy { settle_s: 5, history_terms: 1, ..Default::default() });
    fixture.stand("a", 1);
    for _ in 0..3 {
        assert_eq!(codes_after(&fixture, 7), []);
        fixture.resign_as(ElectionResignRequest { failed: true, ..resignation(&fixture) });
    }

    assert_eq!(codes_after(&fixture, 0), [ElectionUnstable]);
    assert_eq!(codes_after(&fixture, 7), [ElectionUnstable]);
    assert_eq!(codes_after(&fixture, 900), []);
}

#[test]
fn lost_sessions_count_as_failures_until_all_have_left_on_purpose() {
    let fixture = election();
    for session in 11..14 {
        fixture.open(session);
        fixture.stand("a", session);
        fixture.store.expire(session);
    }
    assert_eq!(codes_after(&fixture, 0), [ElectionVacant, ElectionUnstable]);

    fixture.stand("a", 1);
    assert_eq!(codes_after(&fixture, 0), [ElectionUnstable]);
    fixture.withdraw("a", 1);
    assert_eq!(codes_after(&fixture, 0), []);
}

#[test]
fn brief_terms_are_a_problem_only_without_a_reason_or_a_break() {
    for (note, vacancy_s, expected) in [("", 0, &[ElectionUnstable][..]), ("stopped", 0, &[]), ("", 60, &[])]
    {
        let fixture = election();
        for _ in 0..25 {
            fixture.advance(vacancy_s, &[1]);
            fixture.stand("a", 1);
            fixture.advance(2, &[1]);
            fixture.resign_as(ElectionResignRequest {
                note: note.into(),
                stand_again: false,
                ..resignation(&fixture)
            });
        }

        fixture.stand("a", 1);
        assert_eq!(codes_after(&fixture, 1), expected);
        assert_eq!(codes_after(&fixture, 5), []);
    }
}

#[test]
fn long_pause_is_a_problem_counted_from_the_first_candidate() {
    let fixture = election();
    fixture.stand("a", 1);
    fixture.withdraw("a", 1);
    fixture.set_policy(ElectionPolicy { settle_s: 100, ..Default::default() });
    assert_eq!(codes_after(&fixture, 600), [ElectionStopped]);

    fixture.stand("a", 1);
    assert_eq!(codes_after(&fixture, 44), [ElectionStopped]);
    assert_eq!(codes_after(&fixture, 1), [ElectionVacant]);
}

#[test]
fn leader_that_stays_unready_is_a_problem() {
    let fixture = election();
    fixture.stand_as(CampaignRequest { proclaims_when_ready: true, ..campaign("a", 1) });
    assert_eq!(codes_after(&fixture, 44), []);
    assert_eq!(codes_after(&fixture, 1), [ElectionVacant]);

    fixture.proclaim(fixture.token(), 1, "");
    assert_eq!(codes_after(&fixture, 0), []);
}

#[test]
fn missing_report_is_named_and_at_once_if_it_cannot_come() {
    let fixture = three_replicas();
    fixture.store.expire(1);
    fixture.report("b", 2, 1, 10);
    assert_eq!(codes_after(&fixture, 44), []);
    assert_eq!(codes_after(&fixture, 1), [ElectionVacant]);
    let problem = problems(&fixture)[0].to_message();
    assert!(
        problem.message.contains("none from c") && problem.remedy.contains("--accept-loss"),
        "{problem:?}"
    );

    let fixture = three_replicas();
    fixture.store.expire(1);
    fixture.store.expire(3);
    assert_eq!(codes_after(&fixture, 0), [ElectionVacant]);
}

#[test]
fn failed_leader_leaves_even_if_its_successor_is_gone() {
    let fixture = election();
    fixture.stand("a", 1);
    let successor_id = "b".into();
    fixture.resign_as(ElectionResignRequest {
        failed: true,
        successor_id,
        stand_again: false,
        ..resignation(&fixture)
    });
    assert_eq!(codes_after(&fixture, 0), [ElectionVacant]);
}

#[test]
fn refused_candidate_is_a_problem_only_in_a_lasting_vacancy() {
    const REFUSAL: &str = r#"; the user "app" keeps trying to stand without permission"#;
    let fixture = election();
    let predicates_after = |seconds| {
        fixture.advance(seconds, &[1, 2]);
        let refused = RefusedCandidate { election: NAME.into(), user: "app".into(), since_unix_ms: 1 };
        Vec::from_iter(problems_with(&fixture, vec![refused]).into_iter().map(|problem| problem.predicate))
    };
    assert_eq!(predicates_after(0), [format!("has no leader{REFUSAL}")]);

    fixture.stand("a", 1);
    assert_eq!(predicates_after(60), [""; 0]);

    fixture.withdraw("a", 1);
    assert_eq!(predicates_after(44), [""; 0]);
    assert_eq!(predicates_after(1), [format!("has no leader{REFUSAL}")]);

    fixture.stand("a", 1);
    fixture.resign_as(ElectionResignRequest { failed: true, stand_again: false, ..resignation(&fixture) });
    let expected = format!("has no leader and no candidates: a resigned after a failure{REFUSAL}");
    assert_eq!(predicates_after(0), [expected]);
}

#[test]
fn refusals_count_only_while_they_continue_for_45_seconds() {
    let is_persistent = |times_s: &[u64], now_s: u64| {
        let mut refusals = Refusals::default();
        times_s.iter().for_each(|time_s| refusals.record("app", NAME, time_s * 1_000));
        !refusals.persistent(now_s * 1_000, 0).is_empty()
    };

    assert!(is_persistent(&[0, 20, 45], 45));
    assert!(is_persistent(&[0, 20, 45], 74));
    assert!(!is_persistent(&[0, 20, 45], 75));
    assert!(!is_persistent(&[0, 20, 44], 60));
    assert!(!is_persistent(&[0, 30, 50], 50));
}

#[test]
fn refusals_are_bounded_and_one_user_does_not_hide_the_others() {
    let mut refusals = Refusals::default();
    for time_ms in [0, 25_000, 50_000] {
        refusals.record("invalid", &"x".repeat(257), time_ms);
        for user in 0..11 {
            let user = format!("{user} {}", "x".repeat(200));
            (0..101).for_each(|election| refusals.record(&user, &election.to_string(), time_ms));
        }
    }

    let kept = refusals.persistent(50_000, 0);
    assert_eq!(kept.len(), 1_000);
    assert_eq!(kept.iter().filter(|one| one.user.starts_with("9 ")).count(), 100);
    assert!(kept.iter().all(|one| one.user.len() == 128));
}

#[test]
fn election_that_cannot_fail_over_names_its_missing_replicas() {
    let fixture = three_replicas();
    fixture.set_policy(listing(&["a", "b", "c"]));
    assert_eq!(codes_after(&fixture, 1), []);

    // Neither a stray candidate nor a second process of the leader replaces c.
    fixture.withdraw("c", 3);
    fixture.stand("d", 3);
    fixture.stand("a", 3);
    assert_eq!(codes_after(&fixture, 1), [ElectionDegraded]);
    assert_eq!(
        problems(&fixture)[0].predicate,
        "cannot fail over: without a, 1 of 2 required final ranks could be reported; none from d (not in the \
         list of replicas); none from c (not standing)"
    );

    fixture.stand("c", 3);
    assert_eq!(problems(&fixture)[0].predicate, "has two processes with the ID a");
    fixture.withdraw("a", 3);
    assert_eq!(codes_after(&fixture, 1), []);
}

#[test]
fn stopping_the_leader_of_a_degraded_election_does_not_end_its_problem() {
    let fixture = three_replicas();
    fixture.withdraw("c", 3);
    fixture.resign(fixture.token());

    assert_eq!(codes_after(&fixture, 1), [ElectionDegraded]);
    assert_eq!(codes_after(&fixture, 50), [ElectionVacant]);
}

#[test]
fn quorum_with_preemption_is_a_problem() {
    let fixture = three_replicas();
    let preemption = election_policy::Preemption::Graceful.into();
    fixture.set_policy(ElectionPolicy { preemption, ..Default::default() });
    assert!(problems(&fixture)[0].remedy.contains("--preemption never"));
}

#[test]
fn unsafe_list_or_quorum_is_a_problem() {
    let remedy = |change: &dyn Fn(&Fixture)| {
        let fixture = three_replicas();
        assert_eq!(codes_after(&fixture, 1), []);
        change(&fixture);
        assert_eq!(codes_after(&fixture, 1), [ElectionDegraded]);
        problems(&fixture)[0].remedy
    };

    let lowered = ElectionPolicy { quorum: Some(1), ..Default::default() };
    assert!(remedy(&|fixture| fixture.set_policy(lowered.clone())).contains("--quorum N"));
    assert!(remedy(&|fixture| fixture.set_policy(listing(&[]))).contains("--replicas"));
    let removed = CampaignRequest { live_rank: true, ..campaign("d", 4) };
    assert!(remedy(&|fixture| drop(fixture.stand_as(removed.clone()))).contains("stop it"));
}

fn report_stopping(fixture: &Fixture, stopping_token: i64) -> Vec<Code> {
    let request = UpdateCandidateRequest { name: NAME.into(), stopping_token, ..Default::default() };
    let elections = fixture.elections();
    run(async move { elections.update_candidate(&request).await }).unwrap();
    codes_after(fixture, 1)
}

#[test]
fn orderly_end_after_a_failed_transfer_is_no_problem() {
    let fixture = election();
    fixture.stand("a", 1);
    fixture.stand("b", 2);
    fixture.transfer(super::fixture::transfer("t", "b"));
    fixture.withdraw("b", 2);

    report_stopping(&fixture, fixture.token());
    fixture.resign_as(ElectionResignRequest { stand_again: false, ..resignation(&fixture) });
    assert_eq!(codes_after(&fixture, 60), []);
}

#[test]
fn transfer_whose_replicas_leave_during_the_vacancy_is_a_problem() {
    let fixture = three_replicas();
    fixture.transfer(super::fixture::transfer("t", "b"));
    fixture.resign_as(ElectionResignRequest { stand_again: false, ..resignation(&fixture) });
    fixture.withdraw("b", 2);
    fixture.withdraw("c", 3);

    assert_eq!(codes_after(&fixture, 1), [ElectionVacant]);
    assert_eq!(
        problems(&fixture)[0].predicate,
        "has no leader and no candidates: a stopped for a transfer that has failed"
    );
}

#[test]
fn stopping_leader_is_a_problem_until_another_leads() {
    let fixture = election();
    fixture.stand("a", 1);
    fixture.stand("b", 2);

    fixture.transfer(super::fixture::transfer("t", "b"));
    assert_eq!(codes_after(&fixture, 40), [], "a leader may ignore a transfer");

    let token = fixture.token();
    assert_eq!(report_stopping(&fixture, token), []);
    assert_eq!(codes_after(&fixture, 40), [], "an orderly stop takes its time");
    assert_eq!(report_stopping(&fixture, token), [], "a repeated report keeps the first time");
    fixture.proclaim(token, 1, "draining");
    assert_eq!(codes_after(&fixture, 4), [ElectionVacant]);

    fixture.resign(token);
    report_stopping(&fixture, token);
    assert_eq!(codes_after(&fixture, 50), [], "a late report must not concern the next term");
}

#[test]
fn accepting_a_loss_is_not_advised_after_a_restore() {
    let fixture = three_replicas();
    fixture.resign(fixture.token());
    let advises_it = || {
        assert_eq!(codes_after(&fixture, 50), [ElectionVacant]);
        problems(&fixture)[0].remedy.contains("--accept-loss")
    };

    assert!(advises_it());
    fixture.store.restore();
    assert!(!advises_it());
}

#[test]
fn orderly_end_is_a_warning_from_two_minutes_to_a_day_unless_the_work_has_finished() {
    for finished in [false, true] {
        let fixture = election();
        fixture.stand("a", 1);
        fixture.resign_as(ElectionResignRequest { finished, stand_again: false, ..resignation(&fixture) });

        assert_eq!(codes_after(&fixture, 119), []);
        assert_eq!(codes_after(&fixture, 1) == [ElectionStopped], !finished);
        assert_eq!(codes_after(&fixture, 86_400 - 120), []);
    }
}

#[test]
fn stop_of_a_leader_that_was_never_ready_counts_only_after_one_that_has_worked() {
    let fixture = election();
    for (proclaims_when_ready, expected) in
        [(true, &[][..]), (false, &[ElectionStopped]), (true, &[ElectionStopped])]
    {
        fixture.stand_as(CampaignRequest { proclaims_when_ready, ..campaign("a", 1) });
        assert_eq!(codes_after(&fixture, 10), []);
        fixture.withdraw("a", 1);
        assert_eq!(codes_after(&fixture, 120), expected);
    }
}
