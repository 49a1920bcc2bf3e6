//! A simulated member. Its disk survives restarts. Each start creates a process, which runs the
//! server's own `Node` on a runtime whose time advances only with the simulation. This module can
//! start, advance and stop a member in every possible way, but does not decide when.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::store::{Memory, Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions, Workers};
use tenure_disk::{FakeDisk, Loss};
use tenured::metrics::Meters;
use tenured::node::{Leases, Node, Pace, Reader, Retention, Rules, Settings, View, Watches, Writer};
use tenured::peers::{self, Peers};
use tenured::raft::Consensus;
use tenured::runtime::clock::Clock;
use tenured::runtime::ids::Rng;
use tenured::transport::net::Net;
use tenured::transport::tls::Schemes;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::network::{Endpoint, Network};
use crate::time::START_UNIX_TIME;

/// Half of the server's defaults, so that more happens in the same simulated time.
pub const HEARTBEAT: Duration = Duration::from_millis(50);
pub const ELECTION: Duration = Duration::from_millis(500);
/// Low enough that snapshots are taken and sent in every run.
const SNAPSHOT_ENTRIES: u64 = 150;
const KEPT_ENTRIES: u64 = 40;
/// Reached before a batch of entries is due to be purged, but not in a short outage.
const KEPT_BYTES: u64 = 256 << 10;
/// Maximum time that a healthy disk takes for a batch, in milliseconds.
pub const DISK_MS: u64 = 3;
/// Latency of a disk that completes no write until its latency is changed.
pub const HUNG: u64 = u64::MAX;

const PLAIN: Schemes = Schemes { plain: true, tls: false };

/// Cluster settings that all members share.
#[derive(Clone)]
pub struct ClusterConfig {
    pub cluster: ClusterId,
    pub founders: BTreeMap<u64, Vec<String>>,
    pub heartbeat: Duration,
    pub election: Duration,
}

impl ClusterConfig {
    pub fn new(members: usize) -> ClusterConfig {
        let urls = |member| vec![format!("http://{}", Network::address(member))];
        let founders: BTreeMap<u64, Vec<String>> =
            (0..members).map(|member| (member_id(member).0, urls(member))).collect();
        let ids: Vec<MemberId> = founders.keys().map(|id| MemberId(*id)).collect();
        ClusterConfig {
            cluster: ClusterId::from_members(&ids),
            founders,
            heartbeat: HEARTBEAT,
            election: ELECTION,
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
    pub disk: FakeDisk,
    pub memory: Memory,
    endpoint: Endpoint,
    network: Network,
    /// Rate of the member's clock, in millionths of the simulated time.
    pub rate_ppm: u64,
    pub process: Option<Process>,
    /// Number of starts so far.
    pub runs: u64,
}

/// A member's run, from a start to its end.
pub struct Process {
    runtime: Runtime,
    base: Instant,
    started_ms: u64,
    /// Time on the member's own clock, in milliseconds since the start.
    uptime_ms: u64,
    published: Arc<Mutex<PublishedState>>,
    stop: Option<oneshot::Sender<()>>,
    disk_ms: Arc<AtomicU64>,
    /// Simulated time until which the member is suspended.
    pub frozen_until_ms: u64,
}

/// State that a running member publishes to the simulation.
#[derive(Default)]
struct PublishedState {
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
    pub watches: Watches,
    pub consensus: Consensus,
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
        let disk = FakeDisk::default();
        disk.allow_direct_writes();
        Member {
            index,
            config,
            disk,
            memory: Memory::default(),
            endpoint: network.endpoint(index),
            network: network.clone(),
            rate_ppm,
            process: None,
            runs: 0,
        }
    }

    /// Starts a new process on the member's disk. The process runs only during [`Member::step`].
    pub fn start(&mut self, now_ms: u64, mut rng: Rng) {
        self.network.power_on(self.index);
        self.runs += 1;

        let runtime = runtime(&mut rng);
        let base = runtime.block_on(async { Instant::now() });
        let published = Arc::new(Mutex::new(PublishedState::default()));
        let (stop, stopped) = oneshot::channel();
        let disk_ms = Arc::new(AtomicU64::new(DISK_MS));
        let task = MemberTask {
            index: self.index,
            config: self.config.clone(),
            disk: self.disk.clone(),
            memory: self.memory.clone(),
            net: Arc::new(self.endpoint.clone()),
            clock: Arc::new(LocalClock { base, unix_ms: START_UNIX_TIME.as_millis() as u64 + now_ms }),
            published: published.clone(),
            disk_ms: disk_ms.clone(),
            rng,
        };
        runtime.spawn(async move {
            let published = task.published.clone();
            let outcome = task.run(stopped).await;
            published.lock().exit_result = Some(outcome);
        });

        self.process = Some(Process {
            runtime,
            base,
            started_ms: now_ms,
            uptime_ms: 0,
            published,
            stop: Some(stop),
            disk_ms,
            frozen_until_ms: 0,
        });
    }

    /// Returns whether the member's process is suspended.
    pub fn is_paused(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.frozen_until_ms > 0)
    }

    /// Runs the member up to this simulated time. Does nothing while the member is down or frozen.
    pub fn step(&mut self, now_ms: u64) {
        let rate_ppm = self.rate_ppm;
        let Some(process) = &mut self.process else { return };
        if now_ms < process.frozen_until_ms {
            return;
        }
        // Convert to the uptime on the member's own clock, which runs at its own rate.
        let until_ms = (now_ms - process.started_ms) * rate_ppm / 1_000_000;
        if until_ms <= process.uptime_ms {
            return;
        }

        let target = process.base + Duration::from_millis(until_ms);
        let missed_ms = until_ms - process.uptime_ms;
        // The first step after a suspension resets `frozen_until_ms` to 0.
        let was_frozen = process.frozen_until_ms > 0;
        process.runtime.block_on(async {
            if was_frozen {
                // After a suspension, the clock has jumped.
                tokio::time::advance(Duration::from_millis(missed_ms)).await;
            }
            tokio::time::sleep_until(target).await;
        });

        process.frozen_until_ms = 0;
        process.uptime_ms = until_ms;
    }

    /// Crashes the member. `kind` decides which unsynced writes survive.
    pub fn crash(&mut self, kind: CrashKind) {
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
        self.handles().is_some_and(|handles| handles.consensus.leadership().borrow().is_leader)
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
        self.process.as_ref()?.published.lock().handles.clone()
    }

    pub fn wal(&self) -> Option<Wal> {
        self.process.as_ref()?.published.lock().wal.clone()
    }

    /// Spawns a task on the member's runtime. Does nothing if the member is not running.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(process) = &self.process {
            process.runtime.spawn(task);
        }
    }

    pub fn set_disk_latency(&self, max_ms: u64) {
        if let Some(process) = &self.process {
            process.disk_ms.store(max_ms, Ordering::Relaxed);
        }
    }
}

/// Creates a single-threaded runtime with a paused clock. With `--cfg tokio_unstable` (set by
/// `cargo sim`), also seeds Tokio's random number generator, to make scheduling deterministic.
fn runtime(rng: &mut Rng) -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);

    // Drawn in every build, so that later random numbers do not depend on `tokio_unstable`.
    let seed = rng.next_u64();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    let _ = seed;
    builder.build().expect("a runtime without I/O drivers always builds")
}

/// The member's clock, which follows the time of its runtime.
struct LocalClock {
    base: Instant,
    unix_ms: u64,
}

impl Clock for LocalClock {
    fn now_ms(&self) -> u64 {
        self.base.elapsed().as_millis() as u64
    }

    fn unix_ms(&self) -> u64 {
        self.unix_ms + self.now_ms()
    }
}

/// The task that runs a member.
struct MemberTask {
    index: usize,
    config: ClusterConfig,
    disk: FakeDisk,
    memory: Memory,
    net: Arc<dyn Net>,
    clock: Arc<dyn Clock>,
    published: Arc<Mutex<PublishedState>>,
    disk_ms: Arc<AtomicU64>,
    rng: Rng,
}

impl MemberTask {
    /// Starts the node and its peer server, and runs them until `stopped` fires.
    async fn run(self, mut stopped: oneshot::Receiver<()>) -> Result<(), String> {
        let MemberTask { index, config, disk, memory, net, clock, published, disk_ms, mut rng } = self;
        let first_proposal_number = rng.next_u64();
        let wal =
            Wal::open(Arc::new(disk), Path::new("/wal"), log_options()).map_err(|error| error.to_string())?;
        published.lock().wal = Some(wal.clone());
        tokio::spawn(drive_wal(wal.clone(), disk_ms, rng));

        let store = Store::in_memory(&memory, StoreOptions::default());
        let local_id = member_id(index);
        let peers = Peers::new(config.cluster, local_id, net.clone(), config.election);
        let port = peers::Port::new(clock.clone(), config.election);
        let node = Node::start(settings(index, &config, first_proposal_number), clock, peers, wal, store);
        let node = node.await.map_err(|error| error.to_string())?;
        published.lock().handles = Some(handles(&node));

        let listener = net.listen(Network::address(index), PLAIN).await.map_err(|error| error.to_string())?;
        let (close, closing) = oneshot::channel::<()>();
        port.open(node.peer_services([]), node.peers.clone());
        let serving = tokio::spawn(port.serve(listener, async {
            // An error also means that the server must close: the sender was dropped.
            let _ = closing.await;
        }));

        tokio::select! {
            biased;
            // An error also means that the member must stop: the sender was dropped.
            _ = &mut stopped => {}
            ready = node.ready(local_id) => {
                ready.map_err(|error| error.to_string())?;
                published.lock().serving = true;
                let _ = stopped.await;
            }
        }

        published.lock().serving = false;
        drop(close);
        serving.abort();
        node.stop().await;
        Ok(())
    }
}

fn handles(node: &Node) -> MemberHandles {
    MemberHandles {
        view: node.view.clone(),
        writer: node.writer.clone(),
        reader: node.reader.clone(),
        leases: node.leases.clone(),
        #[cfg(test)]
        store: node.local_store(),
        watches: node.watches.clone(),
        consensus: node.consensus.clone(),
    }
}

/// Stands in for the WAL's writer thread: repeatedly processes the queued writes after a random
/// disk latency of up to `max_ms`.
async fn drive_wal(wal: Wal, max_ms: Arc<AtomicU64>, mut rng: Rng) {
    loop {
        let latency_ms = match max_ms.load(Ordering::Relaxed) {
            HUNG => DISK_MS,
            max_ms => rng.below(max_ms + 1),
        };
        tokio::time::sleep(Duration::from_millis(latency_ms)).await;

        // Loaded again, because the disk may have hung or recovered during the sleep.
        if max_ms.load(Ordering::Relaxed) != HUNG {
            wal.work();
        }
    }
}

/// Returns WAL options with small segments, so that segments are often created, purged and reused.
fn log_options() -> WalOptions {
    WalOptions {
        segment_bytes: 32 << 10,
        first_segment_bytes: 8 << 10,
        tail_bytes_max: 64 << 10,
        workers: Workers::Manual,
        ..WalOptions::default()
    }
}

fn settings(index: usize, config: &ClusterConfig, first_proposal_number: u64) -> Settings {
    Settings {
        member: member_id(index),
        name: format!("m{}", index + 1),
        client_urls: vec![format!("http://10.0.0.{}:2379", index + 1)],
        founders: config.founders.clone(),
        heartbeat: config.heartbeat,
        election: config.election,
        snapshot_entries: SNAPSHOT_ENTRIES,
        kept_entries: KEPT_ENTRIES,
        kept_bytes: KEPT_BYTES,
        pre_vote: true,
        sweep: Pace { keys_per_step: 16, step_delay: Duration::from_millis(10) },
        // Small, so that most records come from the store, as in a large cluster.
        record_bytes_max: 512,
        recent_change_bytes_max: 16 << 20,
        request_bytes_max: 1 << 20,
        quota_bytes_max: None,
        retention: Retention::Everything,
        compact_when_full: false,
        event_history: true,
        watch_progress_interval: Duration::from_secs(2),
        first_proposal_number,
        readiness: tenured::process::readiness::Readiness::default(),
        meters: Meters::unregistered(),
        // Disabled, because the simulation's invariants compare more than this check does.
        corruption_check_interval: Duration::ZERO,
        token: "simulated".into(),
        membership: Rules { strict: true, learners_max: 1 },
        feature_level_max: tenure_state::level::LATEST,
        leader_priority: 0,
    }
}
