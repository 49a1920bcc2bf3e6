//! Sends requests and opens watches over gRPC. The caller decides what an error means.

use std::time::Duration;

use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient};
use tenure_proto::etcdserverpb::request_op::Request as KvRequest;
use tenure_proto::etcdserverpb::response_op::Response as KvResponse;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::{Delivery, Header, Recorder, Request, Response, Watch};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn connect(endpoint: &str) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("the endpoint is a valid URL");
    endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true).connect().await.ok()
}

/// Sends a request, and waits for its response without a time limit.
pub async fn send(channel: Channel, request: &Request) -> Result<(Header, Response), Status> {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel);

    Ok(match *request {
        Request::Put { .. } | Request::Delete { .. } | Request::Get { .. } | Request::Txn { .. } => {
            send_kv(kv, request.kv_message()).await?
        }
        Request::Compact { revision } => {
            let response = kv.compact(CompactionRequest { revision, physical: false }).await?.into_inner();
            (response.header.into(), Response::Compacted)
        }
        Request::Grant { lease, ttl_s } => {
            let response =
                leases.lease_grant(LeaseGrantRequest { id: lease, ttl: ttl_s }).await?.into_inner();
            (response.header.into(), Response::Granted { lease: response.id, ttl_s: response.ttl })
        }
        Request::Renew { lease } => {
            let requests = open_stream(LeaseKeepAliveRequest { id: lease });
            let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            (response.header.into(), Response::Renewed { ttl_s: response.ttl })
        }
        Request::Revoke { lease } => {
            let response = leases.lease_revoke(LeaseRevokeRequest { id: lease }).await?.into_inner();
            (response.header.into(), Response::Revoked)
        }
        Request::TimeToLive { lease } => {
            let request = LeaseTimeToLiveRequest { id: lease, keys: false };
            let response = leases.lease_time_to_live(request).await?.into_inner();
            // 0 means less than a second, and can also be a lease that has expired but is not
            // removed yet. Only -1 says that the lease is gone.
            (response.header.into(), Response::TimeToLive { exists: response.ttl != -1 })
        }
    })
}

async fn send_kv(mut kv: KvClient<Channel>, request: KvRequest) -> Result<(Header, Response), Status> {
    Ok(match request {
        KvRequest::RequestPut(put) => {
            let response = kv.put(put).await?.into_inner();
            (response.header.into(), Response::Put)
        }
        KvRequest::RequestDeleteRange(delete) => {
            let response = kv.delete_range(delete).await?.into_inner();
            (response.header.into(), KvResponse::ResponseDeleteRange(response).into())
        }
        KvRequest::RequestRange(range) => {
            let response = kv.range(range).await?.into_inner();
            (response.header.into(), KvResponse::ResponseRange(response).into())
        }
        KvRequest::RequestTxn(txn) => {
            let response = kv.txn(txn).await?.into_inner();
            (response.header.into(), KvResponse::ResponseTxn(response).into())
        }
    })
}

/// Returns a stream of one request that stays open, as that of a real client does. Its end would
/// end the call.
fn open_stream<T>(request: T) -> impl Stream<Item = T> {
    tokio_stream::once(request).chain(tokio_stream::pending())
}

/// Resumes a watch at its next revision, and consumes the first response. Returns `None` if the
/// watch cannot be created.
pub async fn resume_watch(endpoint: &str, watch: &Watch) -> Option<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: watch.key.clone(),
        range_end: watch.range_end.clone(),
        start_revision: watch.next_revision(),
        prev_kv: watch.prev_kv,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

    let mut client = WatchClient::new(connect(endpoint).await?).max_decoding_message_size(usize::MAX);
    let mut stream = client.watch(open_stream(request)).await.ok()?.into_inner();

    let first = stream.message().await.ok()??;
    (first.created && !first.canceled).then_some(stream)
}

/// Watches all keys from the revision after `first` until `last` has arrived, without a time limit.
/// Returns `None` if the watch fails.
pub async fn read_history(
    endpoint: &str,
    member: usize,
    first: i64,
    last: i64,
    recorder: &Recorder,
) -> Option<Watch> {
    let mut watch = Watch::new(b"\0", b"\0", first + 1);
    let mut stream = resume_watch(endpoint, &watch).await?;
    watch.start_segment(member);

    while watch.next_revision() <= last {
        let response = stream.message().await.ok()?.filter(|response| !response.canceled)?;
        watch.record(Delivery::new(recorder.moment(), response));
    }
    Some(watch)
}
