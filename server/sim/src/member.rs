//! A simulated member. Its disk survives restarts. Each start creates a process, which runs the
//! server's own `Node` on a runtime whose time advances only with the simulation. This module can
//! start, advance and stop a member in every possible way, but does not decide when.

mod client_port;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_data::data_dir::{Identity, Origin};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::store::Memory;
use tenure_disk::wal::Wal;
use tenure_disk::{FakeDisk, Loss};
use tenure_state::raise::Skip;
use tenured::config::Config;
use tenured::node::{Leases, Reader, View, Watches, Writer};
use tenured::raft::Consensus;
use tenured::runtime::ids::Rng;
use tokio::sync::oneshot;

use crate::executor::Executor;
use crate::network::Network;
use crate::system::START_UNIX_TIME;
use task::{LocalClock, MemberTask};

/// Half of the server's defaults, so that more happens in the same simulated time.
pub const HEARTBEAT: Duration = Duration::from_millis(50);
pub const ELECTION: Duration = Duration::from_millis(500);
/// Maximum time that a healthy disk takes for a batch, in milliseconds.
pub const DISK_MS: u64 = 3;
/// Latency of a disk that completes no write until its latency is changed.
pub const HUNG: u64 = u64::MAX;

/// Cluster settings that all members share.
#[derive(Clone)]
pub struct ClusterConfig {
    pub cluster: ClusterId,
    pub founders: BTreeMap<u64, Vec<String>>,
    /// The clusters that this one has replaced, as by a recovery.
    pub replaces: Vec<u64>,
    /// Number of hosts for applications in the network of a [`Cluster`](crate::cluster::Cluster).
    pub hosts: usize,
    pub heartbeat: Duration,
    pub election: Duration,
    /// Members pass the admission to the cluster, and serve the gRPC API.
    pub is_complete: bool,
    pub quota_bytes: Option<u64>,
    pub revision_skip: Skip,
}

impl ClusterConfig {
    pub fn new(members: usize) -> ClusterConfig {
        let urls = |member| vec![format!("http://{}", Network::address(member))];
        let founders: BTreeMap<u64, Vec<String>> =
            (0..members).map(|member| (member_id(member).0, urls(member))).collect();
        ClusterConfig {
            cluster: ClusterId(0xc1),
            founders,
            replaces: Vec::new(),
            hosts: 0,
            heartbeat: HEARTBEAT,
            election: ELECTION,
            is_complete: false,
            quota_bytes: None,
            revision_skip: Skip::Clock,
        }
    }
}

/// Returns an id that is easy to read in reports: a1 for member 0, a2 for member 1.
pub fn member_id(member: usize) -> MemberId {
    MemberId(0xa1 + member as u64)
}

pub struct Member {
    pub index: usize,
    config: ClusterConfig,
    /// `None` while it waits to be added to the cluster again, or after it has lost its disk.
    pub identity: Option<Identity>,
    /// Set if it starts without an identity, and looks for its cluster as a new server does.
    is_searching: bool,
    /// Set once its identity would be on its disk.
    is_claimed: bool,
    /// `None` unless the cluster's members are complete.
    flags: Option<Arc<Config>>,
    pub disk: FakeDisk,
    pub memory: Memory,
    network: Network,
    /// Rate of the member's clock, in millionths of the simulated time.
    pub rate_ppm: u64,
    pub process: Option<Process>,
    /// Number of starts so far.
    pub runs: u64,
}

/// The contents of a member's disk.
#[cfg(test)]
pub struct Volume {
    identity: Option<Identity>,
    disk: FakeDisk,
    memory: Memory,
}

/// A member's run, from a start to its end.
pub struct Process {
    pub executor: Executor,
    published: Arc<Mutex<PublishedState>>,
    stop: Option<oneshot::Sender<()>>,
    disk_ms: Arc<AtomicU64>,
    sync_ms: Arc<AtomicU64>,
}

/// State that a running member publishes to the simulation.
#[derive(Default)]
struct PublishedState {
    /// The identity, once the member has written it.
    claimed: Option<Identity>,
    wal: Option<Wal>,
    handles: Option<MemberHandles>,
    serving: bool,
    exit_result: Option<Result<(), String>>,
}

/// Handles of a member, for clients and invariants.
#[derive(Clone)]
pub struct MemberHandles {
    pub view: Arc<View>,
    pub writer: Writer,
    pub reader: Reader,
    pub leases: Leases,
    #[cfg(test)]
    pub store: tenured::node::LocalStore,
    #[cfg(test)]
    pub members: tenured::node::Members,
    pub watches: Watches,
    pub consensus: Consensus,
    pub peers: tenured::peers::Peers,
}

/// An abrupt end of a member's process.
#[derive(Clone, Copy, Debug)]
pub enum CrashKind {
    /// The process is killed. The kernel keeps everything written, and closes the connections.
    Killed,
    /// The power is cut. Some of the unsynced data is lost, and the other members are not notified.
    PowerCut { seed: u64 },
}

impl Member {
    /// Creates a member that is not running, with an empty disk. `rate_ppm` is the speed of its
    /// clock, in millionths of the simulated time.
    pub fn new(index: usize, config: ClusterConfig, network: &Network, rate_ppm: u64) -> Member {
        let identity = Identity {
            cluster: config.cluster,
            member: member_id(index),
            token: "simulated".into(),
            origin: Origin::Founded,
            first_members: config.founders.clone(),
        };
        let flags =
            config.is_complete.then(|| Arc::new(client_port::configure(index, config.founders.len())));

        Member {
            index,
            config,
            identity: Some(identity),
            is_searching: false,
            is_claimed: false,
            flags,
            disk: empty_disk(),
            memory: Memory::default(),
            network: network.clone(),
            rate_ppm,
            process: None,
            runs: 0,
        }
    }

    /// Starts a new process on the member's disk, unless it waits to be added again. The process runs
    /// only during [`Member::step`].
    pub fn start(&mut self, now_ms: u64, mut rng: Rng) {
        if self.identity.is_none() && !self.is_searching {
            return;
        }
        self.record_claim();
        self.network.power_on(self.index);
        self.runs += 1;

        let executor = Executor::new(now_ms, self.rate_ppm, &mut rng);
        let published = Arc::new(Mutex::new(PublishedState::default()));
        let (stop, stopped) = oneshot::channel();
        let disk_ms = Arc::new(AtomicU64::new(DISK_MS));
        let sync_ms = Arc::new(AtomicU64::new(0));
        let unix_ms = START_UNIX_TIME.as_millis() as u64 + now_ms;
        let task = MemberTask {
            index: self.index,
            config: self.config.clone(),
            identity: self.identity.clone(),
            is_claimed: self.is_claimed,
            flags: self.flags.clone(),
            disk: self.disk.clone(),
            memory: self.memory.clone(),
            net: Arc::new(self.network.endpoint(self.index)),
            clock: Arc::new(LocalClock { base: executor.base, unix_ms }),
            published: published.clone(),
            disk_ms: disk_ms.clone(),
            sync_ms: sync_ms.clone(),
        };
        executor.spawn(async move {
            let outcome = task.run(rng, stopped).await;
            task.published.lock().exit_result = Some(outcome);
        });

        self.process = Some(Process { executor, published, stop: Some(stop), disk_ms, sync_ms });
    }

    /// Kills the member, and discards its data and its identity.
    pub fn erase(&mut self, kind: CrashKind) {
        self.crash(kind);
        self.identity = None;
        self.is_claimed = false;
        self.disk = empty_disk();
        self.memory = Memory::default();
    }

    /// Keeps the identity that the process has written for later starts.
    fn record_claim(&mut self) {
        if let Some(identity) =
            self.process.as_ref().and_then(|process| process.published.lock().claimed.take())
        {
            self.identity = Some(identity);
            self.is_claimed = true;
        }
    }

    /// Returns a copy of the member's disk, as a snapshot of its volume would be.
    #[cfg(test)]
    pub fn copy_volume(&mut self) -> Volume {
        self.record_claim();
        let identity = self.identity.clone().filter(|_| self.is_claimed);
        Volume { identity, disk: self.disk.fork(), memory: self.memory.fork() }
    }

    /// Gives the stopped member another disk, or an empty one.
    #[cfg(test)]
    pub fn mount(&mut self, volume: Option<Volume>) {
        self.erase(CrashKind::Killed);
        self.is_searching = true;
        if let Some(Volume { identity, disk, memory }) = volume {
            self.is_claimed = identity.is_some();
            self.identity = identity;
            self.disk = disk;
            self.memory = memory;
            self.disk.cut_power(Loss::Everything);
            self.memory.cut_power(0);
        }
    }

    /// Returns whether the member's process is suspended.
    pub fn is_paused(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.executor.frozen_until_ms > 0)
    }

    /// Runs the member up to this simulated time. Does nothing while the member is down or frozen.
    pub fn step(&mut self, now_ms: u64) {
        if let Some(process) = &mut self.process {
            process.executor.step(now_ms);
        }
    }

    /// Crashes the member. `kind` decides which unsynced writes survive.
    pub fn crash(&mut self, kind: CrashKind) {
        self.record_claim();
        let Some(process) = self.process.take() else { return };
        match kind {
            CrashKind::Killed => {
                // The disk and the store lose nothing.
                self.disk.cut_power(Loss::Nothing);
                self.memory.cut_power(usize::MAX);
                self.network.close_connections(self.index);
                drop(process);
                self.network.power_on(self.index);
            }
            CrashKind::PowerCut { seed } => {
                let mut rng = Rng::seeded(seed);
                let loss = match rng.below(3) {
                    0 => Loss::Everything,
                    1 => Loss::Pages(seed),
                    _ => Loss::Sectors(seed),
                };

                self.disk.cut_power(loss);
                let kept_batches = rng.below(self.memory.unsynced() as u64 + 1) as usize;
                self.memory.cut_power(kept_batches);
                self.network.power_off(self.index);
                drop(process);
            }
        }
    }

    /// Starts a graceful shutdown. [`Member::exit_result`] returns its result.
    pub fn stop(&mut self) {
        if let Some(stop) = self.process.as_mut().and_then(|process| process.stop.take()) {
            // An error means that the member has already ended.
            let _ = stop.send(());
        }
    }

    /// Returns the result of the member's process, if it has exited.
    pub fn exit_result(&self) -> Option<Result<(), String>> {
        self.process.as_ref()?.published.lock().exit_result.clone()
    }

    /// Returns true if the member is running and considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.with_handles(|handles| handles.consensus.leadership().borrow().is_leader) == Some(true)
    }

    pub fn serving(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.published.lock().serving)
    }

    /// Returns true if the member was asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.stop.is_none())
    }

    /// Returns the member's handles, or `None` until its node has started. The member may not be
    /// serving clients yet.
    pub fn handles(&self) -> Option<MemberHandles> {
        self.with_handles(MemberHandles::clone)
    }

    /// Like [`Member::handles`], but without the cost of cloning them, for use in every step.
    pub fn with_handles<T>(&self, read: impl FnOnce(&MemberHandles) -> T) -> Option<T> {
        self.process.as_ref()?.published.lock().handles.as_ref().map(read)
    }

    pub fn wal(&self) -> Option<Wal> {
        self.process.as_ref()?.published.lock().wal.clone()
    }

    /// Spawns a task on the member's runtime. Does nothing if the member is not running.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(process) = &self.process {
            process.executor.spawn(task);
        }
    }

    pub fn set_disk_latency(&self, max_ms: u64) {
        if let Some(process) = &self.process {
            process.disk_ms.store(max_ms, Ordering::Relaxed);
        }
    }

    /// Makes every batch of the log take `ms` longer.
    pub fn set_sync_time(&self, ms: u64) {
        if let Some(process) = &self.process {
            process.sync_ms.store(ms, Ordering::Relaxed);
        }
    }
}

fn empty_disk() -> FakeDisk {
    let disk = FakeDisk::default();
    disk.allow_direct_writes();
    disk
}
