//! Opens the log and the store of this member and starts the node on them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use tenure_data::data_dir::{DataDir, Identity, Marker, Origin};
use tenure_data::recovery::{self, Recovery};
use tenure_data::urls::Url;
use tenure_disk::Files;
use tenure_disk::store::{OpenError, Store, StoreEvent, StoreOptions};
use tenure_disk::wal::{self, Wal, WalOptions};

use super::memory::CacheSizes;
use super::security::Security;
use super::{Error, administrator, new_cluster};
use crate::clock::Clock;
use crate::config::{AutoCompaction, Config};
use crate::ids::Rng;
use crate::joining;
use crate::metrics::{Disk, Meters};
use crate::node::{Node, Pace, Retention, Rules, Settings};
use crate::peers::Peers;
use crate::peers::incarnations::Stage;
use crate::transport::net::Net;

/// Opens the log and the store and starts the node on them. In between, claims the data directory
/// if the member is already admitted, applies `--force-new-cluster`, and begins any disaster
/// recovery.
pub async fn start(
    config: &Config,
    clock: Arc<dyn Clock>,
    disk: Arc<Files>,
    data_dir: &DataDir,
    identity: &Identity,
    net: Arc<dyn Net>,
    meters: Arc<Meters>,
) -> Result<Node, Error> {
    let caches = CacheSizes::with_values(config.value_cache_bytes);
    let wal = open_log(config, disk, data_dir, identity, &caches, meters.clone())?;
    check_recovery(config, data_dir, identity, &wal, &net).await?;

    let store_meters = meters.clone();
    let store_options = StoreOptions {
        cache_bytes: caches.blocks,
        read_cache_bytes: caches.records,
        observer: Arc::new(move |event| report_store_event(event, &store_meters.disk)),
        ..StoreOptions::default()
    };
    let store = open_store(&data_dir.state_dir(), &wal, store_options)?;

    let peers = Peers::new(identity.cluster, identity.member, net, config.raft.election_timeout);
    let new_incarnation = Rng::from_system().next_u64();
    let claimed = data_dir.was_claimed();
    let persist_incarnations = joining::open_incarnations(
        &peers,
        Arc::new(Files),
        &config.data_dir,
        &wal,
        &store,
        claimed,
        new_incarnation,
    )
    .await?;
    tokio::spawn(persist_incarnations);

    if identity.first_members.len() == 1 {
        // A single-member cluster has no peers that must admit the member.
        peers.incarnations().set_stage(Stage::Admitted);
    }
    if peers.incarnations().stage() == Stage::Admitted {
        claim(data_dir, identity)?;
    }

    new_cluster::force(config, &Files, data_dir, identity, &wal, &store)?;
    let recovery = recovery::begin(&Files, data_dir, &wal)?;
    let settings = node_settings(config, identity, caches, recovery, meters);
    Ok(Node::start(settings, clock, peers, wal, store).await?)
}

/// Fails if this is the first start after a restore or with `--force-new-cluster`, and the old
/// cluster still has a quorum.
async fn check_recovery(
    config: &Config,
    data_dir: &DataDir,
    identity: &Identity,
    wal: &Wal,
    net: &Arc<dyn Net>,
) -> Result<(), joining::Error> {
    // A member with data starts even if its `--initial-*` flags are invalid.
    let Ok(bootstrap) = config.initial_members() else { return Ok(()) };

    let is_forced = config.force_new_cluster && !data_dir.has_marker(Marker::Forced);
    // A restore with `--bump-revision` leaves no marker.
    let is_restored = identity.origin == Origin::Founded && recovery::is_unused(wal);
    if !data_dir.was_claimed() || !(is_forced || is_restored) {
        return Ok(());
    }

    let parse = |urls: &Vec<String>| urls.iter().filter_map(|url| Url::parse_peer(url).ok()).collect();
    let recovered: Vec<Vec<Url>> =
        if is_forced { Vec::new() } else { identity.first_members.values().map(parse).collect() };
    joining::check_old_cluster_is_down(&bootstrap, &recovered, net, config.raft.election_timeout).await
}

/// Stores the identity in the data directory, unless one is stored already. Call it as late as
/// possible, so that a member that the cluster refuses can be restarted with different flags.
fn claim(data_dir: &DataDir, identity: &Identity) -> Result<(), Error> {
    if !data_dir.was_claimed() {
        data_dir.claim(&Files, identity)?;
    }
    Ok(())
}

/// Completes startup: joins the cluster, finishes any disaster recovery and sets up the root user.
pub async fn wait_until_ready(
    config: &Config,
    security: &Security,
    node: &Node,
    data_dir: &DataDir,
    identity: &Identity,
    net: &Arc<dyn Net>,
) -> Result<(), Error> {
    node.join_cluster(identity, net, || claim(data_dir, identity)).await?;

    let recovered = async {
        node.complete_recovery().await;
        Ok(recovery::finish(&Files, data_dir)?)
    };
    tokio::try_join!(recovered, administrator::set_up_root(config, security, node, identity)).map(drop)
}

/// Opens the log, and reports an incomplete write that its recovery discarded. Fails if a member
/// that is joining for the first time finds entries in it.
fn open_log(
    config: &Config,
    disk: Arc<Files>,
    data_dir: &DataDir,
    identity: &Identity,
    caches: &CacheSizes,
    meters: Arc<Meters>,
) -> Result<Wal, Error> {
    let log_dir = config.wal_dir.clone().unwrap_or_else(|| data_dir.log_dir());
    let log_options = WalOptions {
        segment_bytes: config.raft.log_segment_bytes,
        tail_bytes_max: caches.log_entries,
        observer: wal::Observer::new(move |event| report_log_event(event, &meters.disk)),
        ..WalOptions::default()
    };
    #[cfg(feature = "planted")]
    let disk = {
        drop(disk);
        crate::planted::disk()
    };
    let wal = Wal::open(disk, &log_dir, log_options)?;
    if let Some(torn) = &wal.recovery().torn {
        tracing::info!(file = %torn.file.display(), offset = torn.offset, bytes = torn.bytes,
            "discarded an incomplete, unacknowledged write at the end of the log");
    }

    // A separate --wal-dir can outlive the data directory of a member that was replaced.
    if identity.origin == Origin::Joined && !data_dir.was_claimed() && wal.state().last.is_some() {
        return Err(joining::Error::ForeignLog { member: identity.member, dir: log_dir }.into());
    }
    Ok(wal)
}

/// Opens the store. A damaged store is replaced by an empty one if the log still has all entries
/// since the cluster was founded. The member then applies them again.
fn open_store(dir: &Path, log: &Wal, options: StoreOptions) -> Result<Store, OpenError> {
    let log_state = log.state();
    let is_complete = log_state.last.is_some() && log_state.last_purged.is_none();
    let damage = match Store::open(dir, options.clone()) {
        Err(damage @ OpenError::Rebuildable { .. }) if is_complete => damage,
        outcome => return outcome,
    };

    let aside = Store::set_aside(dir)?;
    tracing::warn!(%damage, aside = %aside.display(),
        "the store is damaged; moved it aside to rebuild it from the complete log");
    Store::open(dir, options)
}

fn node_settings(
    config: &Config,
    identity: &Identity,
    caches: CacheSizes,
    recovery: Option<Recovery>,
    meters: Arc<Meters>,
) -> Settings {
    Settings {
        member: identity.member,
        token: identity.token.clone(),
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter().map(ToString::to_string).collect(),
        founders: match identity.origin {
            Origin::Founded => identity.first_members.clone(),
            Origin::Joined => BTreeMap::new(),
        },
        heartbeat: config.raft.heartbeat_interval,
        election: config.raft.election_timeout,
        snapshot_entries: config.raft.snapshot_count,
        kept_entries: config.raft.snapshot_catchup_entries,
        pre_vote: config.raft.pre_vote,
        membership: Rules {
            strict: config.membership.strict_reconfig_check,
            learners_max: config.membership.learners_max,
        },
        feature_level_max: config.membership.feature_level_max,
        leader_priority: config.membership.leader_priority,
        sweep: Pace {
            keys_per_step: config.compaction.batch_limit as usize,
            step_delay: config.compaction.sleep_interval,
        },
        record_bytes_max: caches.values,
        recent_change_bytes_max: caches.changes,
        request_bytes_max: config.limits.request_bytes_max,
        quota_bytes_max: config.limits.quota_bytes,
        retention: match config.compaction.auto {
            AutoCompaction::Off => Retention::Everything,
            AutoCompaction::Periodic(period) => Retention::Time(period),
            AutoCompaction::Revision(kept) => Retention::Revisions(kept),
        },
        watch_progress_interval: config.watch_progress_notify_interval,
        corruption_check_interval: config.corrupt_check_time,
        first_proposal_number: Rng::from_system().next_u64(),
        recovery,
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
        StoreEvent::ReclaimFailed(reason) => tracing::warn!("cannot reclaim disk space: {reason}"),
        StoreEvent::Repaired { file, kept } => tracing::warn!(file = %file.display(), kept,
            "a power failure damaged the end of the store's journal; truncated it and will replay the lost \
             writes from the log"),
        StoreEvent::Broken(fatal) => tracing::error!("the store failed; stopping this member: {fatal}"),
        StoreEvent::Committed { took, .. } => {
            meters.store_committed(took);
            #[cfg(feature = "planted")]
            crate::planted::delay_store();
        }
        StoreEvent::Synced { took } => meters.store_synced(took),
    }
}
