//! A minimal server for tests of the benchmark, with keys, leases and watchers in this process's
//! memory. It counts requests, and it can misbehave on purpose, so that tests can check whether the
//! benchmark detects it.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use tenure_grpc::etcdserverpb::kv_server::{Kv, KvServer};
use tenure_grpc::etcdserverpb::lease_server::{Lease, LeaseServer};
use tenure_grpc::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use tenure_grpc::etcdserverpb::watch_server::{Watch, WatchServer};
use tenure_proto::etcdserverpb::compare::TargetUnion;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::*;
use tenure_proto::mvccpb::{Event, KeyValue};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming, async_trait};

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Deliberate misbehaviour of the server.
#[derive(Clone, Copy, Default)]
pub struct Faults {
    /// Rejects every n-th put.
    pub refuse_put_every: Option<u64>,
    /// Drops every n-th event.
    pub lose_event_every: Option<u64>,
    /// Answers reads as if no key existed.
    pub forget_keys: bool,
    /// Answers renewals as if the lease did not exist.
    pub forget_leases: bool,
}

/// The server. Clones share its state.
#[derive(Clone, Default)]
pub struct Server {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub struct State {
    pub faults: Faults,
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
    watchers: Vec<Watcher>,
    pub puts: u64,
    pub events: u64,
    grants: i64,
    revokes: i64,
    pub renewals: u64,
    /// Number of changes, reported as the Raft index.
    entries: u64,
    /// This server's number in a simulated cluster. The servers are independent of each other, and
    /// all report member 0 as the leader.
    pub member: u64,
}

struct Watcher {
    key: Bytes,
    range_end: Bytes,
    watch_id: i64,
    sender: UnboundedSender<Result<WatchResponse, Status>>,
}

impl Server {
    /// Starts a server on a free port. It runs until the runtime ends. Returns the server and its
    /// address.
    pub async fn start(faults: Faults) -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Self::default();
        server.state().faults = faults;
        tokio::spawn(server.clone().serve(listener));
        (server, address)
    }

    pub async fn serve(self, listener: TcpListener) {
        tonic::transport::Server::builder()
            .serve_with_incoming(self, TcpIncoming::from(listener))
            .await
            .unwrap();
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

/// Dispatches each call by the service in its path.
impl Service<http::Request<Body>> for Server {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.uri().path().split('/').nth(1) {
            Some("etcdserverpb.KV") => KvServer::new(self.clone()).call(request),
            Some("etcdserverpb.Lease") => LeaseServer::new(self.clone()).call(request),
            Some("etcdserverpb.Watch") => WatchServer::new(self.clone()).call(request),
            Some("etcdserverpb.Maintenance") => MaintenanceServer::new(self.clone()).call(request),
            _ => Box::pin(async { Ok(Status::unimplemented("unknown service").into_http()) }),
        }
    }
}

impl State {
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision, ..Default::default() })
    }

    fn put(&mut self, put: PutRequest) {
        self.entries += 1;
        let old = self.keys.get(&put.key);
        let kv = KeyValue {
            create_revision: old.map_or(self.revision, |kv| kv.create_revision),
            version: old.map_or(1, |kv| kv.version + 1),
            mod_revision: self.revision,
            key: put.key.clone(),
            value: put.value,
            lease: put.lease,
        };

        self.keys.insert(put.key, kv.clone());
        self.notify_watchers(Event { kv: Some(kv), ..Default::default() });
    }

    fn notify_watchers(&mut self, event: Event) {
        let Some(kv) = &event.kv else { return };
        for index in 0..self.watchers.len() {
            if !is_in_range(&kv.key, &self.watchers[index].key, &self.watchers[index].range_end) {
                continue;
            }

            self.events += 1;
            if self.faults.lose_event_every.is_none_or(|every| !self.events.is_multiple_of(every)) {
                let watch_id = self.watchers[index].watch_id;
                let response = WatchResponse {
                    header: self.header(),
                    watch_id,
                    events: vec![event.clone()],
                    ..Default::default()
                };
                self.watchers[index].sender.send(Ok(response)).ok();
            }
        }
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let matching = self.keys.values().filter(|kv| is_in_range(&kv.key, &range.key, &range.range_end));
        let kvs: Vec<_> = matching.filter(|_| !self.faults.forget_keys).cloned().collect();
        let count = kvs.len() as i64;

        RangeResponse {
            header: self.header(),
            kvs: if range.count_only { Vec::new() } else { kvs },
            count,
            ..Default::default()
        }
    }

    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the numbers of granted and revoked leases.
    pub fn leases(&self) -> [i64; 2] {
        [self.grants, self.revokes]
    }

    pub fn version_of_only_key(&self) -> i64 {
        assert_eq!(self.keys.len(), 1);
        self.keys.values().map(|kv| kv.version).sum()
    }

    fn holds(&self, compare: &Compare) -> bool {
        let kv = self.keys.get(&compare.key);
        match compare.target_union {
            Some(TargetUnion::ModRevision(revision)) => kv.map_or(0, |kv| kv.mod_revision) == revision,
            _ => false,
        }
    }
}

fn is_in_range(key: &Bytes, from: &Bytes, end: &Bytes) -> bool {
    if end.is_empty() { key == from } else { key >= from && key < end }
}

fn unimplemented_method<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not implemented by the mock server"))
}

#[async_trait]
impl Kv for Server {
    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let mut state = self.state();
        state.puts += 1;
        if state.faults.refuse_put_every.is_some_and(|every| state.puts.is_multiple_of(every)) {
            return Err(Status::unavailable("injected failure"));
        }

        state.revision += 1;
        state.put(request.into_inner());
        Ok(Response::new(PutResponse { header: state.header(), ..Default::default() }))
    }

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        Ok(Response::new(self.state().range(request.get_ref())))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let mut state = self.state();
        let txn = request.into_inner();
        let succeeded = txn.compare.iter().all(|compare| state.holds(compare));
        state.revision += i64::from(succeeded);

        let mut responses = Vec::new();
        for op in if succeeded { txn.success } else { txn.failure } {
            let response = match op.request.unwrap() {
                request_op::Request::RequestPut(put) => {
                    state.put(put);
                    response_op::Response::ResponsePut(PutResponse::default())
                }
                request_op::Request::RequestRange(range) => {
                    response_op::Response::ResponseRange(state.range(&range))
                }
                other => panic!("the bench sends no {other:?}"),
            };
            responses.push(ResponseOp { response: Some(response) });
        }

        Ok(Response::new(TxnResponse { header: state.header(), succeeded, responses }))
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        unimplemented_method()
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        unimplemented_method()
    }

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        unimplemented_method()
    }
}

#[async_trait]
impl Lease for Server {
    type LeaseKeepAliveStream = ResponseStream<LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let mut state = self.state();
        state.grants += 1;
        state.entries += 1;

        let id = state.grants;
        let ttl = request.get_ref().ttl;
        Ok(Response::new(LeaseGrantResponse { id, ttl, ..Default::default() }))
    }

    async fn lease_revoke(
        &self,
        _: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let mut state = self.state();
        state.revokes += 1;
        state.entries += 1;
        Ok(Response::new(LeaseRevokeResponse::default()))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let server = self.clone();
        let responses = request.into_inner().map(move |renewal| {
            let mut state = server.state();
            state.renewals += 1;
            let id = renewal?.id;
            let ttl = if state.faults.forget_leases { 0 } else { 60 };
            Ok(LeaseKeepAliveResponse { id, ttl, ..Default::default() })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        _: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        Ok(Response::new(LeaseTimeToLiveResponse { ttl: 60, ..Default::default() }))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        unimplemented_method()
    }
}

#[async_trait]
impl Watch for Server {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, responses) = unbounded_channel();
        let server = self.clone();
        let mut requests = request.into_inner();

        tokio::spawn(async move {
            while let Some(Ok(request)) = requests.next().await {
                let Some(RequestUnion::CreateRequest(create)) = request.request_union else { continue };
                let WatchCreateRequest { key, range_end, watch_id, .. } = create;
                sender.send(Ok(WatchResponse { watch_id, created: true, ..Default::default() })).ok();
                server.state().watchers.push(Watcher { key, range_end, watch_id, sender: sender.clone() });
            }
        });
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(responses))))
    }
}

#[async_trait]
impl Maintenance for Server {
    type SnapshotStream = ResponseStream<SnapshotResponse>;

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let state = self.state();
        let header = Some(ResponseHeader { member_id: state.member + 1, ..Default::default() });
        let raft_index = state.entries;
        Ok(Response::new(StatusResponse { header, leader: 1, raft_index, ..Default::default() }))
    }

    async fn alarm(&self, _: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        unimplemented_method()
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        unimplemented_method()
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        unimplemented_method()
    }

    async fn hash_kv(&self, _: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        unimplemented_method()
    }

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        unimplemented_method()
    }

    async fn move_leader(
        &self,
        _: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        unimplemented_method()
    }

    async fn downgrade(&self, _: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        unimplemented_method()
    }
}
