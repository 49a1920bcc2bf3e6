//! The gRPC services of the client port. Each one validates the request, calls the node, and builds
//! the response header or the error status. A service holds only the handles it needs and does not
//! access Raft or files directly.
//!
//! A call enters by `grpc` or `local`, passes the `pipeline`, and reaches its handler in `etcd` or
//! `tenure`. That presents the caller's `claims` to the `store`. The other modules are gRPC's own
//! services, and the parts of responses that all share.

mod claims;
mod completion;
mod etcd;
mod grpc;
mod header;
mod health;
mod local;
mod patroni;
mod pipeline;
mod reason;
mod reflection;
mod reply;
mod status;
mod store;
mod streams;
mod tenure;

use std::sync::Arc;

use tenure_data::data_dir::Identity;
use tenure_grpc::etcdserverpb::auth_server::AuthServer;
use tenure_grpc::etcdserverpb::cluster_server::ClusterServer;
use tenure_grpc::etcdserverpb::kv_server::KvServer;
use tenure_grpc::etcdserverpb::lease_server::LeaseServer;
use tenure_grpc::etcdserverpb::maintenance_server::MaintenanceServer;
use tenure_grpc::etcdserverpb::watch_server::WatchServer;
use tenure_grpc::health::health_server::HealthServer;
use tenure_grpc::tenure_v1::elections_server::ElectionsServer;
use tenure_grpc::tenure_v1::history_server::HistoryServer;
use tenure_grpc::tenure_v1::jobs_server::JobsServer;
use tenure_grpc::tenure_v1::keys_server::KeysServer;
use tenure_grpc::tenure_v1::locks_server::LocksServer;
use tenure_grpc::tenure_v1::members_server::MembersServer;
use tenure_grpc::tenure_v1::multiplexer_server::MultiplexerServer;
use tenure_grpc::tenure_v1::problems_server::ProblemsServer;
use tenure_grpc::tenure_v1::registry_server::RegistryServer;
use tenure_grpc::tenure_v1::revisions_server::RevisionsServer;
use tenure_grpc::tenure_v1::sessions_server::SessionsServer;
use tenure_grpc::v3electionpb::election_server::ElectionServer;
use tenure_grpc::v3lockpb::lock_server::LockServer;
use tokio::sync::watch::Receiver;

use crate::budget::Budget;
use crate::checks::CheckResults;
use crate::config::Config;
use crate::methods::Rpc;
use crate::metrics::Grpc;
use crate::node::Node;
use crate::problems::Problems;
use crate::transport::{ServiceEntry, Services};
pub use claims::confirm as confirm_claims;
pub use etcd::kv::GUARDS as GUARD_HEADERS;
pub use etcd::lease::LeaseForKeys;
use etcd::{auth, cluster, election, kv, lease, lock, maintenance, watch};
use header::Headers;
pub use local::Head;
use pipeline::Pipeline;
pub use pipeline::audit::{Audit, log_startup_change};
use pipeline::authentication::Authenticator;
pub use pipeline::authentication::{Credentials, is_denial, lacks_credentials};
use pipeline::limits::MessageLimits;
use pipeline::preconditions::Preconditions;
pub use reason::not_serving as not_serving_status;
pub use reply::reserved_body;
use store::ClientStore;
pub use tenure::frequent::FrequentCall;
use tenure::frequent::FrequentCalls;
use tenure::{
    elections, history, jobs, keys, locks, members, multiplexer, problems, registry, revisions, sessions,
};

/// Maximum number of concurrent snapshots and hashes. Each occupies a thread until its client has
/// finished.
const FULL_SCANS_MAX: usize = 4;

/// The state of the API that does not belong to the node.
pub struct Parts {
    pub budget: Budget,
    pub metrics: Arc<Grpc>,
    pub audit: Option<Arc<Audit>>,
    pub credentials: Credentials,
    pub checks: CheckResults,
    pub problems: Arc<Problems>,
    /// Long-lived streams end when this becomes true.
    pub stopping: Receiver<bool>,
}

/// All gRPC services of the client port, behind the pipeline.
pub struct Api {
    pipeline: Arc<Pipeline>,
    services: Services,
    frequent: Arc<FrequentCalls>,
    pub store: ClientStore,
}

impl Api {
    pub fn new(config: &Config, node: &Node, identity: &Identity, parts: Parts) -> Arc<Api> {
        let Identity { cluster, member, .. } = identity;
        let headers =
            Headers::new(cluster.0, member.0, node.consensus.leadership(), node.members.learner_flag());
        let limits = &config.limits;
        let pipeline = Arc::new(Pipeline {
            metrics: parts.metrics.clone(),
            audit: parts.audit.clone(),
            authenticator: Authenticator::new(node, parts.credentials.clone(), config.auth.is_legacy),
            preconditions: Preconditions {
                headers,
                view: node.view.clone(),
                peers: node.peers.clone(),
                problems: parts.problems.clone(),
                health: node.consensus.health(),
            },
            limits: MessageLimits::new(limits.request_bytes_max, limits.txn_ops_max, parts.budget.clone()),
        });

        let store = ClientStore::new(node, parts.budget.clone());
        let headers = pipeline.preconditions.headers.clone();
        let stopping = parts.stopping.clone();
        let frequent = Arc::new(FrequentCalls {
            pipeline: pipeline.clone(),
            locks: locks::LocksService { headers: headers.clone(), store: store.clone() },
            sessions: sessions::SessionService { headers, store: store.clone(), stopping },
        });
        Arc::new(Api {
            services: services(config, node, &frequent, &store, parts),
            pipeline,
            frequent,
            store,
        })
    }

    /// Returns the call of `rpc` that skips gRPC's framing, if there is one.
    pub fn frequent_call(&self, rpc: Rpc) -> Option<FrequentCall> {
        self.frequent.find(rpc)
    }

    /// Returns the size of the largest message that is read.
    pub fn message_bytes_max(&self) -> usize {
        self.pipeline.limits.message_bytes_max
    }
}

fn services(
    config: &Config,
    node: &Node,
    frequent: &Arc<FrequentCalls>,
    store: &ClientStore,
    parts: Parts,
) -> Services {
    let Parts { credentials, checks, problems, stopping, .. } = parts;
    let FrequentCalls { pipeline, locks, sessions } = &**frequent;
    let headers = || pipeline.preconditions.headers.clone();
    let store = || store.clone();
    let stopping = || stopping.clone();

    let (sweeper, txn_operations_max) = (node.sweeper.clone(), config.limits.txn_ops_max);
    let kv = kv::KvService { headers: headers(), store: store(), sweeper, txn_operations_max };
    let has_legacy_auth = config.auth.is_legacy;
    let leases =
        lease::LeaseService { headers: headers(), store: store(), has_legacy_auth, stopping: stopping() };
    let multiplexer = multiplexer::MultiplexerService { calls: frequent.clone(), stopping: stopping() };
    let registry = registry::RegistryService {
        headers: headers(),
        store: store(),
        checks,
        problems: problems.clone(),
        stopping: stopping(),
    };
    let revisions = revisions::RevisionsService::new(headers(), node, config.recovery.revision_skip);
    let auth = auth::AuthService {
        headers: headers(),
        view: node.view.clone(),
        writer: node.writer.clone(),
        authorizer: node.authorizer(),
        credentials,
        problems: problems.clone(),
    };

    // Lifts tonic's size limits in favour of the pipeline's. This is a macro because the generated
    // server types share no trait for these settings.
    macro_rules! entry {
        ($server:ident, $service:expr) => {
            ServiceEntry::new(
                $server::new($service)
                    .max_decoding_message_size(usize::MAX)
                    .max_encoding_message_size(usize::MAX),
            )
        };
    }
    Services::new([
        entry!(KvServer, kv),
        entry!(WatchServer, watch::WatchService::new(headers(), node, pipeline.metrics.clone())),
        entry!(LeaseServer, leases),
        entry!(LocksServer, locks.clone()),
        entry!(SessionsServer, sessions.clone()),
        entry!(MultiplexerServer, multiplexer),
        entry!(ElectionsServer, elections::ElectionsService::new(headers(), store(), problems.clone())),
        entry!(RegistryServer, registry),
        entry!(JobsServer, jobs::JobsService::new(headers(), store(), node, stopping())),
        entry!(LockServer, lock::LockService { headers: headers(), store: store() }),
        entry!(ElectionServer, election::ElectionService { headers: headers(), store: store() }),
        entry!(MembersServer, members::MembersService::new(node, stopping())),
        entry!(ClusterServer, cluster_service(headers(), node)),
        entry!(MaintenanceServer, maintenance_service(headers(), node)),
        entry!(AuthServer, auth),
        entry!(KeysServer, keys::KeysService { headers: headers(), store: store() }),
        entry!(HistoryServer, history::HistoryService { headers: headers(), store: store() }),
        entry!(ProblemsServer, problems::ProblemsService::new(pipeline, store(), node, problems)),
        entry!(RevisionsServer, revisions),
        // For generic gRPC tools.
        ServiceEntry::new(HealthServer::new(health::HealthService::new(node, stopping()))),
        ServiceEntry::lazy(reflection::V1_NAME, || ServiceEntry::new(reflection::v1_service())),
        ServiceEntry::lazy(reflection::V1ALPHA_NAME, || ServiceEntry::new(reflection::v1alpha_service())),
    ])
}

fn cluster_service(headers: Headers, node: &Node) -> cluster::ClusterService {
    cluster::ClusterService {
        headers,
        members: node.members.clone(),
        read_index: node.read_index.clone(),
        readiness: node.readiness.clone(),
    }
}

fn maintenance_service(headers: Headers, node: &Node) -> maintenance::MaintenanceService {
    maintenance::MaintenanceService {
        headers,
        view: node.view.clone(),
        consensus: node.consensus.clone(),
        writer: node.writer.clone(),
        authorizer: node.authorizer(),
        quota: node.quota.clone(),
        clock: node.clock.clone(),
        members: node.members.clone(),
        levels: node.levels.clone(),
        readiness: node.readiness.clone(),
        sweeper: node.sweeper.clone(),
        reclaimer: node.reclaimer.clone(),
        backups: node.meters.backups.clone(),
        read_index: node.read_index.clone(),
        election_timeout: node.peers.response_timeout(),
        full_scans: Arc::new(tokio::sync::Semaphore::new(FULL_SCANS_MAX)),
    }
}
