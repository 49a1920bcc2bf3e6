//! Replaces the cluster behind the endpoints of running election loops: by a recreated one, by the original,
//! by a recovery, and by the majority that the recovery has replaced. No two loops may work at once, none may
//! lead in a cluster that it knows to be replaced, and none may wait for ever.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_client::{Term, WRONG_CLUSTER};
use tenure_data::ids::ClusterId;
use tenure_harness::history::{Outcome, Request};
use tenured::runtime::ids::Rng;

use crate::applications::{Context, Host};
use crate::cluster::{Cluster, EXACT_RATE_PPM, MEMBERS};
use crate::execute;
use crate::journal::Journal;
use crate::member::{ClusterConfig, CrashKind, Member};
use crate::network::HEALTHY_DELAY_MS;

const HOSTS: usize = 2;
const TTL: Duration = Duration::from_secs(5);
/// Time limit for a start or a move, in simulated milliseconds.
const TIMEOUT_MS: u64 = 40_000;
/// Time after which the loops end, if all endpoints lead to a replaced cluster.
const STRANDED_MS: u64 = 60_000;
/// The key in which each cluster has its name.
const NAME: &str = "name";

/// What the loops have done.
#[derive(Default)]
struct Activity {
    /// The name of the cluster of each term so far.
    terms: Vec<Bytes>,
    working: usize,
    has_overlapped: bool,
    /// The reason of each error that has ended a loop.
    ends: Vec<String>,
}

struct Run {
    cluster: Cluster,
    hosts: Vec<Host>,
    /// The stopped members, by the name of their cluster and their address.
    shelf: BTreeMap<(&'static str, usize), Member>,
    /// The cluster at each address.
    names: [&'static str; MEMBERS],
    activity: Arc<Mutex<Activity>>,
}

impl Run {
    fn new(seed: u64) -> Result<Run, String> {
        let config = ClusterConfig { is_complete: true, hosts: HOSTS, ..ClusterConfig::new(MEMBERS) };
        let mut cluster = Cluster::start_with(seed, HEALTHY_DELAY_MS, config)?;
        let mut host = |index| {
            let rng = Rng::seeded(cluster.rng.next_u64());
            Host::new(index, MEMBERS, &cluster.network, &Journal::default(), Arc::default(), rng)
        };
        let hosts = (0..HOSTS).map(&mut host).collect();

        let names = ["original"; MEMBERS];
        let mut run = Run { cluster, hosts, shelf: BTreeMap::new(), names, activity: Arc::default() };
        run.store_name(0)?;
        for host in &mut run.hosts {
            let activity = run.activity.clone();
            host.start(run.cluster.now_ms, |context| stand(context, activity));
        }
        Ok(run)
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.cluster.advance(1);
            self.hosts.iter_mut().for_each(|host| host.step(self.cluster.now_ms));
        }
    }

    fn wait_for(&mut self, what: &str, limit_ms: u64, is_done: impl Fn(&Run) -> bool) -> Result<(), String> {
        let found = (0..limit_ms).any(|_| {
            self.advance(1);
            is_done(self)
        });
        if found { Ok(()) } else { Err(format!("timed out waiting for {what}")) }
    }

    fn store_name(&mut self, address: usize) -> Result<(), String> {
        let (sender, stored) = mpsc::sync_channel(1);
        let put = Request::Put { key: NAME.into(), value: self.names[address].into(), lease: 0 };
        self.cluster.spawn(address, |handles| async move {
            while !matches!(execute::run(&handles, put.clone()).await, Outcome::Done(..)) {}
            let _ = sender.send(());
        })?;
        self.wait_for("a write", TIMEOUT_MS, |_| stored.try_recv().is_ok())
    }

    /// Prepares the members of a new cluster, at the first `size` addresses.
    fn found(&mut self, name: &'static str, id: u64, size: usize, replaces: Vec<u64>) {
        let config =
            ClusterConfig { cluster: ClusterId(id), replaces, is_complete: true, ..ClusterConfig::new(size) };
        for address in 0..size {
            let member = Member::new(address, config.clone(), &self.cluster.network, EXACT_RATE_PPM);
            self.shelf.insert((name, address), member);
        }
    }

    fn stop(&mut self, addresses: &[usize]) {
        for &address in addresses {
            let seed = self.cluster.rng.next_u64();
            let kind = if seed.is_multiple_of(2) { CrashKind::Killed } else { CrashKind::PowerCut { seed } };
            self.cluster.members[address].crash(kind);
        }
    }

    /// Starts the members of a cluster at stopped addresses, at random intervals.
    fn start(&mut self, name: &'static str, addresses: &[usize]) -> Result<(), String> {
        for &address in addresses {
            if let Some(member) = self.shelf.remove(&(name, address)) {
                let former = std::mem::replace(&mut self.cluster.members[address], member);
                self.shelf.insert((std::mem::replace(&mut self.names[address], name), address), former);
            }
            let delay_ms = self.cluster.rng.below(1_500);
            self.advance(delay_ms);
            self.cluster.power_on(address);
        }

        let all_serve = |run: &Run| addresses.iter().all(|address| run.cluster.members[*address].serving());
        self.wait_for("the members to serve", TIMEOUT_MS, all_serve)?;
        self.store_name(addresses[0])
    }

    fn wait_for_term(&mut self, name: &str) -> Result<(), String> {
        let leads = |run: &Run| run.activity.lock().terms.last().is_some_and(|last| last == name);
        self.wait_for(&format!("a term in the {name} cluster"), TIMEOUT_MS, leads)
    }
}

async fn stand(context: Context, activity: Arc<Mutex<Activity>>) {
    let candidate = context.client.election("db").candidate(format!("host-{}", context.index)).ttl(TTL);
    let result = candidate.run_until(pending(), |term| lead(term, activity.clone())).await;
    activity.lock().ends.extend(result.err().map(|error| error.reason().to_owned()));
}

async fn lead(term: Term, activity: Arc<Mutex<Activity>>) {
    let _working = Working::begin(activity.clone());
    // The session's client reads only in the cluster of the term.
    while let Ok(found) = term.session().client().kv().get(NAME).await {
        if let Some(pair) = found.first() {
            activity.lock().terms.push(pair.value.clone());
            term.lost().await;
            return;
        }
    }
}

/// Counts a loop as working until it is dropped.
struct Working(Arc<Mutex<Activity>>);

impl Working {
    fn begin(activity: Arc<Mutex<Activity>>) -> Working {
        {
            let mut activity = activity.lock();
            activity.working += 1;
            activity.has_overlapped |= activity.working > 1;
        }
        Working(activity)
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.lock().working -= 1;
    }
}

/// With `is_declared`, the recovered cluster says which one it replaces.
fn simulate(seed: u64, is_declared: bool) -> Result<(), String> {
    const ALL: [usize; MEMBERS] = [0, 1, 2];
    let original = ClusterConfig::new(MEMBERS).cluster.0;
    let mut run = Run::new(seed)?;
    run.wait_for_term("original")?;

    run.found("recreated", 0xc2, MEMBERS, Vec::new());
    for name in ["recreated", "original"] {
        run.stop(&ALL);
        run.start(name, &ALL)?;
        run.wait_for_term(name)?;
        // The standby may notice the change a pause later than the leader, and then waits its own TTL.
        run.advance(3 * TTL.as_millis() as u64);
    }

    // A recovery lets former holders stop before it serves. Two endpoints stay silent.
    run.stop(&ALL);
    run.advance(TTL.as_millis() as u64);
    run.found("recovered", 0xc3, 1, if is_declared { vec![original] } else { Vec::new() });
    run.start("recovered", &[0])?;
    run.wait_for_term("recovered")?;
    run.advance(2 * TTL.as_millis() as u64);

    run.start("original", &[1, 2])?;
    run.stop(&[0]);
    run.advance(2 * TTL.as_millis() as u64);
    run.start("original", &[0])?;
    let have_ended = |run: &Run| run.activity.lock().ends.len() == HOSTS;
    run.wait_for("the loops to end", STRANDED_MS + TIMEOUT_MS, have_ended)?;

    let activity = run.activity.lock();
    let last = activity.terms.last().cloned().unwrap_or_default();
    if activity.has_overlapped || last != "recovered" || activity.ends.iter().any(|end| end != WRONG_CLUSTER)
    {
        let Activity { terms, has_overlapped, ends, .. } = &*activity;
        return Err(format!("terms in {terms:?}, overlapping: {has_overlapped}, ends: {ends:?}"));
    }
    Ok(())
}

/// Runs on a thread of its own, because libraries keep state per thread.
fn simulate_apart(seed: u64, is_declared: bool) -> Result<(), String> {
    thread::spawn(move || simulate(seed, is_declared)).join().expect("the simulation must not panic")
}

#[test]
fn loops_follow_recreated_and_recovered_clusters_but_end_at_a_replaced_one() {
    for seed in 1..=tenure_harness::size(1, 4) {
        assert_eq!(simulate_apart(seed, true), Ok(()), "seed {seed}");
    }
}

#[test]
fn silent_endpoints_keep_loops_from_a_cluster_that_replaces_none() {
    let outcome = simulate_apart(1, false);
    assert_eq!(outcome, Err("timed out waiting for a term in the recovered cluster".to_owned()));
}
