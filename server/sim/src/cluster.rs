//! Runs three healthy members with the server's default timing, each with its own client, and
//! records what they see. Scenarios that must not disturb a cluster use this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_harness::history::{Outcome, Request, Response};
use tenured::runtime::ids::Rng;
use tenured::runtime::simulation;
use tokio::time::Instant;

use crate::member::{ClusterConfig, CrashKind, Member, MemberHandles};
use crate::network::Network;
use crate::{execute, system};

pub const MEMBERS: usize = 3;
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_secs(1);
/// Maximum time for a started member to begin to serve.
const START_TIMEOUT_MS: u64 = 30_000;
/// Maximum time until a leader that was cut off is replaced.
const FAILOVER_TIMEOUT_MS: u64 = 5_000;
/// Pause of a client between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(50);
/// Rate of a clock without drift.
pub const EXACT_RATE_PPM: u64 = 1_000_000;
const TTL_S: i64 = 5;

/// Observations of members and clients.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// Terms in which any member knew a leader.
    pub terms: BTreeSet<u64>,
    /// Number of successful requests.
    pub succeeded: usize,
    /// Requests that were refused or whose result is unknown.
    pub failed: Vec<String>,
    pub slowest: Duration,
}

/// A cluster of three members that a scenario controls step by step.
pub struct Cluster {
    pub now_ms: u64,
    pub rng: Rng,
    pub network: Network,
    pub members: Vec<Member>,
    observations: Arc<Mutex<Observations>>,
}

impl Cluster {
    /// Starts the members and waits until they serve. `delay_ms` is the minimum and maximum delay
    /// of every link. The first election is not recorded.
    ///
    /// # Errors
    /// A member did not begin to serve.
    pub fn start(seed: u64, delay_ms: (u64, u64)) -> Result<Cluster, String> {
        Cluster::start_with(seed, delay_ms, ClusterConfig::new(MEMBERS))
    }

    /// Like [`Cluster::start`], with the settings in `config` other than the timing.
    pub fn start_with(seed: u64, delay_ms: (u64, u64), config: ClusterConfig) -> Result<Cluster, String> {
        simulation::begin(seed);
        system::set_now(0);
        let mut rng = Rng::seeded(seed);

        let network = Network::new(MEMBERS + config.hosts, Rng::seeded(rng.next_u64()));
        for from in 0..MEMBERS {
            for to in 0..MEMBERS {
                network.delay(from, to, delay_ms);
            }
        }

        let config = ClusterConfig { heartbeat: HEARTBEAT, election: ELECTION, ..config };
        let members =
            (0..MEMBERS).map(|index| Member::new(index, config.clone(), &network, EXACT_RATE_PPM)).collect();
        let mut cluster = Cluster { now_ms: 0, rng, network, members, observations: Arc::default() };

        for index in 0..MEMBERS {
            cluster.power_on(index);
        }
        cluster.wait_until_serving()?;
        cluster.observations.lock().terms.clear();
        Ok(cluster)
    }

    /// Starts a client for each member.
    ///
    /// # Errors
    /// A member does not serve.
    pub fn start_clients(&self) -> Result<(), String> {
        (0..MEMBERS).try_for_each(|index| self.start_client(index))
    }

    pub fn observations(&self) -> Observations {
        self.observations.lock().clone()
    }

    /// Returns the index of the first member that considers itself the leader.
    pub fn leader(&self) -> Result<usize, String> {
        self.members.iter().position(Member::is_leader).ok_or_else(|| "the cluster has no leader".to_owned())
    }

    /// Returns the index of the first running member that is not the leader.
    pub fn follower(&self) -> Result<usize, String> {
        let is_follower = |member: &Member| member.handles().is_some() && !member.is_leader();
        self.members.iter().position(is_follower).ok_or_else(|| "the cluster has no follower".to_owned())
    }

    pub fn kill(&mut self, index: usize) {
        self.members[index].crash(CrashKind::Killed);
    }

    /// Starts a member that was killed, and a new client for it.
    ///
    /// # Errors
    /// A member did not begin to serve.
    pub fn restart(&mut self, index: usize) -> Result<(), String> {
        self.power_on(index);
        self.wait_until_serving()?;
        self.start_client(index)
    }

    /// Runs the cluster for `ms` simulated milliseconds, and records the terms that have a leader.
    pub fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            system::set_now(self.now_ms);
            self.network.tick(self.now_ms);

            for member in &mut self.members {
                member.step(self.now_ms);
                let leadership = member.with_handles(|handles| *handles.consensus.leadership().borrow());
                if let Some(leadership) = leadership.filter(|leadership| leadership.leader.is_some()) {
                    self.observations.lock().terms.insert(leadership.term);
                }
            }
        }
    }

    pub fn power_on(&mut self, index: usize) {
        let rng = Rng::seeded(self.rng.next_u64());
        self.members[index].start(self.now_ms, rng);
    }

    fn wait_until_serving(&mut self) -> Result<(), String> {
        let deadline_ms = self.now_ms + START_TIMEOUT_MS;
        while !self.members.iter().all(Member::serving) {
            if self.now_ms == deadline_ms {
                return Err(format!("not all members are serving after {START_TIMEOUT_MS} ms"));
            }
            self.advance(1);
        }
        Ok(())
    }

    /// Starts a client on a member's runtime. The client runs until the member exits.
    pub fn start_client(&self, index: usize) -> Result<(), String> {
        self.spawn(index, |handles| run_client(handles, index, self.observations.clone()))
    }

    /// Runs a task with a member's handles, on its runtime.
    ///
    /// # Errors
    /// The member does not serve.
    pub fn spawn<T>(&self, index: usize, task: impl FnOnce(MemberHandles) -> T) -> Result<(), String>
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let member = &self.members[index];
        let handles = member.handles().ok_or("the member is not running")?;
        member.spawn(task(handles));
        Ok(())
    }

    /// Waits until a member other than `former` leads, and returns it.
    ///
    /// # Errors
    /// No other member is elected in time.
    pub fn wait_for_new_leader(&mut self, former: usize) -> Result<usize, String> {
        let is_new_leader = |member: &&Member| member.is_leader() && member.index != former;

        for _ in 0..FAILOVER_TIMEOUT_MS {
            if let Some(leader) = self.members.iter().find(is_new_leader) {
                return Ok(leader.index);
            }
            self.advance(1);
        }
        Err(format!("no new leader {FAILOVER_TIMEOUT_MS} ms after the leader was disconnected"))
    }
}

/// Writes a key, reads it back and keeps a lease alive, repeatedly. Records each request's outcome
/// in `observations`. Returns only if the lease is not granted.
async fn run_client(handles: MemberHandles, number: usize, observations: Arc<Mutex<Observations>>) {
    let send = async |request: Request| {
        let description = format!("{request:?}");
        let started = Instant::now();
        let outcome = execute::run(&handles, request).await;

        let mut observations = observations.lock();
        observations.slowest = observations.slowest.max(started.elapsed());
        match &outcome {
            Outcome::Refused(reason) | Outcome::Unknown(reason) => {
                observations.failed.push(format!("{description}: {reason}"))
            }
            Outcome::Done(_, Response::Renewed { ttl_s }) if *ttl_s <= 0 => {
                observations.failed.push(format!("{description}: the lease expired"))
            }
            _ => observations.succeeded += 1,
        }
        outcome
    };

    let grant = Request::Grant { lease: 0, ttl_s: TTL_S };
    let Outcome::Done(_, Response::Granted { lease, .. }) = send(grant).await else { return };
    let key = bytes::Bytes::from(format!("client {number}"));
    for round in 0..u64::MAX {
        let value = bytes::Bytes::copy_from_slice(&round.to_be_bytes());
        send(Request::Put { key: key.clone(), value: value.clone(), lease }).await;
        let read = send(Request::Get { key: key.clone(), serializable: false }).await;
        if !matches!(&read, Outcome::Done(_, Response::Got(Some(kv))) if kv.value == value) {
            observations.lock().failed.push(format!("a read after a write returned {read:?}"));
        }

        send(Request::Renew { lease }).await;
        tokio::time::sleep(PAUSE).await;
    }
}
