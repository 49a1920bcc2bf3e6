//! A host that runs one process of an application or the operator at a time.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tenure_client::Client;
use tenure_client::simulation::{self, Socket};
use tenured::runtime::ids::Rng;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::context::Context;
use super::instances::instance_id;
use super::record::Record;
use crate::executor::Executor;
use crate::journal::Journal;
use crate::member::CrashKind;
use crate::network::Network;

pub struct Host {
    index: usize,
    members: usize,
    network: Network,
    journal: Journal,
    record: Arc<Mutex<Record>>,
    rng: Rng,
    /// Rate of the host's clock, in millionths of the simulated time.
    rate_ppm: u64,
    process: Option<Process>,
    starts: u32,
}

struct Process {
    executor: Executor,
    machine: Arc<simulation::Process>,
    stop: Arc<Notify>,
    is_stopping: bool,
    /// The process exits when this task ends.
    main: Option<JoinHandle<()>>,
}

impl Host {
    pub fn new(
        index: usize,
        members: usize,
        network: &Network,
        journal: &Journal,
        record: Arc<Mutex<Record>>,
        mut rng: Rng,
    ) -> Host {
        // A member's clock is at most 4.7 % faster. The holder protocol allows 5 %.
        let rate_ppm = 960_000 + rng.below(80_001);
        let network = network.clone();
        Host {
            index,
            members,
            network,
            journal: journal.clone(),
            record,
            rng,
            rate_ppm,
            process: None,
            starts: 0,
        }
    }

    /// Returns the host's number in the network.
    pub fn address(&self) -> usize {
        self.members + self.index
    }

    /// Starts a process, unless one is running.
    pub fn start<T>(&mut self, now_ms: u64, main: impl FnOnce(Context) -> T + Send + 'static)
    where
        T: Future<Output = ()> + Send,
    {
        if self.process.is_some() {
            return;
        }
        self.network.power_on(self.address());
        self.starts += 1;

        let executor = Executor::new(now_ms, self.rate_ppm, &mut self.rng);
        let network = self.network.clone();
        let address = self.address();
        let machine = Arc::new(simulation::Process {
            host: instance_id(self.index),
            pid: 1_000 * self.index as u32 + self.starts,
            started: executor.base,
            next_rank_seq: AtomicI64::new(1),
            connect: Box::new(move |member| {
                let socket = network.dial(address, &member.ip().to_string(), member.port());
                socket.map_ok(|socket| Box::new(socket) as Box<dyn Socket>).boxed()
            }),
        });

        self.record.lock().live.insert(self.index, machine.pid);
        self.process =
            Some(Process { executor, machine, stop: Arc::default(), is_stopping: false, main: None });
        let main = self.spawn(main);
        self.process.as_mut().expect("it was just set").main = main;
    }

    /// Runs a task with a client of its own in the current process, if there is one.
    pub fn spawn<T>(&mut self, task: impl FnOnce(Context) -> T + Send + 'static) -> Option<JoinHandle<()>>
    where
        T: Future<Output = ()> + Send,
    {
        let process = self.process.as_ref()?;
        let endpoints: Vec<String> =
            (0..self.members).map(|member| Network::client_address(member).to_string()).collect();
        let Host { index, members, .. } = *self;
        let pid = process.machine.pid;
        let stop = process.stop.clone();
        let journal = self.journal.clone();
        let record = self.record.clone();
        let rng = Arc::new(Mutex::new(Rng::seeded(self.rng.next_u64())));

        Some(process.executor.spawn(async move {
            let client = Client::connect(&endpoints.join(",")).expect("the endpoints are valid");
            let session = Arc::default();
            task(Context { index, pid, members, client, session, stop, journal, record, rng }).await;
        }))
    }

    pub fn step(&mut self, now_ms: u64) {
        let Some(process) = &mut self.process else { return };
        simulation::enter(process.machine.clone());
        process.executor.step(now_ms);

        if process.main.as_ref().is_some_and(JoinHandle::is_finished) {
            self.crash(CrashKind::Killed);
        }
    }

    pub fn crash(&mut self, kind: CrashKind) {
        let Some(process) = self.process.take() else { return };
        self.record.lock().live.remove(&self.index);
        match kind {
            CrashKind::Killed => self.network.close_connections(self.address()),
            CrashKind::PowerCut { .. } => self.network.power_off(self.address()),
        }

        simulation::enter(process.machine.clone());
        drop(process);
    }

    /// Asks the process to shut down.
    pub fn stop(&mut self) {
        if let Some(process) = &mut self.process {
            process.is_stopping = true;
            process.stop.notify_one();
        }
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn is_stopping(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_stopping)
    }

    pub fn pause(&mut self, until_ms: u64) {
        if let Some(process) = &mut self.process {
            process.executor.frozen_until_ms = until_ms;
        }
    }

    pub fn resume(&mut self, now_ms: u64) {
        if let Some(process) = &mut self.process {
            process.executor.resume(now_ms);
        }
    }
}
