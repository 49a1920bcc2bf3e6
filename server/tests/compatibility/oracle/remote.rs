//! Runs golden scripts against any server over gRPC.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::script::{Peer, PeerResult};
use tenure_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest,
    DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

/// Time limit for an expected watch response.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a response after which none is expected any more. etcd serves its slow watchers ten
/// times a second.
const SILENCE: Duration = Duration::from_millis(200);
/// Time to wait for surplus responses after the expected ones. Later ones show at the end of the
/// script at the latest.
const SURPLUS_WAIT: Duration = Duration::from_millis(5);

pub struct Remote {
    runtime: Handle,
    channel: Channel,
    streams: BTreeMap<String, Stream>,
}

struct Stream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
}

impl Remote {
    pub async fn connect(endpoint: String, timeout: Duration) -> Remote {
        let endpoint = Endpoint::from_shared(endpoint).expect("the harness gives a URL").timeout(timeout);
        let channel = endpoint.connect().await.expect("cannot connect to the server");
        Remote { runtime: Handle::current(), channel, streams: BTreeMap::new() }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    fn open(&self) -> Stream {
        let (requests, request_receiver) = mpsc::unbounded_channel();
        let (response_sender, responses) = mpsc::unbounded_channel();
        let mut client = WatchClient::new(self.channel.clone());

        self.runtime.spawn(async move {
            // etcd sends the response headers only with its first message.
            let mut stream = match client.watch(UnboundedReceiverStream::new(request_receiver)).await {
                Ok(response) => response.into_inner(),
                Err(status) => return drop(response_sender.send(Err(status))),
            };
            while let Some(response) = stream.message().await.transpose() {
                let ended = response.is_err();
                if response_sender.send(response).is_err() || ended {
                    return;
                }
            }
        });
        Stream { requests, responses }
    }
}

impl Peer for Remote {
    fn range(&mut self, request: RangeRequest) -> PeerResult<RangeResponse> {
        unwrap_response(self.runtime.block_on(self.kv().range(request)))
    }

    fn put(&mut self, request: PutRequest) -> PeerResult<PutResponse> {
        unwrap_response(self.runtime.block_on(self.kv().put(request)))
    }

    fn delete_range(&mut self, request: DeleteRangeRequest) -> PeerResult<DeleteRangeResponse> {
        unwrap_response(self.runtime.block_on(self.kv().delete_range(request)))
    }

    fn txn(&mut self, request: TxnRequest) -> PeerResult<TxnResponse> {
        unwrap_response(self.runtime.block_on(self.kv().txn(request)))
    }

    fn compact(&mut self, request: CompactionRequest) -> PeerResult<CompactionResponse> {
        unwrap_response(self.runtime.block_on(self.kv().compact(request)))
    }

    fn alarm(&mut self, request: AlarmRequest) -> PeerResult<AlarmResponse> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        unwrap_response(self.runtime.block_on(client.alarm(request)))
    }

    fn lease_grant(&mut self, request: LeaseGrantRequest) -> PeerResult<LeaseGrantResponse> {
        unwrap_response(self.runtime.block_on(self.lease().lease_grant(request)))
    }

    fn lease_revoke(&mut self, request: LeaseRevokeRequest) -> PeerResult<LeaseRevokeResponse> {
        unwrap_response(self.runtime.block_on(self.lease().lease_revoke(request)))
    }

    fn keep_alive(&mut self, id: i64) -> PeerResult<LeaseKeepAliveResponse> {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut client = self.lease();
        self.runtime.block_on(async {
            let mut stream = unwrap_response(client.lease_keep_alive(request).await)?;
            let response = stream.message().await.map_err(error_text)?;
            response.ok_or_else(|| "the stream ended without an answer".to_string())
        })
    }

    fn time_to_live(&mut self, request: LeaseTimeToLiveRequest) -> PeerResult<LeaseTimeToLiveResponse> {
        unwrap_response(self.runtime.block_on(self.lease().lease_time_to_live(request)))
    }

    fn leases(&mut self) -> PeerResult<LeaseLeasesResponse> {
        unwrap_response(self.runtime.block_on(self.lease().lease_leases(LeaseLeasesRequest {})))
    }

    fn send(&mut self, stream: &str, request: WatchRequest) {
        if !self.streams.contains_key(stream) {
            self.streams.insert(stream.to_string(), self.open());
        }
        self.streams[stream].requests.send(request).expect("the stream is open");
    }

    fn receive(&mut self, stream: &str, count: usize) -> Vec<WatchResponse> {
        let Some(stream) = self.streams.get_mut(stream) else { return Vec::new() };

        let mut received = Vec::new();
        self.runtime.block_on(async {
            loop {
                let timeout = match count {
                    0 => SILENCE,
                    _ if received.len() < count => WATCH_TIMEOUT,
                    _ => SURPLUS_WAIT,
                };
                match tokio::time::timeout(timeout, stream.responses.recv()).await {
                    Ok(Some(Ok(response))) => received.push(response),
                    Ok(Some(Err(status))) => panic!("the watch stream ended: {status}"),
                    Ok(None) | Err(_) => return,
                }
            }
        });
        received
    }

    fn advance(&mut self, _ms: u64) {
        unreachable!("scripts that advance the clock are left out")
    }

    fn restart(&mut self) -> Result<(), String> {
        unreachable!("scripts that restart are left out")
    }

    fn change_leader(&mut self) {
        unreachable!("scripts that change the leader are left out")
    }

    fn tick_progress(&mut self) {
        unreachable!("scripts that tick are left out")
    }

    fn sweep(&mut self, _keys: usize) {
        unreachable!("scripts that sweep are left out")
    }
}

fn unwrap_response<T>(result: Result<Response<T>, Status>) -> PeerResult<T> {
    result.map(Response::into_inner).map_err(error_text)
}

fn error_text(status: Status) -> String {
    let text = status.message();
    text.trim_prefix("etcdserver: ").to_string()
}
