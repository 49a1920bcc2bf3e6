//! Runs one seed: advances members, network, clients and faults together by a millisecond at a
//! time, on one thread, and checks the invariants. All random choices follow from the seed, so a
//! run can be repeated.
//!
//! ```text
//!   start ─ all members serve ─ faults under load ─ repair ─ load ─ quiescence ─ final checks
//! ```

use std::fmt;

use tenured::ids::Dice;
use tenured::simulation;

use crate::clients::{Client, Flaws, Holding, LEASED, PLAIN, Trade};
use crate::faults::Faults;
use crate::invariants::{self, Invariant, Scene, Sight};
use crate::journal::{Journal, Told};
use crate::member::{Charter, Member};
use crate::network::Network;
use crate::time;
use crate::truth::Truth;
use crate::watching::Watching;

/// Maximum time until the members of a new cluster serve.
const BEGIN_MS: u64 = 10_000;
/// Maximum time until all members serve again after all faults were repaired.
const HEAL_MS: u64 = 15_000;
/// Time for which clients continue after that.
const AFTER_MS: u64 = 1_500;
/// Maximum time until all requests have ended and abandoned leases have expired. Longer than the
/// longest TTL that clients use.
const REST_MS: u64 = 15_000;
const WORKERS: usize = 4;
const HOLDERS: usize = 3;

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub members: usize,
    /// Duration of the period with faults.
    pub trouble_ms: u64,
    pub planted: Option<Planted>,
    /// Receives the time and a description of each event.
    pub tell: Option<fn(u64, &str)>,
}

impl Plan {
    /// Returns the command that repeats the run.
    pub fn again(&self) -> String {
        let Plan { seed, members, trouble_ms: faults_ms, .. } = self;
        format!(
            "cargo sim --seeds 1 --from {seed} --members {members} --trouble {} --tell",
            faults_ms / 1_000
        )
    }
}

/// A deliberate bug, to test that the invariants detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Disks report unsynced writes as synced.
    LyingDisks,
    /// A watcher misses an event.
    LostEvent,
    /// Linearizable reads are answered from the member's local state.
    LocalReads,
    /// One member's clock runs much faster than the others.
    RacingClock,
    /// A put without a quick response is proposed again as a new proposal.
    ProposedAnew,
}

/// Result of a run without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lived {
    /// Hash of all events. The same seed and program always produce the same one.
    pub hash: u64,
    pub faults: usize,
    pub exchanges: usize,
    pub answered: usize,
    pub revisions: i64,
    pub leaders: usize,
    /// Number of leases that were abandoned before a change of leader, and whose end was checked.
    pub left_alone: usize,
    pub ms: u64,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq)]
pub struct Broken {
    pub law: &'static str,
    pub what: String,
    pub at_ms: u64,
    pub hash: u64,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} (at {} ms)", self.law, self.what, self.at_ms)
    }
}

/// Runs a seed.
pub fn live(plan: &Plan) -> Result<Lived, Broken> {
    simulation::begin(plan.seed);
    time::stand_at(0);
    World::new(plan).run()
}

struct World {
    plan: Plan,
    now_ms: u64,
    dice: Dice,
    network: Network,
    members: Vec<Member>,
    clients: Vec<Client>,
    watchers: Vec<Watching>,
    faults: Faults,
    faults_done: usize,
    journal: Journal,
    truth: Truth,
    sights: Vec<Option<Sight>>,
    invariants: Vec<Box<dyn Invariant>>,
}

impl World {
    fn new(plan: &Plan) -> World {
        let mut rng = Dice::seeded(plan.seed);
        let mut fork_rng = || Dice::seeded(rng.number());
        let network = Network::new(plan.members, fork_rng());
        let config = Charter::new(plan.members);

        let mut clock_rng = fork_rng();
        let members: Vec<Member> = (0..plan.members)
            .map(|index| {
                // Rates differ by at most 0.5 %, which the grace period of leases compensates for.
                let rate_ppm = match (index, plan.planted) {
                    (0, Some(Planted::RacingClock)) => 1_600_000,
                    _ => 995_000 + clock_rng.below(10_001),
                };
                let member = Member::new(index, config.clone(), &network, rate_ppm);
                if plan.planted == Some(Planted::LyingDisks) {
                    member.disk.lie();
                }
                member
            })
            .collect();

        let bugs = Flaws {
            trusts: plan.planted == Some(Planted::LocalReads),
            proposes_anew: plan.planted == Some(Planted::ProposedAnew),
        };
        let workloads = std::iter::repeat_n(Trade::Worker, WORKERS)
            .chain(std::iter::repeat_n(Trade::Holder(Holding::default()), HOLDERS))
            .chain([Trade::Compactor]);
        let clients = workloads
            .enumerate()
            .map(|(number, workload)| Client::new(number, workload, fork_rng(), bugs))
            .collect();

        let drops_event = plan.planted == Some(Planted::LostEvent);
        let watchers =
            [PLAIN, LEASED, PLAIN].map(|prefix| Watching::new(prefix, fork_rng(), drops_event)).into();
        let faults = Faults::new(fork_rng());

        World {
            plan: plan.clone(),
            now_ms: 0,
            sights: members.iter().map(|_| None).collect(),
            dice: rng,
            network,
            members,
            clients,
            watchers,
            faults,
            faults_done: 0,
            journal: Journal::default(),
            truth: Truth::default(),
            invariants: invariants::all(),
        }
    }

    fn run(mut self) -> Result<Lived, Broken> {
        for index in 0..self.members.len() {
            let rng = Dice::seeded(self.dice.number());
            self.members[index].start(0, rng);
        }
        self.until("start serving", BEGIN_MS, false, World::all_serve)?;

        let faults_end_ms = self.now_ms + self.plan.trouble_ms;
        while self.now_ms < faults_end_ms {
            let injected = self.faults.tick(self.now_ms, &mut self.members, &self.network);
            if let Some(fault) = injected {
                self.faults_done += 1;
                self.say(&fault.to_string());
            }
            self.tick(true)?;
        }

        self.say("all faults are repaired");
        self.faults.end(self.now_ms, &mut self.members, &self.network);
        self.until("recover", HEAL_MS, true, World::all_serve)?;

        let load_end_ms = self.now_ms + AFTER_MS;
        while self.now_ms < load_end_ms {
            self.tick(true)?;
        }

        self.say("clients stop");
        self.until("become quiescent", REST_MS, false, World::at_rest)?;
        self.verdict()
    }

    /// Continues until the condition holds. Returns an error if that takes longer than `timeout_ms`.
    fn until(
        &mut self,
        goal: &'static str,
        timeout_ms: u64,
        with_load: bool,
        condition: impl Fn(&World) -> Result<(), String>,
    ) -> Result<(), Broken> {
        let deadline_ms = self.now_ms + timeout_ms;
        loop {
            self.faults.restart(self.now_ms, &mut self.members);
            match condition(self) {
                Ok(()) => return Ok(()),
                Err(reason) if self.now_ms >= deadline_ms => {
                    return Err(
                        self.broken("the cluster is available", format!("it did not {goal}: {reason}"))
                    );
                }
                Err(_) => self.tick(with_load)?,
            }
        }
    }

    fn tick(&mut self, with_load: bool) -> Result<(), Broken> {
        self.now_ms += 1;
        time::stand_at(self.now_ms);
        self.journal.tick(self.now_ms);
        self.network.tick(self.now_ms);

        for client in &mut self.clients {
            client.tick(self.now_ms, &self.members, &self.journal, !with_load);
        }
        for watcher in &mut self.watchers {
            watcher.tick(self.now_ms, &self.members);
        }
        for member in &mut self.members {
            member.step(self.now_ms);
        }

        self.look()
    }

    /// Checks all members and invariants.
    fn look(&mut self) -> Result<(), Broken> {
        for (member, probe) in self.members.iter().zip(&mut self.sights) {
            Sight::refresh(probe, member);
        }

        for member in &self.members {
            if let Some(Err(reason)) = member.ended() {
                let message = format!("member {} exited: {reason}", member.index + 1);
                return Err(self.broken("no member fails", message));
            }
        }

        let now = self.journal.moment();
        for probe in self.sights.iter().flatten() {
            let stopping = self.members[probe.member].stopping();
            if let Some(reason) = probe.desk.consensus.failure().filter(|_| !stopping) {
                let message = format!("member {} failed: {reason}", probe.member + 1);
                return Err(self.broken("no member fails", message));
            }
            let collected = self.truth.look(probe.member, probe.life, &probe.desk, now);
            if let Err(message) = collected {
                return Err(self.broken("replicas agree", message));
            }
        }

        self.judge(now.ms, |invariant, context| invariant.look(context))
    }

    fn judge(
        &mut self,
        now_ms: u64,
        check: impl Fn(&mut dyn Invariant, &Scene<'_>) -> Result<(), String>,
    ) -> Result<(), Broken> {
        let context = Scene {
            now_ms,
            sights: &self.sights,
            truth: &self.truth,
            journal: &self.journal,
            watchers: &self.watchers,
        };

        for invariant in &mut self.invariants {
            let result = check(&mut **invariant, &context);
            if let Err(message) = result {
                let at_ms = self.now_ms;
                let hash = self.journal.hash();
                return Err(Broken { law: invariant.law(), what: message, at_ms, hash });
            }
        }
        Ok(())
    }

    fn all_serve(&self) -> Result<(), String> {
        for member in &self.members {
            if !member.serving() {
                let state = member.desk().map(|handles| {
                    let leadership = *handles.consensus.leadership().borrow();
                    format!("{leadership:?}, {:?}", handles.consensus.progress())
                });
                return Err(format!("member {} is not serving: {state:?}", member.index + 1));
            }
        }

        let last_reply = |client: usize| {
            let is_from_client = |exchange: &&crate::journal::Exchange| exchange.client == client;
            self.journal.read(0, |exchanges| {
                exchanges.iter().rev().find(is_from_client).map(|exchange| exchange.told.clone())
            })
        };
        for client in 0..self.clients.len() {
            if let Some(Some((_, Told::Unknown(reason)))) = last_reply(client) {
                return Err(format!("the last request of client {client} failed: {reason}"));
            }
        }
        Ok(())
    }

    fn at_rest(&self) -> Result<(), String> {
        if let Some(client_index) = self.clients.iter().position(|client| !client.idle()) {
            return Err(format!("client {client_index} is waiting for a response"));
        }

        let last = self.truth.last();
        for probe in self.sights.iter().flatten() {
            let machine = probe.desk.view.machine();
            if machine.revision().0 != last {
                return Err(format!(
                    "member {} is at revision {}, expected {last}",
                    probe.member + 1,
                    machine.revision()
                ));
            }
            if !machine.leases().is_empty() {
                return Err(format!("member {} has {} leases", probe.member + 1, machine.leases().len()));
            }
        }

        let applied: Vec<u64> = self.sights.iter().flatten().map(Sight::applied).collect();
        if applied.len() != self.members.len() || applied.iter().any(|index| *index != applied[0]) {
            return Err(format!("members applied up to {applied:?}"));
        }

        for (number, watcher) in self.watchers.iter().enumerate() {
            let reached = watcher.reached();
            if reached < last {
                return Err(format!("watcher {number} is at revision {reached}, expected {last}"));
            }
        }
        Ok(())
    }

    fn verdict(mut self) -> Result<Lived, Broken> {
        self.judge(self.now_ms, |invariant, context| invariant.conclude(context))?;

        let leaders = self.invariants.iter().map(|invariant| invariant.leaders()).sum();
        let abandoned_leases = self.invariants.iter().map(|invariant| invariant.judged()).sum();
        let is_success = |reply: &Told| !matches!(reply, Told::Unknown(_) | Told::Refused(_));
        let succeeded = self.journal.read(0, |exchanges| {
            exchanges
                .iter()
                .filter(|exchange| exchange.told.as_ref().is_some_and(|(_, reply)| is_success(reply)))
                .count()
        });

        self.journal
            .note(&format!("{:?}", self.truth.revisions().map(|(revision, _)| revision).collect::<Vec<_>>()));
        Ok(Lived {
            hash: self.journal.hash(),
            faults: self.faults_done,
            exchanges: self.journal.len(),
            answered: succeeded,
            revisions: self.truth.last(),
            leaders,
            left_alone: abandoned_leases,
            ms: self.now_ms,
        })
    }

    fn broken(&self, invariant: &'static str, message: String) -> Broken {
        Broken { law: invariant, what: message, at_ms: self.now_ms, hash: self.journal.hash() }
    }

    fn say(&self, event: &str) {
        self.journal.note(event);
        if let Some(on_event) = self.plan.tell {
            on_event(self.now_ms, event);
        }
    }
}
