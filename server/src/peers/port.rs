//! The port on which the other members call. Until the node runs, it only describes this member.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_data::founding::INVITERS_MAX;
use tenure_data::ids::ClusterId;
use tenure_data::urls::Address;
use tenure_grpc::coalesced::CoalescedWrites;
use tenure_grpc::internal::joining_server::{Joining, JoiningServer, SERVICE_NAME};
use tenure_proto::internal::{ClusterDescription, DescribeRequest, Vacancy};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::MetadataMap;
use tonic::service::InterceptorLayer;
use tonic::{Request, Response, Status};
use tower_layer::Layer;

use super::secret::Guarded;
use super::silence::SilenceLimit;
use super::{CLUSTER, ENTRIES_WINDOW, Peers, Purpose, cluster_mismatch, parse_id};
use crate::runtime::clock::Clock;
use crate::transport::net::PeerListener;
use crate::transport::traffic::{ConnectionTraffic, Counted};
use crate::transport::{self, AcceptFailures, DeadlineLayer, HttpLimits, Services, Staged};

/// Maximum size of an HTTP/2 frame, in bytes. Larger frames cost less, but a ping cannot overtake
/// one, and a connection counts as silent until a whole frame has arrived.
const FRAME_BYTES_MAX: u32 = 32 << 10;

/// Maximum size of a query before the node runs, in bytes. It bounds the stored invitations.
const QUERY_BYTES_MAX: usize = 64 << 10;

/// The services of all peer listeners. Clones share their state.
#[derive(Clone)]
pub struct Port {
    announcement: Arc<Announcement>,
    services: Staged,
    peers: Arc<OnceLock<Peers>>,
    /// One election timeout.
    timeout: Duration,
}

/// This member's description before its node runs.
struct Announcement {
    description: Mutex<ClusterDescription>,
    inviters: Mutex<Vec<Address>>,
    caller: OnceLock<ClusterId>,
    clock: Arc<dyn Clock>,
}

impl Port {
    /// Creates a port that describes an empty member.
    pub fn new(clock: Arc<dyn Clock>, timeout: Duration) -> Port {
        let announcement = Arc::new(Announcement {
            description: Mutex::default(),
            inviters: Mutex::default(),
            caller: OnceLock::new(),
            clock,
        });
        let shared = announcement.clone();
        let services = Staged::new(move |request| shared.clone().respond(request));
        Port { announcement, services, peers: Arc::default(), timeout }
    }

    /// Sets the description that callers get until [`Port::open`].
    pub fn announce(&self, description: ClusterDescription) {
        *self.announcement.description.lock() = description;
    }

    /// Returns the members that have invited this one into their cluster.
    pub fn inviters(&self) -> Vec<Address> {
        self.announcement.inviters.lock().clone()
    }

    /// Returns the first cluster that has called this member as one of its own before the node ran.
    pub fn caller(&self) -> Option<ClusterId> {
        self.announcement.caller.get().copied()
    }

    /// Passes all later calls to the node's services.
    pub fn open(&self, services: Services, peers: Peers) {
        self.peers.get_or_init(|| peers.clone());
        self.services.advance(Guarded { services, peers });
    }

    /// Serves peer requests on `listener` until `stopping` completes.
    pub async fn serve(self, listener: Box<dyn PeerListener>, stopping: impl Future<Output = ()> + Send) {
        let failures = AcceptFailures::new("a peer's");
        let timeout = self.timeout;
        let connections =
            futures::stream::unfold((listener, failures), move |(mut listener, mut failures)| async move {
                let stream = loop {
                    match listener.accept().await {
                        Ok(stream) => break stream,
                        Err(error) => failures.back_off(&error).await,
                    }
                };
                let counted = Counted::new(stream, ConnectionTraffic::default());
                let open = move || Ok(CoalescedWrites::new(SilenceLimit::new(counted, timeout)));
                Some((open, (listener, failures)))
            });

        // These pings find only a caller that has died while this member keeps sending to it.
        let ping_limit = timeout * Purpose::Snapshot.silent_timeouts_max();
        let limits = HttpLimits {
            http1: false,
            connection_window: ENTRIES_WINDOW,
            stream_window: ENTRIES_WINDOW,
            frame_bytes_max: FRAME_BYTES_MAX,
            streams_max: u32::MAX,
            ping_interval: Some(ping_limit),
            ping_timeout: Some(ping_limit),
            request_budget: None,
        };

        let Port { services, peers, .. } = self;
        let count_traffic = move |call| match peers.get() {
            Some(peers) => peers.assign_connection(call),
            None => Ok(call),
        };
        let service = InterceptorLayer::new(count_traffic).layer(DeadlineLayer.layer(services));
        transport::serve(connections, Arc::default(), service, limits, stopping).await;
    }
}

impl Announcement {
    /// Serves `Describe`, and refuses all other calls. The refusal is not `Unimplemented`, from which
    /// callers would conclude that this is an earlier version.
    async fn respond(self: Arc<Self>, request: http::Request<Body>) -> http::Response<Body> {
        if let Some(cluster) = parse_id(&MetadataMap::from_headers(request.headers().clone()), CLUSTER) {
            self.caller.get_or_init(|| ClusterId(cluster));
        }

        if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
            let Ok(response) =
                JoiningServer::from_arc(self).max_decoding_message_size(QUERY_BYTES_MAX).call(request).await;
            return response;
        }

        let is_seed = self.description.lock().seed.is_some();
        let refusal =
            if is_seed { cluster_mismatch() } else { Status::unavailable("tenure: this member is starting") };
        refusal.into_http()
    }
}

#[tonic::async_trait]
impl Joining for Announcement {
    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<ClusterDescription>, Status> {
        let inviter = Address::parse(&request.get_ref().inviter);
        let mut inviters = self.inviters.lock();
        if !inviter.0.is_empty() && !inviters.contains(&inviter) && inviters.len() < INVITERS_MAX {
            inviters.push(inviter);
        }

        // Stop offering to found a cluster once an invitation or a call shows that another member has data.
        let mut description = self.description.lock().clone();
        if !inviters.is_empty() || self.caller.get().is_some() {
            description.set_vacancy(Vacancy::None);
        }
        Ok(Response::new(ClusterDescription { unix_ms: self.clock.unix_ms(), ..description }))
    }
}
