//! The main task of a simulated member. It starts and stops the server's parts in the order of
//! `tenured::serve`, which itself needs real files, sockets and signals.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_data::data_dir::{Identity, Origin};
use tenure_disk::store::{Memory, Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions, Workers};
use tenure_disk::{Disk, FakeDisk};
use tenure_proto::internal::{ReplacedCluster, Timeline};
use tenure_state::LessorLimits;
use tenured::joining::{self, Founding, Inquiry};
use tenured::metrics::{Meters, Registry};
use tenured::node::{Node, Pace, Retention, Rules, Settings};
use tenured::peers::incarnations::Stage;
use tenured::peers::{self, Peers};
use tenured::process::readiness::Readiness;
use tenured::runtime::clock::Clock;
use tenured::runtime::ids::Rng;
use tenured::transport::net::Net;
use tenured::transport::tls::Schemes;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::client_port::ClientPort;
use super::{ClusterConfig, DISK_MS, HUNG, MemberHandles, PublishedState};
use crate::network::Network;

/// Low enough that snapshots are taken and sent in every run.
const SNAPSHOT_ENTRIES: u64 = 150;
const KEPT_ENTRIES: u64 = 40;
/// Reached before a batch of entries is due to be purged, but not in a short outage.
const KEPT_BYTES: u64 = 256 << 10;
/// The server's limit for the calls in progress when it stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const PLAIN: Schemes = Schemes { plain: true, tls: false };

type Failure = Box<dyn Error + Send + Sync>;

/// The member's clock, which follows the time of its runtime.
pub struct LocalClock {
    pub base: Instant,
    pub unix_ms: u64,
}

impl Clock for LocalClock {
    fn now_ms(&self) -> u64 {
        self.base.elapsed().as_millis() as u64
    }

    fn unix_ms(&self) -> u64 {
        self.unix_ms + self.now_ms()
    }
}

pub struct MemberTask {
    pub index: usize,
    pub config: ClusterConfig,
    /// `None` if the member has to found or join a cluster.
    pub identity: Option<Identity>,
    pub is_claimed: bool,
    pub flags: Option<Arc<tenured::config::Config>>,
    pub disk: FakeDisk,
    pub memory: Memory,
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    pub(super) published: Arc<Mutex<PublishedState>>,
    pub disk_ms: Arc<AtomicU64>,
    pub sync_ms: Arc<AtomicU64>,
}

impl MemberTask {
    /// Starts the node and its servers, and runs them until `stopped` fires.
    pub async fn run(&self, rng: Rng, stopped: oneshot::Receiver<()>) -> Result<(), String> {
        self.serve(rng, stopped).await.map_err(|error| error.to_string())
    }

    async fn serve(&self, mut rng: Rng, mut stopped: oneshot::Receiver<()>) -> Result<(), Failure> {
        let port = peers::Port::new(self.clock.clone(), self.config.election);
        let mut peer_server = None;
        let identity = match self.identity.clone() {
            Some(identity) => identity,
            None => {
                peer_server = Some(self.listen_to_peers(&port).await?);
                self.resolve_identity(&port, rng.next_u64()).await?
            }
        };

        let registry = Arc::new(Registry::default());
        let node = self.start_node(&identity, rng, &registry).await?;
        self.published.lock().handles = Some(handles(&node));

        let mut clients = self.flags.clone().map(|flags| ClientPort::new(flags, &node, registry));
        port.open(node.peer_services(clients.iter().flat_map(ClientPort::peer_services)), node.peers.clone());
        let peer_server = match peer_server {
            Some(server) => server,
            None => self.listen_to_peers(&port).await?,
        };

        // An error of `stopped` also means that the member must stop: the sender was dropped.
        let is_ready = tokio::select! {
            biased;
            _ = &mut stopped => false,
            ready = self.wait_until_ready(&node, &identity) => ready.map(|()| true)?,
        };

        if let Some(clients) = clients.take_if(|_| is_ready) {
            self.serve_clients(&node, &identity, clients, stopped).await?;
        } else if is_ready {
            self.published.lock().serving = true;
            let _ = stopped.await;
        }

        self.published.lock().serving = false;
        peer_server.abort();
        node.stop().await;
        Ok(())
    }

    async fn listen_to_peers(&self, port: &peers::Port) -> Result<JoinHandle<()>, Failure> {
        let listener = self.net.listen(Network::address(self.index), PLAIN).await?;
        Ok(tokio::spawn(port.clone().serve(listener, std::future::pending())))
    }

    async fn resolve_identity(&self, port: &peers::Port, random: u64) -> Result<Identity, Failure> {
        let flags = self.flags.as_ref().ok_or("only a complete member can look for its cluster")?;
        let founding = Founding { random, sole_wait: flags.initial_peer_wait() };
        let readiness = Readiness::default();
        let timeout = self.config.election;
        let inquiry = Inquiry { net: &self.net, clock: &*self.clock, readiness: &readiness, port, timeout };

        let state = flags.initial_cluster_state();
        let (identity, _) = joining::resolve_identity(&flags.bootstrap()?, state, founding, inquiry).await?;
        Ok(identity)
    }

    async fn start_node(
        &self,
        identity: &Identity,
        mut rng: Rng,
        registry: &Arc<Registry>,
    ) -> Result<Node, Failure> {
        let settings = self.settings(identity, rng.next_u64(), registry);
        let wal = Wal::open(Arc::new(self.disk.clone()), Path::new("/wal"), log_options())?;
        self.published.lock().wal = Some(wal.clone());
        let store = Store::in_memory(&self.memory, StoreOptions::default());
        let peers = Peers::new(identity.cluster, identity.member, self.net.clone(), self.config.election);
        if !self.config.replaces.is_empty() {
            // Without their members, none is told to stop, as if they never reached this cluster.
            let replaced =
                self.config.replaces.iter().map(|&cluster| ReplacedCluster { cluster, ..Default::default() });
            let cluster = identity.cluster.0;
            peers.set_timeline(Timeline { cluster, replaced: replaced.collect(), ..Default::default() });
        }

        let incarnation = self.config.is_complete.then(|| rng.next_u64());
        tokio::spawn(drive_wal(wal.clone(), self.disk_ms.clone(), self.sync_ms.clone(), rng));
        if let Some(incarnation) = incarnation {
            self.open_incarnations(&peers, &wal, &store, incarnation).await?;
            if identity.first_members.len() == 1 {
                peers.incarnations().set_stage(Stage::Admitted);
            }
        }
        Ok(Node::start(settings, self.clock.clone(), peers, wal, store).await?)
    }

    async fn open_incarnations(
        &self,
        peers: &Peers,
        wal: &Wal,
        store: &Store,
        new: u64,
    ) -> Result<(), Failure> {
        let dir = Path::new("/data");
        self.disk.create_dir(dir)?;
        let disk = Arc::new(self.disk.clone());
        tokio::spawn(joining::open_incarnations(peers, disk, dir, wal, store, self.is_claimed, new).await?);
        Ok(())
    }

    async fn wait_until_ready(&self, node: &Node, identity: &Identity) -> Result<(), Failure> {
        let claim = || {
            self.published.lock().claimed = Some(identity.clone());
            Ok::<(), joining::Error>(())
        };
        node.join_cluster(identity, &self.net, self.config.election, claim).await?;
        Ok(node.ready(identity.member).await?)
    }

    /// Serves the API until `stopped` fires, then hands over the leadership and drains the calls.
    async fn serve_clients(
        &self,
        node: &Node,
        identity: &Identity,
        clients: ClientPort,
        stopped: oneshot::Receiver<()>,
    ) -> Result<(), Failure> {
        let listener = self.net.listen(Network::client_address(self.index), PLAIN).await?;
        let (stop, stopping) = watch::channel(false);
        let server = tokio::spawn(clients.serve(node, identity, listener, stopping));
        node.readiness.set_serving();
        self.published.lock().serving = true;

        let _ = stopped.await;
        self.published.lock().serving = false;
        node.members.hand_over_leadership().await;
        stop.send_replace(true);
        node.watches.stop();

        // Calls that take longer end with the process.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, server).await;
        Ok(())
    }

    fn settings(
        &self,
        identity: &Identity,
        first_proposal_number: u64,
        registry: &Arc<Registry>,
    ) -> Settings {
        Settings {
            member: identity.member,
            name: format!("m{}", self.index + 1),
            client_urls: vec![format!("http://{}", Network::client_address(self.index))],
            dns_names: None,
            founders: match identity.origin {
                Origin::Founded => identity.first_members.clone(),
                Origin::Joined => BTreeMap::new(),
            },
            heartbeat: self.config.heartbeat,
            election: self.config.election,
            snapshot_entries: SNAPSHOT_ENTRIES,
            kept_entries: KEPT_ENTRIES,
            kept_bytes: KEPT_BYTES,
            pre_vote: true,
            // Low, so that some leases of every run have checkpoints.
            lessor: LessorLimits { ordinary_ttl_max_s: 3, ..LessorLimits::default() },
            sweep: Pace { keys_per_step: 16, step_delay: Duration::from_millis(10) },
            // Small, so that most records come from the store, as in a large cluster.
            record_bytes_max: 512,
            recent_change_bytes_max: 16 << 20,
            request_bytes_max: 1 << 20,
            quota_bytes_max: self.config.quota_bytes,
            data_memory_bytes: u64::MAX,
            watch_memory_bytes: usize::MAX,
            retention: Retention::Everything,
            compact_when_full: self.config.quota_bytes.is_some(),
            event_history: true,
            watch_progress_interval: Duration::from_secs(2),
            first_proposal_number,
            readiness: Readiness::default(),
            meters: Arc::new(Meters::new(registry, Duration::MAX)),
            // Disabled, because the simulation's invariants compare more than this check does.
            corruption_check_interval: Duration::ZERO,
            token: identity.token.clone(),
            membership: Rules { strict: true, learners_max: 1 },
            feature_level_max: tenure_state::level::LATEST,
            revision_skip: self.config.revision_skip,
            leader_priority: 0,
        }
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
        #[cfg(test)]
        members: node.members.clone(),
        watches: node.watches.clone(),
        consensus: node.consensus.clone(),
        peers: node.peers.clone(),
    }
}

/// Stands in for the WAL's writer thread: repeatedly processes the queued writes after a random
/// disk latency of up to `max_ms`, and a further `sync_ms` if there are any.
async fn drive_wal(wal: Wal, max_ms: Arc<AtomicU64>, sync_ms: Arc<AtomicU64>, mut rng: Rng) {
    loop {
        let latency_ms = match max_ms.load(Ordering::Relaxed) {
            HUNG => DISK_MS,
            max_ms => rng.below(max_ms + 1),
        };
        tokio::time::sleep(Duration::from_millis(latency_ms)).await;

        let sync_ms = sync_ms.load(Ordering::Relaxed);
        if sync_ms > 0 && wal.inspector().pending_write().is_some() {
            tokio::time::sleep(Duration::from_millis(sync_ms)).await;
        }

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
