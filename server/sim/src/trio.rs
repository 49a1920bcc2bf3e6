//! Runs three healthy members with the server's default timing, each with its own client, and
//! records what they see. Scenarios that must not disturb a cluster use this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenured::ids::Dice;
use tenured::simulation;
use tokio::time::Instant;

use crate::errand;
use crate::journal::{Ask, Told};
use crate::member::{Charter, Death, Desk, Member};
use crate::network::Network;
use crate::time;

pub const MEMBERS: usize = 3;
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_secs(1);
/// Maximum time for a started member to begin to serve.
const START_MS: u64 = 30_000;
/// Maximum time until a leader that was cut off is replaced.
const REPLACED_MS: u64 = 5_000;
/// Pause of a client between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(50);
const TTL_S: i64 = 5;

/// Observations of members and clients.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Terms in which any member knew a leader.
    pub terms: BTreeSet<u64>,
    /// Number of successful requests.
    pub answered: usize,
    /// Requests that were refused or whose result is unknown.
    pub failed: Vec<String>,
    pub slowest: Duration,
}

pub struct Trio {
    pub now_ms: u64,
    pub dice: Dice,
    pub network: Network,
    pub members: Vec<Member>,
    seen: Arc<Mutex<Seen>>,
}

impl Trio {
    /// Starts the members and waits until they serve. The first election is not recorded.
    ///
    /// # Errors
    /// A member did not begin to serve.
    pub fn start(seed: u64, delay_ms: (u64, u64)) -> Result<Trio, String> {
        simulation::begin(seed);
        time::stand_at(0);
        let mut rng = Dice::seeded(seed);

        let network = Network::new(MEMBERS, Dice::seeded(rng.number()));
        for from in 0..MEMBERS {
            for to in 0..MEMBERS {
                network.delay(from, to, delay_ms);
            }
        }

        let config = Charter { heartbeat: HEARTBEAT, election: ELECTION, ..Charter::new(MEMBERS) };
        let members =
            (0..MEMBERS).map(|index| Member::new(index, config.clone(), &network, 1_000_000)).collect();
        let mut trio = Trio { now_ms: 0, dice: rng, network, members, seen: Arc::default() };

        for index in 0..MEMBERS {
            trio.power_on(index);
        }
        trio.until_all_serve()?;
        trio.seen.lock().terms.clear();
        Ok(trio)
    }

    /// Starts a client for each member.
    ///
    /// # Errors
    /// A member does not serve.
    pub fn employ_all(&self) -> Result<(), String> {
        (0..MEMBERS).try_for_each(|index| self.employ(index))
    }

    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    /// Returns the index of the leader if `is_leader` is set, and otherwise that of a follower.
    pub fn one_that_leads(&self, is_leader: bool) -> Result<usize, String> {
        let has_role = |member: &Member| {
            member.desk().is_some_and(|handles| handles.consensus.leadership().borrow().here == is_leader)
        };
        self.members
            .iter()
            .position(has_role)
            .ok_or_else(|| format!("no member with is_leader = {is_leader}"))
    }

    pub fn kill(&mut self, index: usize) {
        self.members[index].die(Death::Killed);
    }

    /// Starts a member that was killed, and a new client for it.
    ///
    /// # Errors
    /// It did not begin to serve.
    pub fn restart(&mut self, index: usize) -> Result<(), String> {
        self.power_on(index);
        self.until_all_serve()?;
        self.employ(index)
    }

    pub fn live(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            time::stand_at(self.now_ms);
            self.network.tick(self.now_ms);

            for member in &mut self.members {
                member.step(self.now_ms);
                let Some(handles) = member.desk() else { continue };
                let leadership = *handles.consensus.leadership().borrow();
                if leadership.leader.is_some() {
                    self.seen.lock().terms.insert(leadership.term);
                }
            }
        }
    }

    pub fn power_on(&mut self, index: usize) {
        let rng = Dice::seeded(self.dice.number());
        self.members[index].start(self.now_ms, rng);
    }

    fn until_all_serve(&mut self) -> Result<(), String> {
        let deadline_ms = self.now_ms + START_MS;
        while !self.members.iter().all(Member::serving) {
            if self.now_ms == deadline_ms {
                return Err(format!("not all members are serving after {START_MS} ms"));
            }
            self.live(1);
        }
        Ok(())
    }

    /// Starts a client for a member. It runs until that member ends.
    pub fn employ(&self, index: usize) -> Result<(), String> {
        self.spawn(index, |handles| work(handles, index, self.seen.clone()))
    }

    /// Runs a task with a member's handles, on its runtime.
    ///
    /// # Errors
    /// The member does not serve.
    pub fn spawn<T>(&self, index: usize, task: impl FnOnce(Desk) -> T) -> Result<(), String>
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let member = &self.members[index];
        let handles = member.desk().ok_or("the member is not running")?;
        member.spawn(task(handles));
        Ok(())
    }

    /// Waits until a member other than `former` leads, and returns it.
    ///
    /// # Errors
    /// No other member is elected in time.
    pub fn another_leads(&mut self, former: usize) -> Result<usize, String> {
        let is_new_leader = |member: &&Member| {
            let is_leader = member.desk().is_some_and(|handles| handles.consensus.leadership().borrow().here);
            is_leader && member.index != former
        };

        for _ in 0..REPLACED_MS {
            if let Some(leader) = self.members.iter().find(is_new_leader) {
                return Ok(leader.index);
            }
            self.live(1);
        }
        Err(format!("no new leader {REPLACED_MS} ms after the leader was disconnected"))
    }
}

/// Writes a key, reads it back and keeps a lease alive, repeatedly.
async fn work(handles: Desk, number: usize, observations: Arc<Mutex<Seen>>) {
    let send = async |request: Ask| {
        let description = format!("{request:?}");
        let started = Instant::now();
        let reply = errand::run(&handles, request).await;

        let mut observations = observations.lock();
        observations.slowest = observations.slowest.max(started.elapsed());
        match &reply {
            Told::Refused(reason) | Told::Unknown(reason) => {
                observations.failed.push(format!("{description}: {reason}"))
            }
            Told::Renewed { ttl_s } if *ttl_s <= 0 => {
                observations.failed.push(format!("{description}: the lease expired"))
            }
            _ => observations.answered += 1,
        }
        reply
    };

    let Told::Granted { lease, .. } = send(Ask::Grant { ttl_s: TTL_S }).await else { return };
    let key = bytes::Bytes::from(format!("client {number}"));
    for round in 0_u64.. {
        let value = bytes::Bytes::copy_from_slice(&round.to_be_bytes());
        send(Ask::Put { key: key.clone(), value: value.clone(), lease }).await;
        let read = send(Ask::Get { key: key.clone(), serializable: false }).await;
        if !matches!(&read, Told::Got { held: Some(entry), .. } if entry.value == value) {
            observations.lock().failed.push(format!("a read after a write returned {read:?}"));
        }

        send(Ask::Renew { lease }).await;
        tokio::time::sleep(PAUSE).await;
    }
}
