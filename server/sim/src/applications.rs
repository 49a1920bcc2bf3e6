//! Applications that use locks, elections, jobs and the registry through the Rust library, and their
//! operator. Each is a process on a host of its own, with a drifting clock. They record what they do
//! and see in a [`Record`], and check nothing.

mod context;
mod elections;
mod faults;
mod inspection;
mod instances;
mod jobs;
mod locks;
mod operator;
mod process;
mod record;
mod replacement;
mod replicas;
mod replicas_operator;
mod runners;
mod scripts;
mod work;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tenured::runtime::ids::Rng;
use tokio::task::JoinSet;

use crate::journal::Journal;
use crate::member::{CrashKind, Member};
use crate::network::Network;
pub use context::Context;
pub use elections::{ELECTIONS, Election, Role};
use faults::Faults;
pub use inspection::Inspection;
pub use instances::{POOL, SERVICES, instance_id};
pub use jobs::JOBS;
pub use locks::CAPACITY;
pub use process::Host;
pub use record::{Holding, LastRun, Mode, Record};
use replacement::Replacement;
pub use runners::{SCHEDULED, SLOT_S};
pub use work::GUARDED;

pub const APPLICATIONS: usize = 6;
/// The applications and the operator. Their hosts follow those of the members in the network.
pub const HOSTS: usize = APPLICATIONS + 1;
/// Time for which work may continue when its application shuts down.
const GRACE: Duration = Duration::from_millis(300);

pub struct Applications {
    rng: Rng,
    record: Arc<Mutex<Record>>,
    hosts: Vec<Host>,
    operator: Host,
    faults: Faults,
    replacement: Option<Replacement>,
}

impl Applications {
    /// Starts the operator and all applications. `faults_ms` is the duration of the faults from now.
    pub fn start(
        now_ms: u64,
        faults_ms: u64,
        members: usize,
        network: &Network,
        journal: &Journal,
        mut rng: Rng,
    ) -> Applications {
        let record = Arc::new(Mutex::new(Record::default()));
        let mut fork_rng = || Rng::seeded(rng.next_u64());
        let mut host = |index| Host::new(index, members, network, journal, record.clone(), fork_rng());
        let mut hosts: Vec<Host> = (0..APPLICATIONS).map(&mut host).collect();
        let mut operator = host(APPLICATIONS);

        operator.start(now_ms, operator::run);
        hosts.iter_mut().for_each(|host| host.start(now_ms, run_application));

        let faults = Faults::new(members, network.clone(), fork_rng());
        let replacement = Replacement::plan(members, now_ms..now_ms + faults_ms, &mut rng);
        Applications { rng, record, hosts, operator, faults, replacement }
    }

    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Runs all processes up to this time, and continues a member's replacement. Returns a description
    /// of a step of that.
    pub fn step(&mut self, now_ms: u64, members: &mut [Member]) -> Option<String> {
        for host in self.hosts.iter_mut().chain([&mut self.operator]) {
            host.step(now_ms);
        }
        self.replacement.as_mut()?.step(now_ms, members, &mut self.operator, &mut self.rng)
    }

    /// Restarts applications and repairs their links when that is due. If the next random fault is
    /// due, injects it and returns its description.
    pub fn inject_faults(&mut self, now_ms: u64) -> Option<String> {
        self.faults.tick(now_ms, &mut self.hosts)
    }

    pub fn is_replacing_member(&self) -> bool {
        self.replacement.as_ref().is_some_and(Replacement::is_running)
    }

    /// Resumes all applications. From now on they request no further lock, the instances stay healthy,
    /// and the operator disturbs nothing.
    pub fn calm_down(&mut self, now_ms: u64) {
        self.record().is_calm = true;
        self.hosts.iter_mut().for_each(|host| host.resume(now_ms));
    }

    /// Starts the applications that are down. Returns whether all run, and none is shutting down.
    pub fn restart_all(&mut self, now_ms: u64) -> bool {
        self.hosts.iter_mut().for_each(|host| host.start(now_ms, run_application));
        !self.hosts.iter().any(Host::is_stopping)
    }

    /// Begins the restart of one instance, which [`Applications::has_restarted_instance`] follows.
    pub fn restart_instance(&mut self) {
        self.operator.spawn(operator::restart_instance);
    }

    pub fn has_restarted_instance(&self) -> bool {
        let record = self.record();
        record.is_pool_clean && record.restarting.is_none()
    }

    /// Ends random applications abruptly, but not all. Returns their indexes.
    pub fn kill_some(&mut self) -> Vec<usize> {
        let survivor = self.rng.below(APPLICATIONS as u64) as usize;
        let victims: Vec<usize> =
            (0..APPLICATIONS).filter(|index| *index != survivor && self.rng.below(5) < 2).collect();

        for index in &victims {
            let kind =
                if self.rng.below(2) == 0 { CrashKind::Killed } else { CrashKind::PowerCut { seed: 0 } };
            self.hosts[*index].crash(kind);
        }
        victims
    }

    pub fn shut_down(&mut self) {
        self.hosts.iter_mut().for_each(Host::stop);
    }

    /// Asks a member for its view, which arrives in [`Record::inspections`].
    pub fn inspect(&mut self, member: usize, with_history: bool) {
        self.operator.spawn(move |context| inspection::run(context, member, with_history));
    }
}

/// Runs an application until it is asked to stop, and then shuts it down.
async fn run_application(context: Context) {
    let mut tasks = JoinSet::new();
    for task in 0..locks::TASKS {
        tasks.spawn(locks::run(context.clone(), task));
    }
    for election in ELECTIONS.iter().filter(|election| election.candidates.contains(&context.index)) {
        tasks.spawn(elections::run(context.clone(), election));
    }
    tasks.spawn(elections::stray(context.clone()));
    for service in SERVICES.iter().filter(|service| service.hosts.contains(&context.index)) {
        tasks.spawn(instances::register(context.clone(), service.name));
    }
    if context.index % 3 == 2 {
        tasks.spawn(instances::resolve(context.clone()));
    }
    tasks.spawn(jobs::run(context.clone()));
    if context.index.is_multiple_of(2) {
        tasks.spawn(scripts::run(context.clone()));
    } else {
        tasks.spawn(runners::run(context.clone()));
    }
    if context.index == 0 {
        tasks.spawn(runners::pause(context.clone()));
    }

    context.stop.notified().await;
    // If this fails, the sessions and instances expire.
    let _ = context.client.shutdown(GRACE).await;
}
