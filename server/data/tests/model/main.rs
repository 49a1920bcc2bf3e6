//! A model of an operator's mistakes during a recovery. Each host has a directory, flags and a
//! process; the real `Candidate::decide` and `Seed::found` run on them in every order of queries and
//! writes, with one crash. Then the network heals, and the operator recovers once more.
//!
//! `invariants.rs` has the checks and the limits that they excuse. `lifetime.rs` models clusters
//! whose members and addresses change.

#![allow(clippy::unwrap_used)]

mod invariants;
mod lifetime;
mod world;

use std::collections::HashSet;

use world::{Bug, Directory, Flags, Host, Model, Process, State};

const DIRECTORIES: [Directory; 6] = [
    Directory::Current,
    Directory::Stale,
    Directory::Empty,
    Directory::Backup(0),
    Directory::Backup(1),
    Directory::EarlierAttempt,
];
const FLAGS: [Flags; 4] = [Flags::Usual, Flags::Alone, Flags::Existing, Flags::Forced];
const PROCESSES: [Process; 3] = [Process::Reachable, Process::CutOff, Process::Off];
const HOST_KINDS: usize = DIRECTORIES.len() * FLAGS.len() * PROCESSES.len();
const CASES: usize = HOST_KINDS.pow(3);

/// Returns the case with this number, of which each digit in base `HOST_KINDS` describes a host.
fn case(mut number: usize, hosts: usize) -> State {
    let mut next_digit = |base: usize| {
        let digit = number % base;
        number /= base;
        digit
    };
    let host = |_| {
        let directory = DIRECTORIES[next_digit(DIRECTORIES.len())];
        Host::new(directory, FLAGS[next_digit(FLAGS.len())], PROCESSES[next_digit(PROCESSES.len())])
    };
    State::new((0..hosts).map(host))
}

/// Returns `count` numbers below `limit`. The step is a prime, so all digits vary.
fn sample(count: usize, limit: usize) -> impl Iterator<Item = usize> {
    (0..count).map(move |index| index * 1_000_000_007 % limit)
}

/// Visits all states that can follow from `cases`. Returns their number, or the first violation.
fn explore(model: &mut Model, cases: impl Iterator<Item = State>) -> Result<usize, String> {
    let mut count = 0;
    let mut visited = HashSet::new();
    for case in cases {
        // Later cases share few states with much earlier ones.
        if visited.len() > 10_000_000 {
            visited.clear();
        }

        let mut pending = vec![case];
        while let Some(state) = pending.pop() {
            if visited.insert(state) {
                count += 1;
                pending
                    .extend(model.step(&state).map_err(|error| format!("{error}\n{state}\nfrom\n{case}"))?);
            }
        }
    }
    Ok(count)
}

/// With `TENURE_LONG=1`, the sample has all cases.
#[test]
#[ignore = "takes too long for the default run"]
fn invariants_hold_in_a_sample_of_all_cases() {
    let count = if std::env::var_os("TENURE_LONG").is_some() { CASES } else { 10_000 };
    let cases = sample(count, CASES).map(|number| case(number, 3));

    let states = explore(&mut Model::new(3, None), cases).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(states >= 10 * count, "only {states} states were reached");
}

#[test]
fn invariants_hold_on_random_paths_of_five_hosts() {
    let mut model = Model::new(5, None);
    for number in sample(300, HOST_KINDS.pow(5)) {
        let mut state = case(number, 5);
        let mut random = number;
        for _ in 0..200 {
            let next = model.step(&state).unwrap_or_else(|error| panic!("case {number}: {error}\n{state}"));
            if next.is_empty() {
                break;
            }
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state = next[(random >> 33) % next.len()];
        }
    }
}

#[test]
fn model_finds_each_planted_bug() {
    for (bug, invariant) in [
        (Bug::RepeatedId, "invariant 1: the id"),
        (Bug::IgnoredFingerprint, "invariant 1: two histories"),
        (Bug::QueriesOnlyFlags, "invariant 3"),
        (Bug::KeptAuthRevision, "invariant 5: the auth revision"),
    ] {
        let cases = sample(CASES, CASES).map(|number| case(number, 3));
        let violation = explore(&mut Model::new(3, Some(bug)), cases).expect_err("the bug went unnoticed");
        assert!(violation.starts_with(invariant), "{bug:?}: {violation}");
    }
}
