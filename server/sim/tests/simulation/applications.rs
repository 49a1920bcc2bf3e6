//! Runs a few seeds with applications, and tests that each invariant of locks, elections, jobs and the
//! registry finds a bug that was planted in the server.

use tenure_recipes::planted::Bug;
use tenure_sim::{Plan, Planted};

use crate::seeds::run;

fn plan(seed: u64, members: usize, faults_ms: u64) -> Plan {
    Plan {
        seed,
        members,
        faults_ms,
        has_applications: true,
        has_lasting_faults: false,
        planted: None,
        on_event: None,
    }
}

fn assert_invariants_hold(plan: Plan) {
    let command = plan.repro_command();
    let report = run(plan).unwrap_or_else(|violation| panic!("{violation}\n  {command}"));
    assert!(report.grants > 20, "too few grants: {report:?}\n  {command}");
}

#[test]
fn applications_keep_invariants_on_one_member() {
    assert_invariants_hold(plan(1, 1, 5_000));
}

#[test]
#[ignore = "takes too long for the default run"]
fn applications_keep_invariants_on_three_members() {
    assert_invariants_hold(plan(2, 3, 10_000));
}

mod planted {
    use super::*;

    const SEEDS_MAX: u64 = 50;

    #[track_caller]
    fn assert_found(bug: Bug, invariant: &str) {
        let finds = |seed: u64| {
            let plan = Plan { planted: Some(Planted::Recipe(bug)), ..plan(seed, 1, 8_000) };
            run(plan).is_err_and(|violation| violation.invariant == invariant)
        };
        assert!((1..=SEEDS_MAX).any(finds), "\"{invariant}\" has missed {bug:?}");
    }

    #[test]
    #[ignore = "takes too long for the default run"]
    fn late_connections_are_detected() {
        let finds = |seed: u64| {
            let planted = Some(Planted::Recipe(Bug::LateConnections));
            let plan =
                Plan { planted, has_applications: false, has_lasting_faults: true, ..plan(seed, 3, 1_000) };
            run(plan).is_err_and(|violation| violation.message.contains("make progress under lasting faults"))
        };
        assert!((1..=SEEDS_MAX).any(finds));
    }

    macro_rules! planted_bugs {
        ($($test:ident: $bug:ident => $invariant:literal,)*) => {$(
            #[test]
            #[ignore = "takes too long for the default run"]
            fn $test() {
                assert_found(Bug::$bug, $invariant);
            }
        )*};
    }

    planted_bugs! {
        missing_barrier_is_detected: NoBarrier => "conflicting grants are never active together",
        silent_renewal_is_detected: SilentRenewal => "conflicting grants are never active together",
        equal_tokens_are_detected: EqualTokens => "tokens grow, and identify one grant",
        lax_guard_is_detected: LaxGuard => "a guard holds exactly as long as its grant",
        stale_position_is_detected: StalePosition => "queues keep their order",
        worst_candidate_is_detected: WorstCandidate => "the best eligible candidate wins",
        unasked_candidates_are_detected: UnaskedCandidates => "a leader is moved only after enough candidates have answered",
        unchecked_slot_is_detected: UncheckedSlot => "a slot starts at most once",
        early_cursor_is_detected: EarlyCursor => "the history matches what happened, or shows a gap",
        forgotten_lock_is_detected: ForgottenLock => "every waiter is served",
        forgotten_election_is_detected: ForgottenElection => "every election has a leader",
        forgotten_instance_is_detected: ForgottenInstance => "exactly the live instances are routable",
        leaked_slot_is_detected: LeakedSlot => "nothing of a dead client remains",
        quorum_without_replicas_is_detected: AnyReplica => "no elected leader lacks an acknowledged commit",
        old_report_is_detected: OldReport => "no elected leader lacks an acknowledged commit",
        priority_before_rank_is_detected: PriorityFirst => "no elected leader lacks an acknowledged commit",
        forgotten_failures_are_detected: ForgottenFailures => "the problems are what is broken",
        hidden_vacancy_is_detected: HiddenVacancy => "the problems are what is broken",
    }
}
