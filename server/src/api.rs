//! The gRPC services of the client port. Each one validates the request, calls the node, and builds
//! the response header or the error status. A service holds only the handles it needs and does not
//! access Raft or files directly.

mod audit;
mod auth;
mod caller;
mod claims;
mod cluster;
mod elections;
mod header;
mod health;
mod identity;
mod keys;
mod kv;
mod lease;
mod locks;
mod login;
mod maintenance;
mod measured;
mod message_size;
mod needs;
mod offloaded;
mod reason;
mod reflection;
mod registry;
mod reply;
mod reserved;
mod revisions;
mod sessions;
mod status;
mod v3election;
mod v3lock;
mod waiting;
mod watch;

use std::sync::Arc;

use tenure_data::ids::{ClusterId, MemberId};
use tenure_grpc::etcdserverpb::auth_server::AuthServer;
use tenure_grpc::etcdserverpb::cluster_server::ClusterServer;
use tenure_grpc::etcdserverpb::kv_server::KvServer;
use tenure_grpc::etcdserverpb::lease_server::LeaseServer;
use tenure_grpc::etcdserverpb::maintenance_server::MaintenanceServer;
use tenure_grpc::etcdserverpb::watch_server::WatchServer;
use tenure_grpc::health::health_server::HealthServer;
use tenure_grpc::tenure_v1::elections_server::ElectionsServer;
use tenure_grpc::tenure_v1::keys_server::KeysServer;
use tenure_grpc::tenure_v1::locks_server::LocksServer;
use tenure_grpc::tenure_v1::registry_server::RegistryServer;
use tenure_grpc::tenure_v1::revisions_server::RevisionsServer;
use tenure_grpc::tenure_v1::sessions_server::SessionsServer;
use tenure_grpc::v3electionpb::election_server::ElectionServer;
use tenure_grpc::v3lockpb::lock_server::LockServer;
use tokio::sync::watch::Receiver;

use crate::budget::Budget;
use crate::checks::CheckResults;
use crate::node::Node;
use crate::transport::{Named, Services};
pub use audit::AuditLayer;
use header::Headers;
pub use identity::IdentityLayer;
pub use login::Credentials;
pub use measured::MeasuredLayer;
pub use message_size::MessageSizeLayer;
use offloaded::Offloaded;
pub use reply::charged_body;

/// Allowance on top of `--max-request-bytes` before a message is refused unread; etcd's value.
const MESSAGE_OVERHEAD: usize = 512 << 10;

/// Maximum number of concurrent snapshots and hashes. Each occupies a thread until its client has
/// finished.
const WHOLE_READS_MAX: usize = 4;

/// Limits of requests and responses.
pub struct Limits {
    pub budget: Budget,
    pub request_bytes_max: usize,
    pub txn_operations_max: usize,
}

impl Limits {
    /// Returns the size of the largest message that is read.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + MESSAGE_OVERHEAD
    }

    /// Returns a layer for the routes that refuses too large messages in etcd's words.
    pub fn message_size(&self) -> MessageSizeLayer {
        MessageSizeLayer { bytes_max: self.message_bytes_max() }
    }
}

/// Returns all services of the client port. Streams that would never end by themselves end when
/// `stopping` becomes true.
pub fn services(
    node: &Node,
    cluster: ClusterId,
    member: MemberId,
    limits: &Limits,
    credentials: Credentials,
    checks: CheckResults,
    stopping: &Receiver<bool>,
) -> Services {
    let headers = Headers::new(cluster.0, member.0, node.consensus.leadership(), node.members.learning());
    let kv = kv(headers.clone(), node, limits);
    let lease = lease(headers.clone(), node, limits.budget.clone(), stopping);
    let cluster = cluster::ClusterService {
        headers: headers.clone(),
        members: node.members.clone(),
        read_index: node.read_index.clone(),
    };
    let maintenance = maintenance(headers.clone(), node);
    let watch = watch::WatchService::new(headers.clone(), node);
    let sessions =
        sessions::SessionService { headers: headers.clone(), here: node.here(), stopping: stopping.clone() };
    let elections = elections::ElectionsService::new(headers.clone(), node.here());
    let locks = locks::LocksService::new(headers.clone(), node.here(), limits.budget.clone());
    let v3lock = v3lock::LockService { headers: headers.clone(), here: node.here() };
    let v3election = v3election::ElectionService { headers: headers.clone(), here: node.here() };
    let keys = keys::KeysService { headers: headers.clone(), reader: node.reader.clone() };
    let registry = registry::RegistryService::new(
        headers.clone(),
        node.here(),
        checks,
        limits.budget.clone(),
        stopping.clone(),
    );
    let revisions = revisions::RevisionsService::new(headers.clone(), node);
    let auth = auth::AuthService {
        headers,
        view: node.view.clone(),
        writer: node.writer.clone(),
        permits: node.permits(),
        credentials,
    };
    macro_rules! sized {
        ($server:ident, $service:expr $(, $wrapper:ident)?) => {
            Named::new($($wrapper)?(
                $server::new($service)
                    .max_decoding_message_size(limits.message_bytes_max())
                    .max_encoding_message_size(usize::MAX)
            ))
        };
    }
    Services::new([
        sized!(KvServer, kv),
        sized!(WatchServer, watch),
        sized!(LeaseServer, lease),
        sized!(LocksServer, locks, Offloaded),
        sized!(SessionsServer, sessions, Offloaded),
        sized!(ElectionsServer, elections, Offloaded),
        sized!(RegistryServer, registry, Offloaded),
        sized!(LockServer, v3lock, Offloaded),
        sized!(ElectionServer, v3election, Offloaded),
        sized!(ClusterServer, cluster),
        sized!(MaintenanceServer, maintenance),
        sized!(AuthServer, auth),
        sized!(KeysServer, keys),
        sized!(RevisionsServer, revisions),
        // For generic gRPC tools.
        Named::new(HealthServer::new(health::HealthService::new(node, stopping.clone()))),
        Named::rare(reflection::CURRENT, || Named::new(reflection::current())),
        Named::rare(reflection::FORMER, || Named::new(reflection::former())),
    ])
}

fn kv(headers: Headers, node: &Node, limits: &Limits) -> kv::KvService {
    kv::KvService {
        headers,
        reader: node.reader.clone(),
        writer: node.writer.clone(),
        permits: node.permits(),
        quota: node.quota.clone(),
        sweeper: node.sweeper.clone(),
        budget: limits.budget.clone(),
        txn_operations_max: limits.txn_operations_max,
    }
}

fn lease(headers: Headers, node: &Node, budget: Budget, stopping: &Receiver<bool>) -> lease::LeaseService {
    lease::LeaseService {
        headers,
        budget,
        leases: node.leases.clone(),
        permits: node.permits(),
        quota: node.quota.clone(),
        view: node.view.clone(),
        stopping: stopping.clone(),
    }
}

fn maintenance(headers: Headers, node: &Node) -> maintenance::MaintenanceService {
    maintenance::MaintenanceService {
        headers,
        view: node.view.clone(),
        consensus: node.consensus.clone(),
        writer: node.writer.clone(),
        permits: node.permits(),
        quota: node.quota.clone(),
        clock: node.clock.clone(),
        members: node.members.clone(),
        sweeper: node.sweeper.clone(),
        whole_reads: Arc::new(tokio::sync::Semaphore::new(WHOLE_READS_MAX)),
    }
}
