//! Runs one seed: advances members, network, clients and faults together by a millisecond at a
//! time, on one thread, and checks the invariants. All random choices follow from the seed, so a
//! run can be repeated.
//!
//! ```text
//!   start ─ faults under load ─ lasting faults ─ repair ─ load ─ aftermath ─ quiescence ─ final checks
//! ```

mod aftermath;
mod lasting;

use std::fmt;

use tenure_harness::history::{Operation, Outcome};
use tenure_recipes::planted::{self, Bug};
use tenured::runtime::ids::Rng;
use tenured::runtime::simulation;

use crate::applications::{self, Applications, Record};
use crate::clients::{Client, ClientBugs, LEASED, LeaseState, PLAIN, Workload};
use crate::faults::Faults;
use crate::history::History;
use crate::invariants::{self, CheckContext, Invariant, MemberProbe};
use crate::journal::Journal;
use crate::member::{ClusterConfig, Member};
use crate::network::Network;
use crate::watcher::Watcher;
use crate::{panics, system};

/// Maximum time until the members of a new cluster serve.
const START_TIMEOUT_MS: u64 = 10_000;
/// Maximum time until all members serve again after all faults were repaired.
const RECOVERY_TIMEOUT_MS: u64 = 15_000;
/// Time for which clients continue after that.
const FINAL_LOAD_MS: u64 = 1_500;
/// Maximum time until all requests have ended and abandoned leases have expired. Longer than the
/// longest TTL that clients use.
const QUIESCE_TIMEOUT_MS: u64 = 15_000;
/// Leases with at least this TTL outlast a run.
const LASTING_TTL_S: i64 = 60;
const WORKERS: usize = 4;
const HOLDERS: usize = 3;
/// The quota of the runs in which no client compacts. With it, the members compact their own keys and
/// shorten the event history several times.
const SMALL_QUOTA_BYTES: u64 = 2 << 20;

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub members: usize,
    /// Duration of the period with faults.
    pub faults_ms: u64,
    /// Applications use locks, elections, jobs and the registry, beside the clients of keys and leases.
    pub has_applications: bool,
    /// After the random faults, the cluster must make progress under faults that are not repaired.
    pub has_lasting_faults: bool,
    pub planted: Option<Planted>,
    /// Receives the time and a description of each event.
    pub on_event: Option<fn(u64, &str)>,
}

impl Plan {
    /// Returns the command that repeats the run.
    pub fn repro_command(&self) -> String {
        let Plan { seed, members, faults_ms, .. } = self;
        let workload = if self.has_applications { "" } else { " --keys-only" };
        let faults = if self.has_lasting_faults { "" } else { " --brief-faults-only" };
        format!(
            "cargo sim --seeds 1 --from {seed} --members {members} --trouble {}{workload}{faults} --tell",
            faults_ms / 1_000
        )
    }
}

/// A deliberate bug, to test that the invariants detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Disks report unsynced writes as synced.
    IgnoredFsync,
    /// A watcher misses an event.
    LostEvent,
    /// Linearizable reads are served from the member's local state.
    LocalReads,
    /// One member's clock runs much faster than the others.
    FastClock,
    /// A put without a quick response is proposed again as a new proposal.
    DuplicateProposal,
    /// A bug in the server's locks, elections, jobs or registry.
    Recipe(Bug),
}

/// Result of a run without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunReport {
    /// Hash of all events. The same seed and program always produce the same one.
    pub hash: u64,
    pub faults: usize,
    pub exchanges: usize,
    pub succeeded: usize,
    pub revisions: i64,
    pub leaders: usize,
    /// Number of leases that were abandoned before a change of leader, and whose end was checked.
    pub abandoned_leases: usize,
    /// Number of grants and terms.
    pub grants: usize,
    /// The longest time until the invariants of progress held.
    pub slowest_progress_ms: u64,
    pub ms: u64,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    pub invariant: &'static str,
    pub message: String,
    pub at_ms: u64,
    pub hash: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} (at {} ms)", self.invariant, self.message, self.at_ms)
    }
}

/// Runs one simulation. Returns its statistics, or the first invariant violation.
pub fn simulate(plan: &Plan) -> Result<RunReport, Violation> {
    simulation::begin(plan.seed);
    system::set_now(0);
    system::set_seed(plan.seed);
    panics::watch();
    // Without a subscriber, the library prints its warnings from another thread.
    let _ = tracing_subscriber::fmt().with_env_filter("off").try_init();
    if let Some(Planted::Recipe(bug)) = plan.planted {
        planted::select(bug);
    }
    World::new(plan).run()
}

/// Controls whether clients send new requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    On,
    Off,
}

struct World {
    plan: Plan,
    now_ms: u64,
    rng: Rng,
    network: Network,
    members: Vec<Member>,
    clients: Vec<Client>,
    watchers: Vec<Watcher>,
    /// `None` until the members serve.
    applications: Option<Applications>,
    no_applications: Record,
    slowest_progress_ms: u64,
    faults: Faults,
    faults_injected: usize,
    journal: Journal,
    history: History,
    probes: Vec<Option<MemberProbe>>,
    invariants: Vec<Box<dyn Invariant>>,
}

/// Creates the plan's members, with random clock rates and any planted bug of a clock or disk.
fn create_members(
    plan: &Plan,
    quota_bytes: Option<u64>,
    network: &Network,
    mut clock_rng: Rng,
) -> Vec<Member> {
    let config =
        ClusterConfig { is_complete: plan.has_applications, quota_bytes, ..ClusterConfig::new(plan.members) };
    let mut members = Vec::new();
    for index in 0..plan.members {
        // Rates differ by at most 0.5 %, which the grace period of leases compensates for.
        let rate_ppm = match (index, plan.planted) {
            (0, Some(Planted::FastClock)) => 1_600_000,
            _ => 995_000 + clock_rng.below(10_001),
        };

        let member = Member::new(index, config.clone(), network, rate_ppm);
        if plan.planted == Some(Planted::IgnoredFsync) {
            member.disk.ignore_syncs();
        }
        members.push(member);
    }
    members
}

impl World {
    /// Builds the plan's world without starting its members. Each part draws from its own random
    /// generator, which is derived from the seed.
    fn new(plan: &Plan) -> World {
        let mut rng = Rng::seeded(plan.seed);
        let mut fork_rng = || Rng::seeded(rng.next_u64());
        let network = Network::new(plan.members + applications::HOSTS, fork_rng());
        let quota_bytes = (plan.has_applications && fork_rng().below(4) == 0).then_some(SMALL_QUOTA_BYTES);
        let members = create_members(plan, quota_bytes, &network, fork_rng());

        let bugs = ClientBugs {
            local_reads: plan.planted == Some(Planted::LocalReads),
            duplicate_puts: plan.planted == Some(Planted::DuplicateProposal),
        };
        let workloads = std::iter::repeat_n(Workload::Worker, WORKERS)
            .chain(std::iter::repeat_n(Workload::Holder(LeaseState::default()), HOLDERS))
            .chain(quota_bytes.is_none().then_some(Workload::Compactor));
        let clients = workloads
            .enumerate()
            .map(|(number, workload)| Client::new(number, workload, fork_rng(), bugs))
            .collect();

        let drops_event = plan.planted == Some(Planted::LostEvent);
        let watchers =
            [PLAIN, LEASED, PLAIN].map(|prefix| Watcher::new(prefix, fork_rng(), drops_event)).into();
        let faults = Faults::new(fork_rng());

        World {
            plan: plan.clone(),
            now_ms: 0,
            probes: members.iter().map(|_| None).collect(),
            rng,
            network,
            members,
            clients,
            watchers,
            applications: None,
            no_applications: Record::default(),
            slowest_progress_ms: 0,
            faults,
            faults_injected: 0,
            journal: Journal::default(),
            history: History::default(),
            invariants: invariants::all(),
        }
    }

    /// Starts the cluster, injects faults under load, repairs them, and runs the final checks.
    fn run(mut self) -> Result<RunReport, Violation> {
        (0..self.members.len()).for_each(|index| self.start_member(index));
        self.run_until("start serving", START_TIMEOUT_MS, Load::Off, World::check_serving)?;
        if self.plan.has_applications {
            self.start_applications();
        }

        let faults_end_ms = self.now_ms + self.plan.faults_ms;
        while self.now_ms < faults_end_ms {
            let of_members = self.faults.tick(self.now_ms, &mut self.members, &self.network);
            let of_applications = self.applications.as_mut().and_then(|all| all.inject_faults(self.now_ms));
            for fault in of_members.map(|fault| fault.to_string()).into_iter().chain(of_applications) {
                self.faults_injected += 1;
                self.trace(&fault);
            }
            self.tick(Load::On)?;
        }

        if self.plan.has_lasting_faults {
            self.check_progress_under_lasting_faults()?;
        }

        self.trace("all faults are repaired");
        self.faults.repair_all(self.now_ms, &mut self.members, &self.network);
        if let Some(applications) = &mut self.applications {
            applications.calm_down(self.now_ms);
        }
        self.run_until("recover", RECOVERY_TIMEOUT_MS, Load::On, World::check_serving)?;

        let load_end_ms = self.now_ms + FINAL_LOAD_MS;
        while self.now_ms < load_end_ms {
            self.tick(Load::On)?;
        }

        self.trace("clients stop");
        if self.plan.has_applications {
            self.check_applications()?;
        }
        self.run_until("become quiescent", QUIESCE_TIMEOUT_MS, Load::Off, World::check_quiescent)?;
        self.finish()
    }

    fn start_member(&mut self, index: usize) {
        let rng = Rng::seeded(self.rng.next_u64());
        self.members[index].start(self.now_ms, rng);
    }

    fn start_applications(&mut self) {
        let Plan { members, faults_ms, .. } = self.plan;
        let rng = Rng::seeded(self.rng.next_u64());
        self.applications =
            Some(Applications::start(self.now_ms, faults_ms, members, &self.network, &self.journal, rng));
        self.invariants.extend(invariants::recipes::all());
    }

    /// Advances the simulation, restarting members when due, until `condition` returns `Ok`. After
    /// `timeout_ms`, reports a violation with `goal` and the condition's last error.
    fn run_until(
        &mut self,
        goal: &'static str,
        timeout_ms: u64,
        load: Load,
        condition: impl Fn(&World) -> Result<(), String>,
    ) -> Result<(), Violation> {
        let deadline_ms = self.now_ms + timeout_ms;
        loop {
            self.faults.restart_due(self.now_ms, &mut self.members);
            match condition(self) {
                Ok(()) => return Ok(()),
                Err(reason) if self.now_ms >= deadline_ms => {
                    return Err(self.violation(
                        "the cluster is available",
                        format!("the cluster did not {goal}: {reason}"),
                    ));
                }
                Err(_) => self.tick(load)?,
            }
        }
    }

    /// Advances the simulation by one millisecond, and checks the invariants.
    fn tick(&mut self, load: Load) -> Result<(), Violation> {
        self.now_ms += 1;
        system::set_now(self.now_ms);
        self.journal.tick(self.now_ms);
        self.network.tick(self.now_ms);

        let draining = load == Load::Off;
        for client in &mut self.clients {
            client.tick(self.now_ms, &self.members, &self.journal, draining);
        }
        for watcher in &mut self.watchers {
            watcher.tick(self.now_ms, &self.members, &self.journal);
        }
        for member in &mut self.members {
            member.step(self.now_ms);
        }
        if let Some(event) =
            self.applications.as_mut().and_then(|all| all.step(self.now_ms, &mut self.members))
        {
            self.trace(&event);
        }

        self.check_step()
    }

    /// Refreshes the probes, adds newly applied revisions to the history, and checks all members
    /// and invariants.
    fn check_step(&mut self) -> Result<(), Violation> {
        if let Some(panic) = panics::take() {
            return Err(self.violation("no task panics", panic));
        }

        for (member, probe) in self.members.iter().zip(&mut self.probes) {
            MemberProbe::refresh(probe, member);
        }

        for member in &self.members {
            if let Some(Err(reason)) = member.exit_result() {
                let message = format!("member {} exited: {reason}", member.index + 1);
                return Err(self.violation("no member fails", message));
            }
        }

        let now = self.journal.moment();
        for probe in self.probes.iter().flatten() {
            // Consensus is expected to end while a member shuts down.
            let is_stopping = self.members[probe.member].is_stopping();
            if let Some(reason) = probe.handles.consensus.failure()
                && !is_stopping
            {
                let message = format!("member {} failed: {reason}", probe.member + 1);
                return Err(self.violation("no member fails", message));
            }

            let collected = self.history.collect(probe.member, probe.run, &probe.handles, now);
            if let Err(message) = collected {
                return Err(self.violation("replicas agree", message));
            }
        }

        self.check_invariants(now.ms, |invariant, context| invariant.check_step(context))
    }

    /// Runs `check` on each invariant, and returns the first violation.
    fn check_invariants(
        &mut self,
        now_ms: u64,
        check: impl Fn(&mut dyn Invariant, &CheckContext<'_>) -> Result<(), String>,
    ) -> Result<(), Violation> {
        let record = self.applications.as_ref().map(Applications::record);
        let context = CheckContext {
            applications: record.as_deref().unwrap_or(&self.no_applications),
            now_ms,
            probes: &self.probes,
            history: &self.history,
            journal: &self.journal,
            watchers: &self.watchers,
        };

        for invariant in &mut self.invariants {
            let result = check(&mut **invariant, &context);
            if let Err(message) = result {
                let at_ms = self.now_ms;
                let hash = self.journal.hash();
                return Err(Violation { invariant: invariant.name(), message, at_ms, hash });
            }
        }
        Ok(())
    }

    fn check_members_serve(&self) -> Result<(), String> {
        for member in &self.members {
            // A paused member still serves after it was asked to stop.
            if !member.serving() || member.is_stopping() {
                let state = member.handles().map(|handles| {
                    let leadership = *handles.consensus.leadership().borrow();
                    format!("{leadership:?}, {:?}", handles.consensus.progress())
                });
                return Err(format!("member {} is not serving: {state:?}", member.index + 1));
            }
        }
        Ok(())
    }

    /// Checks that all members serve, and that no client's latest request has an unknown result.
    fn check_serving(&self) -> Result<(), String> {
        self.check_members_serve()?;

        let recorder = &self.journal.recorder;
        let last_outcome = |client: usize| {
            let is_from_client = |operation: &Operation| operation.client == client;
            let number = recorder.read(|operations| operations.iter().rposition(is_from_client))?;
            recorder.outcome(number)
        };
        for client in 0..self.clients.len() {
            if let Some(Outcome::Unknown(reason)) = last_outcome(client) {
                return Err(format!("the last request of client {client} failed: {reason}"));
            }
        }
        Ok(())
    }

    /// Checks that no request or lease is left, and that all members and watchers have caught up.
    fn check_quiescent(&self) -> Result<(), String> {
        if let Some(client_index) = self.clients.iter().position(|client| !client.is_idle()) {
            return Err(format!("client {client_index} is waiting for a response"));
        }

        let last = self.history.last();
        for probe in self.probes.iter().flatten() {
            let machine = probe.handles.view.machine();
            if machine.revision().0 != last {
                return Err(format!(
                    "member {} is at revision {}, expected {last}",
                    probe.member + 1,
                    machine.revision()
                ));
            }
            // The ends of sessions and the departures of instances are kept for minutes and days.
            if let Some((_, lease)) = machine.leases().iter().find(|(_, lease)| lease.ttl_s < LASTING_TTL_S) {
                let keys: Vec<_> = lease.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
                return Err(format!(
                    "member {} has a lease of {} s with {keys:?}",
                    probe.member + 1,
                    lease.ttl_s
                ));
            }
        }

        let applied: Vec<u64> = self.probes.iter().flatten().map(|probe| probe.applied).collect();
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

    /// Runs the final checks of all invariants, and summarizes the run.
    fn finish(mut self) -> Result<RunReport, Violation> {
        self.check_invariants(self.now_ms, |invariant, context| invariant.check_final(context))?;

        let leaders = self.invariants.iter().map(|invariant| invariant.leaders()).sum();
        let abandoned_leases = self.invariants.iter().map(|invariant| invariant.abandoned_leases()).sum();

        let succeeded = self
            .journal
            .recorder
            .read(|operations| operations.iter().filter_map(Operation::response).count());

        // Include the history in the hash by which two runs of one seed are compared.
        let revisions: Vec<i64> = self.history.revisions().map(|(revision, _)| revision).collect();
        self.journal.hash_event(&format!("{revisions:?}"));

        Ok(RunReport {
            hash: self.journal.hash(),
            faults: self.faults_injected,
            exchanges: self.journal.recorder.read(|operations| operations.len()),
            succeeded,
            revisions: revisions.len() as i64,
            leaders,
            abandoned_leases,
            grants: self.invariants.iter().map(|invariant| invariant.grants()).sum(),
            slowest_progress_ms: self.slowest_progress_ms,
            ms: self.now_ms,
        })
    }

    fn violation(&self, invariant: &'static str, message: String) -> Violation {
        Violation { invariant, message, at_ms: self.now_ms, hash: self.journal.hash() }
    }

    fn trace(&self, event: &str) {
        self.journal.hash_event(event);
        if let Some(on_event) = self.plan.on_event {
            on_event(self.now_ms, event);
        }
    }
}
