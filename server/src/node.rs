//! The running replica, which owns all tasks of this member. The API uses it through handles:
//! [`Writer`], [`Reader`], [`Leases`], [`Watches`], [`Sweeper`], [`Quota`], [`Members`], and
//! [`LocalStore`] for recipes.
//!
//! The tasks, each named after its file in `node/`:
//!
//! | task | owns | input | output | bound | when full |
//! |---|---|---|---|---|---|
//! | `read_index` | waiting readers | readers | one confirmation for all | callers | next round |
//! | `forwarding/sender` | the stream to the leader | pending proposals, leadership | batches | `proposal_limit` | refused earlier |
//! | `forwarding/leases` | unsent renewals | clients' renewals | one request at a time | callers | next request |
//! | `leases/replication/broadcast` | streams to the voters | renewals, voters' state | one round to all voters | callers | next round |
//! | `leases/expiry` | lease timers | leadership, deadlines, grants | expiry proposals | 500 per entry | next entry |
//! | `leases/unused` | leases without keys | timer | revocations | 16,384 per interval | next interval |
//! | `sweeper` | its position in the index | compactions | deleted records | 1000 keys per step | waits for the store |
//! | `compactor` | revision samples | timer | compaction proposals, ages | 256 samples | thins them out |
//! | `compactor`, for internal keys | | timer | compaction proposals | one at a time | next check |
//! | `quota` | | timer, apply | clearing of NOSPACE, compaction proposals | one at a time | writes wait |
//! | `quota/memory` | | timer | this member's figures of memory | one at a time | next check |
//! | `watches` | unmatched changes | apply, timer | woken streams, progress | 256 changes | apply waits |
//! | `reclaimer` | | timer, the size of the store's files | a copy of the store | one at a time | waits |
//! | `corruption_check` | verified revisions | timer, members' checksums | the CORRUPT alarm | one at a time | next interval |
//! | `level` | | leadership, members' levels | a higher feature level | once | retries |
//! | `peer_secret` | keys in the unapplied log | timer | the secret of calls to members | 32 keys | ignores later ones |
//! | `reconciler` | work queue | changes of recipes' keys | recipes' transitions | 32 items at a time | queued |
//! | `recorder` | unrecorded changes | apply, timer | entries of the event history | 16 MiB, a rate per class | records a gap |
//! | `members`, promotion | | leadership, timer | new voters | one at a time | waits |
//! | `members`, removal check | | timer | notice of this member's removal | one call per member | |
//! | `members/incarnations` | | new incarnations | calls to all members | one call per member | retries |
//! | `members/priority` | voters' progress | leadership, timer | leadership transfers | one at a time | waits longer |
//! | `peers/standing`, not in `node/` | | closed connections, new addresses | connections to all members | five per member | retries |
//! | `publish` in this file | | leadership | this member's name and URLs | once | retries |

mod api_conflicts;
mod authorizer;
mod compactor;
mod corruption_check;
mod error;
mod forwarding;
pub mod hash;
mod history;
mod leases;
mod level;
mod listeners;
mod long_ttls;
mod members;
mod peer_secret;
mod primitives;
mod proposal_limit;
mod quota;
mod read_index;
mod reader;
mod reclaimer;
pub mod reconciler;
mod recorder;
pub mod registry;
mod renewal;
mod startup;
mod sweeper;
mod token_clock;
mod tracking;
mod watches;
mod write_queues;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::MemberId;
use tenure_data::load;
use tenure_disk::store::Store;
use tenure_disk::wal::Wal;
use tenure_proto::internal::MemberPublish;
use tenure_proto::internal::command::Operation;
use tenure_recipes::{election, lock};
use tenure_state::level::OLDEST;
use tenure_state::raise::Skip;
use tenure_state::{LessorLimits, Machine};
use tenure_v2 as v2;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub use crate::raft::View;
pub use api_conflicts::ApiConflicts;
pub use authorizer::Authorizer;
pub use compactor::Retention;
pub use error::Error;
pub use leases::{Leases, Renewed, TimeToLive};
pub use level::Levels;
pub use members::{Members, Probed, Refused, Rules};
use primitives::Handles;
pub use primitives::{LocalStore, LocalWatch as Watched};
pub use quota::{DatabaseSize, Quota};
pub use read_index::ReadIndex;
pub use reader::{Read, Reader};
pub use reclaimer::{Reclaimer, warn_of_small_disk};
pub use recorder::{Class as EventClass, Recorder};
pub use sweeper::{Pace, Sweeper};
pub use watches::{Next, WatchClass, WatchStream, Watches};
pub use writer::{Limits, Writer, Written};

use crate::metrics::Meters;
use crate::peers::Peers;
use crate::peers::incarnations::Stage;
use crate::process::readiness::Readiness;
use crate::raft::{self, Consensus};
use crate::runtime::clock::Clock;
use crate::runtime::ids::LeaseIds;
use crate::runtime::simulation;
use crate::transport::{ServiceEntry, Services};
use compactor::{Compactor, internal_bytes_max};
use corruption_check::CorruptionCheck;
use forwarding::{PendingProposals, RemoteReadIndex};
use listeners::ApplyListeners;
use quota::{MemoryPublisher, WhenFull};
use reconciler::{Recipe, Recipes, Reconciler};
use token_clock::TokenClock;
use write_queues::WriteQueues;

/// Configuration of a node.
pub struct Settings {
    pub member: MemberId,
    /// The cluster's token. Joining members compare it with their own.
    pub token: String,
    pub name: String,
    pub client_urls: Vec<String>,
    /// `None` if this member serves no DNS.
    pub dns_names: Option<crate::config::Names>,
    /// Initial members of a new cluster; ignored once there is a log. Empty if this member was
    /// added to a running cluster and gets its log from the others.
    pub founders: std::collections::BTreeMap<u64, Vec<String>>,
    pub heartbeat: Duration,
    pub election: Duration,
    pub snapshot_entries: u64,
    pub kept_entries: u64,
    pub kept_bytes: u64,
    pub pre_vote: bool,
    pub membership: Rules,
    /// Highest feature level that this member lets the cluster reach.
    pub feature_level_max: u32,
    pub leader_priority: u32,
    pub revision_skip: Skip,
    pub lessor: LessorLimits,
    pub sweep: Pace,
    /// Maximum size of the newest values that are kept in memory, in bytes.
    pub record_bytes_max: usize,
    /// Maximum size of the latest changes that are kept for watchers, in bytes.
    pub recent_change_bytes_max: usize,
    pub request_bytes_max: usize,
    /// `None` means no limit.
    pub quota_bytes_max: Option<u64>,
    /// The memory for keys, their history and leases, and that for each [`WatchClass`], in bytes.
    pub data_memory_bytes: u64,
    pub watch_memory_bytes: usize,
    pub retention: Retention,
    pub compact_when_full: bool,
    pub event_history: bool,
    pub watch_progress_interval: Duration,
    /// Interval between two comparisons of the members' data. Zero disables them.
    pub corruption_check_interval: Duration,
    /// First ID for forwarded proposals; random at every start.
    pub first_proposal_number: u64,
    pub readiness: Readiness,
    pub meters: Arc<Meters>,
}

/// etcd's request timeout. Two election timeouts are added to it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number and total bytes of proposals in flight.
const IN_FLIGHT_MAX: usize = 16_384;
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;
/// Maximum bytes in a message of forwarded proposals, not counting its last proposal. That one may
/// be as large as a request.
const FORWARDED_BYTES_MAX: usize = 1 << 20;
/// Delay between two attempts to publish this member's addresses.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time that a stopping leader waits for the last entries of the event history.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// Recipes that the reconciler reconciles when keys below `/_tenure/` are deleted.
const RECIPES: Recipes = &[
    Recipe {
        kind: "election",
        items_for_events: reconciler::elections_with_deletions,
        item_for_key: reconciler::parse_name,
        reconcile: |store, name, _| Box::pin(async move { election::reconcile(&store, &name).await }),
    },
    // The end of a host's drain lets its candidates preempt again. A new leader checks each election anyway.
    Recipe {
        kind: tenure_recipes::drained_hosts::KIND,
        items_for_events: |_, events| {
            events.iter().filter(|event| event.record_id.tombstone).map(|_| String::new()).collect()
        },
        item_for_key: |_| None,
        reconcile: |store, _, _| Box::pin(async move { election::reconcile_preemptions(&store).await }),
    },
    registry::RECIPE,
    tracking::RECIPE,
    // Runs without `--enable-v2` too, because another member may have that flag.
    Recipe {
        kind: "v2",
        items_for_events: |_, events| {
            let deleted = events.iter().filter(|event| event.record_id.tombstone);
            deleted.filter_map(|event| Some(v2::Path::of_ttl_key(&event.key)?.to_string())).collect()
        },
        item_for_key: |key| Some(v2::Path::of_ttl_key(key)?.to_string()),
        reconcile: |store, path, _| {
            Box::pin(async move {
                let Ok(path) = v2::Path::parse(&path) else { return Ok(()) };
                v2::expire(&store, &path).await
            })
        },
    },
    Recipe {
        kind: "lock",
        items_for_events: reconciler::due_locks,
        item_for_key: reconciler::parse_name,
        reconcile: |store, name, keys| {
            Box::pin(async move {
                let keys = keys.unwrap_or_default();
                lock::reconcile_after(&store, &name, &keys, store.unix_ms()).await
            })
        },
    },
];

/// A running member.
pub struct Node {
    pub consensus: Consensus,
    pub view: Arc<View>,
    pub writer: Writer,
    pub reader: Reader,
    pub read_index: ReadIndex,
    pub leases: Leases,
    pub watches: Watches,
    pub sweeper: Sweeper,
    pub reclaimer: Reclaimer,
    pub recorder: Recorder,
    pub api_conflicts: Arc<ApiConflicts>,
    pub quota: Quota,
    pub clock: Arc<dyn Clock>,
    pub peers: Peers,
    pub members: Members,
    pub levels: Levels,
    pub meters: Arc<Meters>,
    pub readiness: Readiness,
    token_clock: Arc<TokenClock>,
    write_queues: Arc<WriteQueues>,
    tasks: JoinSet<()>,
}

impl Node {
    /// Loads the log and the state, replays the committed entries, and starts the background tasks.
    pub async fn start(
        settings: Settings,
        clock: Arc<dyn Clock>,
        peers: Peers,
        wal: Wal,
        store: Store,
    ) -> Result<Node, StartError> {
        let member_id = settings.member;
        let limits = write_limits(&settings);
        let timeout = limits.timeout;

        // Load the state. Its listeners must exist before Raft replays the log.
        let machine = load_machine(store.clone(), settings.record_bytes_max).await?;
        let timeout_ms = timeout.as_millis() as u64;
        let pending =
            Arc::new(PendingProposals::new(member_id.0, settings.first_proposal_number, timeout_ms));
        let view = Arc::new(View::new(machine, store));
        let recorder = Recorder::new(view.clone(), clock.clone(), &settings);
        let (sweeper, sweeper_task) = Sweeper::new(view.clone(), recorder.clone(), settings.sweep);
        let listeners = ApplyListeners::new(&settings, &view, &clock, &peers, recorder, &sweeper, &pending);

        let consensus =
            start_consensus(&settings, wal.clone(), view.clone(), listeners.clone(), &peers).await?;

        // Build the handles that the API uses.
        let remote = RemoteReadIndex::new(peers.clone());
        let read_index = ReadIndex::new(consensus.clone(), remote, clock.clone(), timeout, settings.election);
        let level_check = level::LevelCheck { view: view.clone(), read_index: read_index.clone() };
        let writer = Writer::new(consensus.clone(), pending.clone(), limits, level_check);
        let leases = Leases::new(leases::Parts {
            view: view.clone(),
            writer: writer.clone(),
            read_index: read_index.clone(),
            shared_lessor: listeners.shared_lessor.clone(),
            consensus: consensus.clone(),
            peers: peers.clone(),
            ids: Arc::new(LeaseIds::new(member_id, clock.unix_ms())),
            timeout,
            ttl_min_s: min_ttl_s(settings.election),
        });
        let membership = listeners.membership.clone();
        let compactor = Compactor {
            view: view.clone(),
            writer: writer.clone(),
            consensus: consensus.clone(),
            internal_bytes_max: internal_bytes_max(settings.quota_bytes_max, settings.data_memory_bytes),
            duties: settings.meters.duties.clone(),
        };
        let members =
            Members::new(membership, consensus.clone(), clock.clone(), membership_settings(&settings));

        let mut node = Node {
            token_clock: new_token_clock(&settings, &compactor, &members),
            write_queues: WriteQueues::new(clock.clone()),
            members,
            levels: Levels::new(view.clone(), peers.clone(), settings.feature_level_max),
            quota: new_quota(&settings, &compactor, &sweeper, &clock),
            reader: Reader::new(view.clone(), read_index.clone()),
            meters: settings.meters.clone(),
            reclaimer: Reclaimer::new(view.clone(), sweeper.clone(), settings.meters.clone()),
            peers,
            clock,
            consensus,
            view,
            writer,
            read_index,
            leases,
            watches: listeners.watches.clone(),
            recorder: listeners.recorder.clone(),
            api_conflicts: listeners.api_conflicts.clone(),
            sweeper,
            readiness: settings.readiness.clone(),
            tasks: JoinSet::new(),
        };

        node.tasks.spawn(sweeper_task);
        node.tasks.spawn(listeners.peer_secret.clone().search_log(wal));
        node.spawn_tasks(settings, pending, compactor);
        Ok(node)
    }

    /// Spawns the background tasks, except the sweeper. They run until [`Node::stop`].
    fn spawn_tasks(&mut self, settings: Settings, pending: Arc<PendingProposals>, compactor: Compactor) {
        let sender = forwarding::Sender {
            pending,
            consensus: self.consensus.clone(),
            peers: self.peers.clone(),
            clock: self.clock.clone(),
        };
        self.tasks.spawn(sender.run());

        let reconciler = Reconciler {
            store: self.local_store(),
            leadership: self.consensus.leadership(),
            recipes: RECIPES,
            duties: self.meters.duties.clone(),
        };
        self.tasks.spawn(reconciler.run());
        self.tasks.spawn(self.reclaimer.clone().run());
        self.tasks.spawn(self.recorder.clone().run(
            self.writer.clone(),
            self.consensus.leadership(),
            settings.meters.duties.clone(),
        ));

        let Node { consensus, view, writer, leases, watches, quota, members, peers, tasks, .. } = self;
        tasks.spawn(peers.clone().keep_connected());
        tasks.spawn(leases.clone().broadcast());
        tasks.spawn(leases.clone().revoke_unused());
        tasks.spawn(leases::run_expiry(leases.clone(), consensus.clone(), peers.clone()));

        tasks.spawn(members.clone().promote_pending_voters());
        tasks.spawn(members.clone().follow_priorities());
        tasks.spawn(members.clone().watch_for_removal());
        tasks.spawn(members.clone().spread_incarnations());

        tasks.spawn(compactor.clone().limit_internal_history());
        tasks.spawn(compactor.run(settings.retention, self.read_index.clone(), self.clock.clone()));
        tasks.spawn(quota.clone().run(peers.clone()));
        tasks.spawn(watches.clone().run(settings.watch_progress_interval));

        let corruption_check = CorruptionCheck {
            view: view.clone(),
            writer: writer.clone(),
            consensus: consensus.clone(),
            peers: peers.clone(),
            duties: settings.meters.duties.clone(),
        };
        tasks.spawn(corruption_check.run(settings.corruption_check_interval));

        let raiser = level::Raiser {
            view: view.clone(),
            writer: writer.clone(),
            levels: self.levels.clone(),
            consensus: consensus.clone(),
            read_index: self.read_index.clone(),
        };
        tasks.spawn(raiser.run());

        let member = MemberPublish {
            id: settings.member.0,
            name: settings.name,
            client_urls: settings.client_urls,
            memory: None,
        };
        let read_index = self.read_index.clone();
        tasks.spawn(
            MemoryPublisher { quota: quota.clone(), consensus: consensus.clone(), read_index }
                .run(member.clone()),
        );
        tasks.spawn(publish(writer.clone(), member));
    }

    /// Returns the gRPC services to serve to peers: the node's own, plus `extra_services`.
    pub fn peer_services(&self, extra_services: impl IntoIterator<Item = ServiceEntry>) -> Services {
        let forwarding = forwarding::Service::new(forwarding::ServiceParts {
            peers: self.peers.clone(),
            consensus: self.consensus.clone(),
            writer: self.writer.clone(),
            read_index: self.read_index.clone(),
            leases: self.leases.clone(),
        });

        let services = [
            ServiceEntry::new(self.consensus.replication()),
            ServiceEntry::new(forwarding.server(self.writer.request_bytes_max() + FORWARDED_BYTES_MAX)),
            ServiceEntry::new(self.leases.replica_service()),
            ServiceEntry::new(corruption_check::Service::new(self.view.clone(), self.peers.clone())),
            ServiceEntry::new(self.levels.service()),
            ServiceEntry::new(members::reconfiguration(self.members.clone())),
            ServiceEntry::new(members::joining(self.members.clone())),
        ];
        Services::new(services.into_iter().chain(extra_services))
    }

    /// Returns the store on which this member's own tasks run recipes. No limit of clients applies to it.
    pub fn local_store(&self) -> LocalStore {
        let serves_clients = false;
        self.new_store(serves_clients)
    }

    /// Returns the store on which this member runs recipes, such as locks and elections, for clients.
    pub fn store_for_clients(&self) -> LocalStore {
        let serves_clients = true;
        self.new_store(serves_clients)
    }

    fn new_store(&self, serves_clients: bool) -> LocalStore {
        let writer = if serves_clients { self.writer.clone() } else { self.writer.without_limit() };
        let recovery = self.peers.timeline().filter(|timeline| !timeline.is_initial && timeline.unix_ms > 0);
        LocalStore::new(Arc::new(Handles {
            serves_clients,
            view: self.view.clone(),
            reader: self.reader.clone(),
            leases: self.leases.with_writer(writer.clone()),
            writer,
            watches: self.watches.clone(),
            quota: self.quota.clone(),
            leadership: self.consensus.leadership(),
            clock: self.clock.clone(),
            authorizer: self.authorizer(),
            forfeitures: renewal::Forfeitures::default(),
            token_clock: self.token_clock.clone(),
            write_queues: self.write_queues.clone(),
            long_ttl_turn: Semaphore::new(1),
            cluster_id: self.peers.cluster().0,
            recovered_unix_ms: recovery.map(|timeline| timeline.unix_ms.cast_signed()),
        }))
    }

    pub fn authorizer(&self) -> Authorizer {
        Authorizer::new(self.view.clone(), self.read_index.clone())
    }

    /// Stops the background tasks and then Raft, and waits for the store's queued writes.
    pub async fn stop(mut self) {
        // Only a leader without a successor gets here. After a failure, its next start replays.
        if self.consensus.leadership().borrow().is_leader {
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.recorder.flush(&self.writer)).await;
        }

        self.watches.stop();
        self.tasks.shutdown().await;
        self.consensus.stop().await;
        if let Err(fatal) = self.view.store().drained().await {
            tracing::warn!(%fatal, "cannot flush the last writes to the store; they will be replayed from the log");
        }
    }
}

/// Loads the state on a blocking thread, so that the ports keep responding.
async fn load_machine(store: Store, record_bytes_max: usize) -> Result<Machine, StartError> {
    let loaded = simulation::blocking(move || load::machine(&store, record_bytes_max)).await;
    loaded.map_err(StartError::new)?.map_err(StartError::new)
}

/// Starts Raft, bootstraps the cluster if it is new, and replays the committed entries.
async fn start_consensus(
    settings: &Settings,
    wal: Wal,
    view: Arc<View>,
    listeners: Arc<ApplyListeners>,
    peers: &Peers,
) -> Result<Consensus, StartError> {
    let consensus = Consensus::start(raft_options(settings), wal, view, listeners, peers.clone())
        .await
        .map_err(StartError::new)?;

    // A member that is not admitted yet bootstraps later, in `Node::join_cluster`.
    if peers.incarnations().stage() == Stage::Admitted {
        consensus.bootstrap(settings.founders.clone()).await.map_err(StartError::new)?;
    }

    consensus.recover().await.map_err(StartError::new)?;
    Ok(consensus)
}

fn raft_options(settings: &Settings) -> raft::Options {
    raft::Options {
        member: settings.member.0,
        heartbeat_ms: settings.heartbeat.as_millis() as u64,
        election_ms: settings.election.as_millis() as u64,
        snapshot_entries: settings.snapshot_entries,
        kept_entries: settings.kept_entries,
        kept_bytes: settings.kept_bytes,
        pre_vote: settings.pre_vote,
        priority: settings.leader_priority,
        record_bytes_max: settings.record_bytes_max,
        meters: settings.meters.clone(),
    }
}

fn new_quota(settings: &Settings, compactor: &Compactor, sweeper: &Sweeper, clock: &Arc<dyn Clock>) -> Quota {
    let Settings { member, quota_bytes_max: bytes_max, data_memory_bytes, retention, .. } = *settings;
    let meters = &settings.meters.quota;
    meters.compacts_when_full.set(u8::from(settings.compact_when_full));

    let when_full = settings.compact_when_full.then(|| {
        let compactions = meters.compactions.clone();
        WhenFull::new(compactor.clone(), sweeper.clone(), bytes_max, retention, clock.clone(), compactions)
    });
    Quota::new(
        compactor.view.clone(),
        compactor.writer.clone(),
        member.0,
        bytes_max,
        data_memory_bytes,
        when_full,
    )
}

fn new_token_clock(settings: &Settings, compactor: &Compactor, members: &Members) -> Arc<TokenClock> {
    Arc::new(TokenClock {
        view: compactor.view.clone(),
        writer: compactor.writer.clone(),
        members: members.clone(),
        leadership: compactor.consensus.leadership(),
        skip: settings.revision_skip,
        raising: Semaphore::new(1),
    })
}

fn write_limits(settings: &Settings) -> Limits {
    Limits {
        request_bytes_max: settings.request_bytes_max,
        in_flight_max: IN_FLIGHT_MAX,
        in_flight_bytes_max: IN_FLIGHT_BYTES_MAX,
        timeout: REQUEST_TIMEOUT + 2 * settings.election,
    }
}

fn membership_settings(settings: &Settings) -> members::ChangeSettings {
    members::ChangeSettings {
        rules: settings.membership,
        token: settings.token.clone(),
        founders: settings.founders.clone(),
        dns_names: settings.dns_names.clone(),
        election_timeout: settings.election,
        timeout: write_limits(settings).timeout,
    }
}

/// Returns the shortest TTL that can be granted, in seconds: 1.5 election timeouts, as in etcd.
fn min_ttl_s(election: Duration) -> i64 {
    (election * 3 / 2).as_millis().div_ceil(1_000) as i64
}

/// Publishes this member's name and client URLs to the cluster, once per start.
async fn publish(writer: Writer, publish: MemberPublish) {
    loop {
        let command = leases::command(Operation::MemberPublish(publish.clone()));
        let Err(error) = writer.write_internal(command).await else { return };

        tracing::debug!(?error, "cannot publish this member's client URLs; retrying");
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
    }
}

/// Reason why the node could not start, in one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0}")]
    Failed(String),
    #[error(
        "member {member} holds the cluster at feature level {level}, but this version needs level {OLDEST}; start the \
         former version here, restart the members one by one without --max-feature-level, and then upgrade"
    )]
    HeldLevel { member: String, level: u32 },
    #[error(
        "member {member} supports only feature level {level}, but this version needs level {OLDEST} (release 0.8.0 or \
         later); stop all members and start them with this version, or start the former version here and upgrade one \
         release at a time"
    )]
    OutdatedMember { member: String, level: u32 },
}

impl StartError {
    fn new(error: impl std::fmt::Display) -> StartError {
        StartError::Failed(error.to_string())
    }
}
