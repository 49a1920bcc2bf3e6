//! Runs the golden scripts in recipes/tests/scripts/, which tell the rules of locks and elections.
//! The README there describes their language. The runner knows no rule: it calls the recipes, and
//! prints the changes of their keys and the messages that clients receive.

mod elections;
mod inbox;
mod locks;
mod runner;
mod sessions;
mod transitions;

use std::path::{Path, PathBuf};

use tenure_harness::script::scripts;
use tenure_recipes::planted::{self, Bug};

use runner::Script;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")
}

#[test]
fn scripts_match_golden_files() {
    let scripts = scripts(&folder());
    assert!(scripts.len() > 50, "only {} scripts in {}", scripts.len(), folder().display());

    let mut failures = Vec::new();
    for (name, _) in &scripts {
        match std::panic::catch_unwind(|| goldenscript::run(&mut Script::new(), folder().join(name))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failures.push(format!("{name} differs: {error}")),
            Err(_) => failures.push(format!("{name} differs: see above")),
        }
    }
    assert!(failures.is_empty(), "{} scripts failed:\n{}", failures.len(), failures.join("\n"));
}

/// Returns whether a script runs to its end with the output that its file has.
fn is_reproduced(name: &str, bug: Option<Bug>) -> bool {
    let golden = std::fs::read_to_string(folder().join(name)).unwrap();

    // A bug stays selected until its thread ends.
    let run = std::thread::spawn(move || {
        bug.into_iter().for_each(planted::select);
        goldenscript::generate(&mut Script::new(), &golden).is_ok_and(|output| output == golden)
    });
    run.join().unwrap_or(false)
}

#[test]
fn planted_bugs_change_the_output_of_a_script() {
    for (bug, name) in [
        (Bug::StalePosition, "1_queues/waiters_are_granted_in_order_of_arrival"),
        (Bug::EqualTokens, "1_queues/readers_share_but_do_not_overtake_a_writer"),
        (Bug::ForgottenLock, "2_tokens/expired_holder_is_succeeded_by_the_first_waiter"),
        (Bug::LeakedSlot, "2_tokens/ended_acquisition_cannot_start_again"),
        (Bug::WorstCandidate, "3_elections/candidates_are_elected_in_order_of_arrival"),
        (Bug::ForgottenElection, "3_elections/expired_leader_is_replaced"),
        (Bug::NoBarrier, "4_revocation/successor_waits_for_a_deposed_leader"),
        (Bug::SilentRenewal, "4_revocation/renewal_that_cannot_tell_of_a_revocation_is_refused"),
        (Bug::OldReport, "7_quorum/only_reports_for_this_vacancy_count"),
        (Bug::PriorityFirst, "7_quorum/greatest_final_rank_of_a_quorum_wins"),
        (Bug::DoubleReport, "7_quorum/restarted_replica_counts_once"),
        (Bug::AnyReplica, "7_quorum/unlisted_candidate_neither_counts_nor_leads"),
    ] {
        assert!(is_reproduced(name, None), "{name} fails without a planted bug");
        assert!(!is_reproduced(name, Some(bug)), "{name} does not show {bug:?}");
    }
}

#[test]
fn mistakes_in_a_script_are_rejected() {
    for (command, expected) in [
        ("sleep 1", "unknown command"),
        ("ann: break ann x", "unknown command"),
        ("operator: acquire x", "unknown command"),
        ("bob: acquire x", "\"bob\" has not opened a session"),
        ("ann: acquire x dealy=5", "unexpected argument \"dealy\""),
        ("ann: campaign first", "unexpected argument \"first\""),
        ("ann: release x", "ann has had no such token"),
    ] {
        let script = format!("open ann\n{command}\n---\n");
        let error = goldenscript::generate(&mut Script::new(), &script).unwrap_err();
        assert!(error.to_string().contains(expected), "{command}: {error}");
    }
}
