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
    /// Starts the members and waits until they serve. The first election does not count as seen.
    ///
    /// # Errors
    /// A member did not begin to serve.
    pub fn start(seed: u64, delay_ms: (u64, u64)) -> Result<Trio, String> {
        simulation::begin(seed);
        time::stand_at(0);
        let mut dice = Dice::seeded(seed);
        let network = Network::new(MEMBERS, Dice::seeded(dice.number()));
        for from in 0..MEMBERS {
            for to in 0..MEMBERS {
                network.delay(from, to, delay_ms);
            }
        }
        let charter = Charter { heartbeat: HEARTBEAT, election: ELECTION, ..Charter::new(MEMBERS) };
        let members =
            (0..MEMBERS).map(|index| Member::new(index, charter.clone(), &network, 1_000_000)).collect();
        let mut trio = Trio { now_ms: 0, dice, network, members, seen: Arc::default() };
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

    /// Returns the index of a member that leads, or that does not.
    pub fn one_that_leads(&self, leads: bool) -> Result<usize, String> {
        let fits = |member: &Member| {
            member.desk().is_some_and(|desk| desk.consensus.leadership().borrow().here == leads)
        };
        self.members.iter().position(fits).ok_or_else(|| format!("no member has leads = {leads}"))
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
                let Some(desk) = member.desk() else { continue };
                let leadership = *desk.consensus.leadership().borrow();
                if leadership.leader.is_some() {
                    self.seen.lock().terms.insert(leadership.term);
                }
            }
        }
    }

    pub fn power_on(&mut self, index: usize) {
        let dice = Dice::seeded(self.dice.number());
        self.members[index].start(self.now_ms, dice);
    }

    fn until_all_serve(&mut self) -> Result<(), String> {
        let end_ms = self.now_ms + START_MS;
        while !self.members.iter().all(Member::serving) {
            if self.now_ms == end_ms {
                return Err(format!("not all members serve after {START_MS} ms"));
            }
            self.live(1);
        }
        Ok(())
    }

    /// Starts a client for a member. It runs until that member ends.
    pub fn employ(&self, index: usize) -> Result<(), String> {
        self.spawn(index, |desk| work(desk, index, self.seen.clone()))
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
        let desk = member.desk().ok_or("a member that serves has no desk")?;
        member.spawn(task(desk));
        Ok(())
    }

    /// Waits until a member other than `former` leads, and returns it.
    ///
    /// # Errors
    /// None does in time.
    pub fn another_leads(&mut self, former: usize) -> Result<usize, String> {
        let leads = |member: &&Member| {
            let here = member.desk().is_some_and(|desk| desk.consensus.leadership().borrow().here);
            here && member.index != former
        };
        for _ in 0..REPLACED_MS {
            if let Some(leader) = self.members.iter().find(leads) {
                return Ok(leader.index);
            }
            self.live(1);
        }
        Err(format!("no other member leads {REPLACED_MS} ms after the leader was cut off"))
    }
}

/// Writes a key, reads it back and keeps a lease alive, repeatedly.
async fn work(desk: Desk, number: usize, seen: Arc<Mutex<Seen>>) {
    let request = async |ask: Ask| {
        let asked = format!("{ask:?}");
        let began = Instant::now();
        let told = errand::run(&desk, ask).await;
        let mut seen = seen.lock();
        seen.slowest = seen.slowest.max(began.elapsed());
        match &told {
            Told::Refused(why) | Told::Unknown(why) => seen.failed.push(format!("{asked}: {why}")),
            Told::Renewed { ttl_s } if *ttl_s <= 0 => seen.failed.push(format!("{asked}: the lease is gone")),
            _ => seen.answered += 1,
        }
        told
    };
    let Told::Granted { lease, .. } = request(Ask::Grant { ttl_s: TTL_S }).await else { return };
    let key = bytes::Bytes::from(format!("client {number}"));
    for round in 0_u64.. {
        let value = bytes::Bytes::copy_from_slice(&round.to_be_bytes());
        request(Ask::Put { key: key.clone(), value: value.clone(), lease }).await;
        let got = request(Ask::Get { key: key.clone(), serializable: false }).await;
        if !matches!(&got, Told::Got { held: Some(held), .. } if held.value == value) {
            seen.lock().failed.push(format!("a read after a write gave {got:?}"));
        }
        request(Ask::Renew { lease }).await;
        tokio::time::sleep(PAUSE).await;
    }
}
