//! Finds this member's cluster, opens its log and its store, and starts the node on them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tenure_data::data_dir::{DataDir, Identity, Marker, Origin};
use tenure_data::log_owner;
use tenure_data::recovery::{copy_timeline, stored_timeline};
use tenure_data::urls::Address;
use tenure_disk::Files;
use tenure_disk::store::{OpenError, Store, StoreEvent, StoreOptions};
use tenure_disk::wal::{self, Wal, WalOptions};
use tenure_proto::internal::Timeline;

use super::addresses::addresses;
use super::listeners::Servers;
use super::memory::{CacheSizes, MemoryPlan};
use super::security::Security;
use super::{Error, administrator, recovery};
use crate::config::{AutoCompaction, Config, ListenAddress};
use crate::joining::{self, Founding, Inquiry};
use crate::metrics::{Disk, Meters};
use crate::node::{Node, Pace, Retention, Rules, Settings, warn_of_small_disk};
use crate::peers::incarnations::Stage;
use crate::peers::{Peers, Port};
use crate::process::readiness::Readiness;
use crate::runtime::clock::Clock;
use crate::runtime::ids::Rng;
use crate::runtime::simulation::blocking;
use crate::transport::net::Net;

const LOADING: &str = "loading the data directory";

/// The parts of a member that exist before its node.
pub struct Startup<'a> {
    pub config: &'a Config,
    pub data_dir: Arc<DataDir>,
    pub clock: Arc<dyn Clock>,
    pub net: Arc<dyn Net>,
    pub readiness: Readiness,
    pub port: Port,
    /// The servers of `port`. They run until they are aborted, because draining client requests
    /// still needs Raft.
    pub peer_servers: Servers,
}

/// A member's open log and store.
#[derive(Clone)]
pub(super) struct Storage {
    pub wal: Wal,
    pub store: Store,
    pub log_dir: PathBuf,
}

impl Startup<'_> {
    /// Determines the member's identity, which may wait for other members, and starts its node.
    /// Claims the data directory if the member is already admitted.
    pub async fn start_node(&mut self, meters: Arc<Meters>) -> Result<(Identity, Node), Error> {
        let config = self.config;
        let was_forced = self.data_dir.has_marker(Marker::Forced);
        let memory = MemoryPlan::of(config);
        let caches = memory.caches;

        let (identity, timeline, storage) = match self.data_dir.identity().cloned() {
            Some(stored) => {
                let storage = self.open_storage(&caches, &meters).await?;
                log_owner::check(&storage.log_dir, &stored, &storage.wal)?;
                let identity = self.recover(stored, &storage).await?;
                let timeline = stored_timeline(self.data_dir.path(), &identity)?;
                (identity, timeline, storage)
            }
            None => self.start_empty(&caches, &meters).await?,
        };
        self.readiness.set_working(LOADING);
        if config.wal_dir.is_some() {
            log_owner::record(&Files, &storage.log_dir, &identity)?;
        }

        let peers = self.open_peers(&identity, timeline, &storage).await?;
        recovery::remember_force_flag(config, &self.data_dir, was_forced)?;

        let settings = node_settings(config, &identity, &memory, self.readiness.clone(), meters);
        let node = Node::start(settings, self.clock.clone(), peers, storage.wal, storage.store).await?;
        Ok((identity, node))
    }

    /// Finds the cluster of a member without data. Creates its log and store only then, so that a
    /// refused start leaves the directory empty.
    async fn start_empty(
        &mut self,
        caches: &CacheSizes,
        meters: &Arc<Meters>,
    ) -> Result<(Identity, Option<Timeline>, Storage), Error> {
        // An interrupted first start leaves a store, but has applied nothing.
        if self.data_dir.state_dir().exists()
            && self.open_storage(caches, meters).await?.store.applied().is_some()
        {
            return Err(self.data_dir.missing_identity().into());
        }

        let bootstrap = self.config.bootstrap()?;
        self.listen_to_peers().await?;
        self.readiness.set_waiting("this member has no data and is looking for its cluster");
        let state = self.config.initial_cluster_state();
        let founding =
            Founding { random: Rng::from_system().next_u64(), sole_wait: self.config.initial_peer_wait() };
        let (identity, timeline) =
            joining::resolve_identity(&bootstrap, state, founding, self.inquiry()).await?;

        // Refuse an existing log, which a separate --wal-dir can keep from a former data directory.
        let storage = self.open_storage(caches, meters).await?;
        if storage.wal.state().last.is_some() {
            return Err(joining::Error::ForeignLog(storage.log_dir).into());
        }
        Ok((identity, timeline, storage))
    }

    pub(super) fn inquiry(&self) -> Inquiry<'_> {
        let timeout = self.config.raft.election_timeout;
        Inquiry { net: &self.net, clock: &*self.clock, readiness: &self.readiness, port: &self.port, timeout }
    }

    /// Opens the listeners for the other members, unless they are open.
    ///
    /// A member without a cluster listens early, so that the others can see it. Any other member
    /// listens once its node runs, because refused connections tell followers that their leader is
    /// down.
    pub async fn listen_to_peers(&mut self) -> Result<(), Error> {
        if !self.peer_servers.is_empty() {
            return Ok(());
        }

        for (address, schemes) in addresses(&self.config.listen.peer) {
            let ListenAddress::Tcp(address) = *address else { continue };
            let listener = self.net.listen(address, schemes).await;
            let listener =
                listener.map_err(|source| Error::Listen { address, flag: "listen-peer-urls", source })?;
            self.peer_servers.spawn(self.port.clone().serve(listener, std::future::pending()));
        }
        Ok(())
    }

    /// Opens the log and the store on a blocking thread, so that the ports keep responding.
    async fn open_storage(&self, caches: &CacheSizes, meters: &Arc<Meters>) -> Result<Storage, Error> {
        self.readiness.set_working(LOADING);
        let log_dir = self.config.wal_dir.clone().unwrap_or_else(|| self.data_dir.log_dir());
        let state_dir = self.data_dir.state_dir();

        let log_meters = meters.clone();
        let log_options = WalOptions {
            segment_bytes: self.config.raft.log_segment_bytes,
            tail_bytes_max: caches.log_entries,
            observer: wal::Observer::new(move |event| report_log_event(event, &log_meters.disk)),
            ..WalOptions::default()
        };
        let store_meters = meters.clone();
        let store_options = StoreOptions {
            cache_bytes: caches.blocks,
            observer: Arc::new(move |event| report_store_event(event, &store_meters.disk)),
            ..StoreOptions::default()
        };

        let data_dir = self.config.data_dir.clone();
        let quota_bytes = self.config.limits.quota_bytes;
        let open = move || {
            let wal = open_log(&log_dir, log_options)?;
            let store = open_store(&state_dir, &wal, store_options)?;
            if let Some(quota_bytes) = quota_bytes {
                warn_of_small_disk(&data_dir, &store, quota_bytes);
            }
            Ok(Storage { wal, store, log_dir })
        };
        blocking(open).await?
    }

    /// Creates the table of peers with the stored incarnations.
    async fn open_peers(
        &self,
        identity: &Identity,
        timeline: Option<Timeline>,
        storage: &Storage,
    ) -> Result<Peers, Error> {
        let Startup { config, data_dir, net, .. } = self;
        let peers = Peers::new(identity.cluster, identity.member, net.clone(), config.raft.election_timeout);
        tokio::spawn(peers.foreign_calls().clone().expire(config.raft.election_timeout));
        peers.set_process_id(Rng::from_system().next_u64());
        if let Some(timeline) = timeline {
            peers.set_timeline(timeline);
        }

        let persist_incarnations = joining::open_incarnations(
            &peers,
            Arc::new(Files),
            &config.data_dir,
            &storage.wal,
            &storage.store,
            data_dir.was_claimed(),
            Rng::from_system().next_u64(),
        );
        tokio::spawn(persist_incarnations.await?);

        if identity.first_members.len() == 1 {
            // A single-member cluster has no peers that must admit the member.
            peers.incarnations().set_stage(Stage::Admitted);
        }
        if peers.incarnations().stage() == Stage::Admitted {
            self.claim(identity, &peers)?;
        }
        Ok(peers)
    }

    /// Stores the identity in the data directory. Call it as late as possible, so that a member
    /// that the cluster refuses can be restarted with different flags.
    fn claim(&self, identity: &Identity, peers: &Peers) -> Result<(), Error> {
        if let Some(timeline) = peers.timeline().filter(|_| !self.data_dir.was_claimed()) {
            copy_timeline(&Files, &self.data_dir, timeline, identity.member)?;
        }
        Ok(self.data_dir.claim(&Files, identity)?)
    }

    /// Warns if the cluster lists this member at another address than the advertised one. Either may be
    /// the outdated one, as during a switch to TLS.
    fn warn_of_stale_address(&self, node: &Node) {
        if let Some(advertised) = self.config.advertised_address()
            && let Some(listed) = node.members.local_address()
            && advertised != listed
        {
            tracing::warn!(
                "the cluster lists this member at {listed}, but --initial-advertise-peer-urls is {advertised}; if \
                 it has moved, run `tenure member update {} --peer-urls {advertised}`; otherwise correct the flag",
                node.peers.local_id()
            );
        }
    }

    /// Reports the data of a standalone server under flags for several other members. It would serve
    /// alone on each of their hosts. This stops only a start with `--initial-auth`, which expects a
    /// new cluster; otherwise a member with data starts whatever its `--initial-*` flags say.
    fn check_not_standalone(&self, node: &Node) -> Result<(), Error> {
        let Ok(configured) = self.config.initial_members().map(|bootstrap| bootstrap.addresses()) else {
            return Ok(());
        };
        let [only] = &node.members.list()[..] else { return Ok(()) };
        let stored = Address::parse(&only.peer_urls);
        if configured.len() == 1 || configured.iter().any(|address| address.overlaps(&stored)) {
            return Ok(());
        }

        let error = Error::Standalone { path: self.config.data_dir.clone(), url: stored.to_string() };
        if self.config.auth.initial_setting().is_some() && !node.view.auth_enabled() {
            return Err(error);
        }
        tracing::warn!("{error}");
        Ok(())
    }

    /// Completes startup: joins the cluster, catches up with it and sets up the root user.
    pub async fn wait_until_ready(
        &self,
        security: &Security,
        node: &Node,
        identity: &Identity,
    ) -> Result<(), Error> {
        self.check_not_standalone(node)?;
        self.warn_of_stale_address(node);

        let catch_up = async {
            // Give slow members no grace if this one is empty, because its inquiry has waited for them.
            let grace =
                if self.data_dir.was_claimed() { self.config.raft.election_timeout } else { Duration::ZERO };
            node.join_cluster(identity, &self.net, grace, || self.claim(identity, &node.peers)).await?;
            Ok::<(), Error>(node.ready(identity.member).await?)
        };
        tokio::select! {
            biased;
            result = catch_up => result?,
            never = node.explain_wait(identity, self.inquiry()) => match never {},
        }

        self.readiness.set_waiting("completing the setup of the cluster");
        recovery::complete_earlier(self.config, &self.data_dir, node).await?;
        administrator::set_up_root(self.config, security, node).await
    }
}

/// Opens the log, and reports an incomplete write that its recovery discarded.
fn open_log(dir: &Path, options: WalOptions) -> Result<Wal, Error> {
    #[cfg(not(feature = "planted"))]
    let disk = Arc::new(Files);
    #[cfg(feature = "planted")]
    let disk = crate::planted::disk();

    let wal = Wal::open(disk, dir, options)?;
    if let Some(torn) = &wal.recovery().torn {
        tracing::info!(file = %torn.file.display(), offset = torn.offset, bytes = torn.bytes,
            "discarded an incomplete, unacknowledged write at the end of the log");
    }
    Ok(wal)
}

/// Opens the store. A damaged store is replaced by an empty one if the log still has all entries
/// since the cluster was founded. The member then applies them again.
fn open_store(dir: &Path, log: &Wal, options: StoreOptions) -> Result<Store, OpenError> {
    let log_state = log.state();
    let is_complete = log_state.last.is_some() && log_state.last_purged.is_none();
    let damage = match Store::open(dir, options.clone()) {
        Err(OpenError::Rebuildable { cause, .. }) if is_complete => cause,
        outcome => return outcome,
    };

    let aside = Store::set_aside(dir)?;
    tracing::warn!(%damage, aside = %aside.display(),
        "the store is damaged; moved it aside to rebuild it from the complete log. Check the disk; you can \
         delete the old files once the member serves");
    Store::open(dir, options)
}

fn node_settings(
    config: &Config,
    identity: &Identity,
    memory: &MemoryPlan,
    readiness: Readiness,
    meters: Arc<Meters>,
) -> Settings {
    Settings {
        member: identity.member,
        token: identity.token.clone(),
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter().map(ToString::to_string).collect(),
        dns_names: (!config.dns.listen.is_empty()).then(|| config.dns.names.clone()),
        founders: match identity.origin {
            Origin::Founded => identity.first_members.clone(),
            Origin::Joined => BTreeMap::new(),
        },
        heartbeat: config.raft.heartbeat_interval,
        election: config.raft.election_timeout,
        snapshot_entries: config.raft.snapshot_count,
        kept_entries: config.raft.snapshot_catchup_entries,
        kept_bytes: config.raft.snapshot_catchup_bytes,
        pre_vote: config.raft.pre_vote,
        membership: Rules {
            strict: config.membership.strict_reconfig_check,
            learners_max: config.membership.learners_max,
        },
        feature_level_max: config.membership.feature_level_max,
        leader_priority: config.membership.leader_priority,
        revision_skip: config.recovery.revision_skip,
        lessor: tenure_state::LessorLimits::default(),
        sweep: Pace {
            keys_per_step: config.compaction.batch_limit as usize,
            step_delay: config.compaction.sleep_interval,
        },
        record_bytes_max: memory.caches.values,
        recent_change_bytes_max: memory.caches.changes,
        data_memory_bytes: memory.data,
        watch_memory_bytes: memory.watches,
        request_bytes_max: config.limits.request_bytes_max,
        quota_bytes_max: config.limits.quota_bytes,
        retention: match config.compaction.auto {
            AutoCompaction::Off => Retention::Everything,
            AutoCompaction::Periodic(period) => Retention::Time(period),
            AutoCompaction::Revision(kept) => Retention::Revisions(kept),
        },
        compact_when_full: config.compaction.when_full,
        event_history: config.compaction.keeps_events,
        watch_progress_interval: config.watch_progress_notify_interval,
        corruption_check_interval: config.corrupt_check_time,
        first_proposal_number: Rng::from_system().next_u64(),
        readiness,
        meters,
    }
}

/// Writes the write-ahead log's events to the server's log and counts them.
fn report_log_event(event: wal::WalEvent<'_>, meters: &Disk) {
    match event {
        wal::WalEvent::Warning(message) => tracing::warn!("write-ahead log warning: {message}"),
        wal::WalEvent::Broken(message) => {
            tracing::error!("the write-ahead log failed; stopping this member: {message}")
        }
        wal::WalEvent::Synced { entries, bytes, write, sync } => {
            meters.log_synced(entries, bytes, write, sync)
        }
        wal::WalEvent::SegmentStarted { .. } | wal::WalEvent::SegmentRemoved { .. } => {}
    }
}

/// Writes the store's events to the server's log and counts them.
fn report_store_event(event: StoreEvent, meters: &Disk) {
    match event {
        StoreEvent::Stalled { took } => {
            meters.store_stalled();
            tracing::warn!(?took, "writes to the store stalled; the disk is slow or full")
        }
        StoreEvent::Reclaimed { took, before, after } => {
            meters.space_reclaimed(took);
            tracing::info!(?took, before, after, "reclaimed the disk space of compacted records");
        }
        StoreEvent::Repaired { file, kept } => tracing::warn!(file = %file.display(), kept,
            "a crash or power failure damaged the end of the store's journal; truncated it and will replay \
             the lost writes from the log"),
        StoreEvent::Broken(fatal) => tracing::error!("the store failed; stopping this member: {fatal}"),
        StoreEvent::Committed { took, .. } => {
            meters.store_committed(took);
            #[cfg(feature = "planted")]
            crate::planted::delay_store();
        }
        StoreEvent::Synced { took } => meters.store_synced(took),
    }
}
