//! Tests that locks with guards protect data. Holders read a set under a lock, pause, and write it
//! back with the guard. The holders are separate processes that are stopped for longer than their
//! sessions last, killed, and cut off from the members. Meanwhile the members are killed, stopped,
//! cut off and given wrong clocks.
//!
//! A lease cannot prevent two clients from believing that they hold the same lock. The guard makes
//! the outdated belief harmless, so no element whose write was acknowledged may be missing. Without
//! the guard elements must get lost, otherwise the test proves nothing.
//!
//! The short form takes half a minute. `TENURE_LONG=1` runs for half an hour, or for
//! `TENURE_SECONDS`.

mod checker;
mod holder;
mod holders;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_proto::etcdserverpb::{CompactionRequest, RangeRequest};
use tokio::time::{sleep, timeout};

use crate::caller::connect;
use crate::cluster::{Cluster, ClusterConfig, Facility};
use crate::fault::Fault;
use crate::probe::{leader, wait_until_all_serve};
use crate::{ONE_AT_A_TIME, fault};
use checker::{Verdict, check_sets};
use holders::Holders;
use tenure_harness::Launch;

const MEMBERS: usize = 3;
const HOLDERS: usize = 6;
/// Number of sets, each with its own lock. Several are needed so that work continues while the
/// holder of one lock is stopped.
const SETS: usize = 3;
/// Pause between two faults.
const PAUSE_BETWEEN_FAULTS: Duration = Duration::from_millis(700);
/// Duration of a fault. It is longer than a session, so that a holder that is cut off loses its
/// session.
const FAULT_DURATION: Duration = Duration::from_millis(3_500);
/// Time limit for a single request to a cluster without faults.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn no_acknowledged_element_is_lost_with_the_guard() {
    // The holders are child processes that run this test again.
    match std::env::var(holder::CONFIG_VARIABLE) {
        Ok(config) => holder::run(&config).await,
        Err(_) => assert_guard_protects(&[]).await,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
async fn guard_protects_through_partitions_and_clock_jumps() {
    assert_guard_protects(&[Facility::Network, Facility::Clocks]).await;
}

async fn assert_guard_protects(facilities: &[Facility]) {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    // Repeats the run until the guard has refused at least one write.
    for _ in 0..3 {
        let verdict = run(true, test_duration(), facilities).await;
        assert!(verdict.lost.is_empty(), "acknowledged elements are missing: {:?}", verdict.lost);
        assert!(verdict.violations.is_empty(), "{:#?}", verdict.violations);
        if verdict.acknowledged > 0 && verdict.refused > 0 {
            return;
        }
    }
    panic!("no run had both an acknowledged write and one that the guard refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn writes_are_lost_without_fencing_guard() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    // Repeats the run until an element is lost because a holder wrote too late.
    for _ in 0..5 {
        if !run(false, Duration::from_secs(15), &[]).await.lost.is_empty() {
            return;
        }
    }
    panic!("no element was lost without the guard, so the guarded test proves nothing");
}

fn test_duration() -> Duration {
    let seconds = std::env::var("TENURE_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(if tenure_harness::long() { 1_800 } else { 25 }))
}

/// Lets holders add elements for `duration` while they and the members are disturbed, then compares
/// the sets with the holders' journals.
async fn run(guarded: bool, duration: Duration, facilities: &[Facility]) -> Verdict {
    let seed = tenure_harness::seed();
    eprintln!("TENURE_SEED={seed}, {} the guard, for {duration:?}", if guarded { "with" } else { "without" });

    let mut rng = StdRng::seed_from_u64(seed);
    let program = Launch::program_under_test();
    let config = ClusterConfig { program, members: MEMBERS, extra_hosts: HOLDERS, environment: Vec::new() };
    let mut cluster = Cluster::start(&config, facilities);
    wait_until_all_serve(&mut cluster).await.unwrap_or_else(|finding| panic!("before any fault: {finding}"));

    let holders = Holders::start(&cluster, guarded, seed);
    let stop = Arc::new(AtomicBool::new(false));
    let disturber = tokio::spawn(holders.disturb(stop.clone(), StdRng::seed_from_u64(!seed)));
    disturb_members(&mut cluster, facilities, &mut rng, seed, Instant::now() + duration).await;
    stop.store(true, Ordering::Relaxed);
    let (entries, disturbances) = disturber.await.unwrap().finish().await;
    eprintln!("  {disturbances}");

    let mut sets = Vec::new();
    for set in 0..SETS {
        sets.push(read_set(&cluster, set).await);
    }
    let verdict = check_sets(&entries, &sets, guarded);
    eprintln!("  {verdict}");
    if guarded && !(verdict.lost.is_empty() && verdict.violations.is_empty()) {
        cluster.keep_logs(seed);
    }
    verdict
}

/// Injects all faults that `facilities` allow in random order until `deadline`. Holders may be cut
/// off during each fault as well.
async fn disturb_members(
    cluster: &mut Cluster,
    facilities: &[Facility],
    rng: &mut StdRng,
    seed: u64,
    deadline: Instant,
) {
    let endpoints = cluster.endpoints();
    let mut remaining = Vec::new();
    let mut injected = 0;
    let possible: Vec<Fault> = fault::ALL
        .iter()
        .copied()
        .filter(|fault| fault.needs().iter().all(|facility| facilities.contains(facility)))
        .collect();

    while Instant::now() < deadline {
        if remaining.is_empty() {
            remaining.clone_from(&possible);
            remaining.shuffle(rng);
        }
        let fault = remaining.pop().expect("kill faults need no facility");

        sleep(PAUSE_BETWEEN_FAULTS).await;
        let leader = leader(&endpoints).await.unwrap_or(0);
        let cut = cut_holders(cluster, leader, rng);
        let description = fault.inject(cluster, leader, FAULT_DURATION, rng).await;

        if let Some(network) = &mut cluster.network {
            network.heal();
        }
        cluster.restart_stopped();
        injected += 1;
        eprintln!("  {injected}: {fault:?}: {description}{cut}");

        if let Err(finding) = wait_until_all_serve(cluster).await {
            cluster.keep_logs(seed);
            panic!("after {fault:?} {finding}");
        }
        compact(&endpoints[rng.random_range(0..MEMBERS)]).await;
    }
}

/// In most cases, cuts one holder off from all members and another from the leader, until the
/// network is healed.
fn cut_holders(cluster: &mut Cluster, leader: usize, rng: &mut StdRng) -> String {
    let Some(network) = &mut cluster.network else { return String::new() };
    if rng.random_bool(0.3) {
        return String::new();
    }

    let isolated = MEMBERS + rng.random_range(0..HOLDERS);
    for member in 0..MEMBERS {
        network.cut(isolated, member);
    }
    let other = MEMBERS + rng.random_range(0..HOLDERS);
    network.cut(other, leader);
    format!("; holder {} cut off, holder {} from the leader", isolated - MEMBERS, other - MEMBERS)
}

/// Compacts the history. Each old version of a set is as long as the set, and none is needed.
async fn compact(endpoint: &str) {
    let Some(channel) = connect(endpoint).await else { return };
    let mut kv = KvClient::new(channel);
    let request = RangeRequest { key: holder::key(0).into(), count_only: true, ..RangeRequest::default() };
    let Ok(Ok(response)) = timeout(RESPONSE_TIMEOUT, kv.range(request)).await else { return };
    let revision = response.into_inner().header.unwrap_or_default().revision;

    // An error or a timeout is harmless, for example if the revision was already compacted.
    let _ = timeout(RESPONSE_TIMEOUT, kv.compact(CompactionRequest { revision, physical: false })).await;
}

async fn read_set(cluster: &Cluster, set: usize) -> BTreeSet<String> {
    let channel = connect(&cluster.members[0].server.endpoint()).await.expect("the member is serving");
    let request = RangeRequest { key: holder::key(set).into(), ..RangeRequest::default() };
    let response = timeout(RESPONSE_TIMEOUT, KvClient::new(channel).range(request))
        .await
        .expect("the member is serving");

    let kvs = response.unwrap().into_inner().kvs;
    let text = kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}
