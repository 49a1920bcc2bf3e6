//! Runs real servers through real faults: the cluster is killed, stopped, partitioned, slowed,
//! given full disks and wrong clocks, while clients put, swap, read, watch and hold leases.
//!
//! Afterwards all responses are checked against the final history: no acknowledged write is lost,
//! no write happens twice, no read is stale, no watch misses an event, no lease ends early, no
//! header goes back, and all members agree. README.md has the commands and the results.

#![allow(clippy::unwrap_used)]

mod caller;
mod campaign;
mod cluster;
mod fault;
mod health;
mod load;
mod network;
mod planted;
mod probe;
mod slow_links;
mod space;
mod volume;

use std::time::{Duration, Instant};

use campaign::{Plan, Report};
use cluster::ClusterConfig;
use fault::Fault;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tenure_harness::Launch;

/// Tests run one at a time: two clusters at once would slow each other down.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn guarantees_hold_under_all_faults() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let seed = tenure_harness::seed();
    let sizes = sizes();
    let duration = min_duration();
    eprintln!("TENURE_SEED={seed} TENURE_MEMBERS={sizes:?}");

    let started = Instant::now();
    let mut findings = 0;
    let mut episodes = 0;
    for (number, members) in sizes.iter().copied().cycle().enumerate() {
        if number >= sizes.len() && started.elapsed() >= duration {
            break;
        }

        let seed = seed.wrapping_add(number as u64);
        let plan = plan(members, seed);
        eprintln!("campaign {number}: {members} members, seed {seed}");
        let report = campaign::run(&plan).await;
        episodes += report.faults_injected;
        findings += print_findings(&report);
    }

    eprintln!("{episodes} episodes, {findings} findings");
    assert_eq!(findings, 0, "guarantees were violated; see above. TENURE_SEED={seed}");
}

/// Returns the minimum duration of the test from `TENURE_SECONDS`. Once every cluster size has had
/// its campaign, further ones with new seeds follow until this time has passed.
fn min_duration() -> Duration {
    let seconds = std::env::var("TENURE_SECONDS").ok();
    Duration::from_secs(seconds.map_or(0, |text| text.parse().expect("TENURE_SECONDS is a number")))
}

/// Returns the cluster sizes, with one campaign for each.
fn sizes() -> Vec<usize> {
    match std::env::var("TENURE_MEMBERS") {
        Ok(text) => text.split(',').map(|size| size.parse().expect("TENURE_MEMBERS is like 3,5")).collect(),
        Err(_) if tenure_harness::long() => vec![3, 5, 3, 5],
        Err(_) => vec![3],
    }
}

/// Returns the plan of one campaign: the faults that `TENURE_FAULTS` names, or else those
/// of the long or short form in random order.
fn plan(members: usize, seed: u64) -> Plan {
    let mut faults = match std::env::var("TENURE_FAULTS") {
        Ok(names) => names.split(',').map(parse_fault).collect(),
        Err(_) if tenure_harness::long() => fault::ALL.to_vec(),
        Err(_) => SHORT_FAULTS.to_vec(),
    };
    if std::env::var_os("TENURE_FAULTS").is_none() {
        faults.retain(|fault| fault.applies_to(members));
        faults.shuffle(&mut StdRng::seed_from_u64(seed));
    }

    let config = ClusterConfig { program: Launch::program_under_test(), members, environment: Vec::new() };
    let duration = Duration::from_millis(if tenure_harness::long() { 6_000 } else { 3_000 });
    Plan { config, seed, faults, fault_duration: duration }
}

/// One fault of each family, for everyday runs.
const SHORT_FAULTS: &[Fault] = &[
    Fault::KillLeader,
    Fault::KillAll,
    Fault::KillMajority,
    Fault::PauseLeader,
    Fault::CutLeader,
    Fault::DeafLeader,
    Fault::Loss,
    Fault::StallDisk,
    Fault::FullDisk,
    Fault::ClockAhead,
];

fn parse_fault(name: &str) -> Fault {
    let known = fault::ALL.iter().find(|fault| format!("{fault:?}") == name);
    *known
        .unwrap_or_else(|| panic!("unknown fault {name} in TENURE_FAULTS; expected one of {:?}", fault::ALL))
}

/// Prints the findings and returns their number.
fn print_findings(report: &Report) -> usize {
    for finding in report.verdict.findings.iter().take(20) {
        eprintln!("  FOUND {finding}");
    }
    report.verdict.findings.len()
}
