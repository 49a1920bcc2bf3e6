//! Sends one request at a time to one member, and records the request, its outcome and both times.
//! An outcome that is not certain is recorded as unknown. The caller does not choose the requests.

use std::sync::Arc;
use std::time::Duration;

use prost::bytes::Bytes;
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient};
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare,
    request_op::Request as OpRequest, response_op::Response as OpResponse,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::history::{Action, Header, Operation, Outcome, Recorder, Response};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than an election, shorter than an episode.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before the next attempt, after a failed one.
const PAUSE: Duration = Duration::from_millis(100);

pub struct Caller {
    number: usize,
    member: usize,
    /// Stays with its member, even while that member is unreachable.
    pinned: bool,
    endpoints: Arc<Vec<String>>,
    recorder: Arc<Recorder>,
    channel: Option<Channel>,
}

impl Caller {
    /// Creates a caller. Every second one always uses the same member.
    pub fn new(number: usize, endpoints: Arc<Vec<String>>, recorder: Arc<Recorder>) -> Caller {
        let member = number / 2 % endpoints.len();
        Caller { number, member, pinned: number.is_multiple_of(2), endpoints, recorder, channel: None }
    }

    /// Sends a request and returns its response. Returns `None` if the member cannot be reached,
    /// refuses the request, or leaves the outcome unknown.
    pub async fn call(&mut self, action: Action) -> Option<(Header, Response)> {
        let channel = self.channel().await?;
        let invoked_at = self.recorder.now();
        let result = tokio::time::timeout(RESPONSE_TIMEOUT, perform(channel, &action)).await;
        let completed_at = self.recorder.now();

        let outcome = match result {
            Ok(Ok((header, response))) => Outcome::Done(header, response),
            Ok(Err(status)) if had_no_effect(&status) => Outcome::Refused(status.message().to_owned()),
            Ok(Err(status)) => Outcome::Unknown(status.message().to_owned()),
            Err(_) => Outcome::Unknown("timed out".to_owned()),
        };
        let reply = match &outcome {
            Outcome::Done(header, response) => Some((*header, response.clone())),
            Outcome::Refused(_) => None,
            Outcome::Unknown(_) => {
                self.disconnect().await;
                None
            }
        };

        let Caller { number: client, member, .. } = *self;
        self.recorder.record_operation(Operation {
            client,
            member,
            invoked_at,
            completed_at,
            action,
            outcome,
        });
        reply
    }

    async fn channel(&mut self) -> Option<Channel> {
        if self.channel.is_none() {
            self.channel = connect(&self.endpoints[self.member]).await;
            if self.channel.is_none() {
                self.disconnect().await;
            }
        }
        self.channel.clone()
    }

    /// Drops the connection, and moves to the next member unless the caller is bound to its own.
    async fn disconnect(&mut self) {
        self.channel = None;
        if !self.pinned {
            self.member = (self.member + 1) % self.endpoints.len();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

pub async fn connect(endpoint: &str) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("the endpoint is a valid URL");
    endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true).connect().await.ok()
}

/// Returns true for errors that prove that the request had no effect: they are returned before
/// anything is proposed, or by every member alike when the entry is applied.
fn had_no_effect(status: &Status) -> bool {
    match status.code() {
        Code::InvalidArgument | Code::NotFound => true,
        Code::ResourceExhausted => status.message().starts_with("etcdserver: "),
        _ => false,
    }
}

async fn perform(channel: Channel, action: &Action) -> Result<(Header, Response), Status> {
    match action {
        Action::Grant { .. } | Action::Renew { .. } | Action::Revoke { .. } | Action::TimeToLive { .. } => {
            call_lease(LeaseClient::new(channel), action).await
        }
        Action::Put { .. } | Action::Delete { .. } | Action::Swap { .. } | Action::Get { .. } => {
            call_kv(KvClient::new(channel), action).await
        }
    }
}

async fn call_kv(mut kv: KvClient<Channel>, action: &Action) -> Result<(Header, Response), Status> {
    Ok(match action {
        Action::Put { key, value, lease } => {
            let response = kv.put(put(key, value, *lease)).await?.into_inner();
            (response.header.into(), Response::Put)
        }
        Action::Delete { key } => {
            let request = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            let response = kv.delete_range(request).await?.into_inner();
            (response.header.into(), Response::Deleted(response.deleted == 1))
        }
        Action::Get { key, serializable } => {
            let response = kv.range(get(key, *serializable)).await?.into_inner();
            (response.header.into(), Response::Got(response.kvs.into_iter().next()))
        }
        Action::Swap { key, unchanged_since, value, .. } => {
            let unchanged = Compare {
                result: compare::CompareResult::Equal.into(),
                target: compare::CompareTarget::Mod.into(),
                key: key.clone(),
                range_end: Bytes::new(),
                target_union: Some(compare::TargetUnion::ModRevision(*unchanged_since)),
            };
            let request = TxnRequest {
                compare: vec![unchanged],
                success: vec![RequestOp { request: Some(OpRequest::RequestPut(put(key, value, 0))) }],
                failure: vec![RequestOp { request: Some(OpRequest::RequestRange(get(key, false))) }],
            };

            let response = kv.txn(request).await?.into_inner();
            let header = response.header.into();
            let read = response.responses.into_iter().find_map(|part| match part.response {
                Some(OpResponse::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
                _ => None,
            });
            (
                header,
                if response.succeeded { Response::Swapped } else { Response::NotSwapped(read.flatten()) },
            )
        }
        Action::Grant { .. } | Action::Renew { .. } | Action::Revoke { .. } | Action::TimeToLive { .. } => {
            unreachable!("not a KV action")
        }
    })
}

async fn call_lease(mut leases: LeaseClient<Channel>, action: &Action) -> Result<(Header, Response), Status> {
    Ok(match action {
        Action::Grant { lease, ttl_s } => {
            let request = LeaseGrantRequest { id: *lease, ttl: *ttl_s };
            let response = leases.lease_grant(request).await?.into_inner();
            (response.header.into(), Response::Granted(response.ttl))
        }
        Action::Renew { lease } => {
            // The request stream stays open until the response arrives, as with every real client.
            let request = tokio_stream::once(LeaseKeepAliveRequest { id: *lease });
            let request = tokio_stream::StreamExt::chain(request, tokio_stream::pending());
            let mut responses = leases.lease_keep_alive(request).await?.into_inner();
            let response = responses.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            (response.header.into(), Response::Renewed(response.ttl))
        }
        Action::Revoke { lease } => {
            let response = leases.lease_revoke(LeaseRevokeRequest { id: *lease }).await?.into_inner();
            (response.header.into(), Response::Revoked)
        }
        Action::TimeToLive { lease } => {
            let request = LeaseTimeToLiveRequest { id: *lease, keys: false };
            let response = leases.lease_time_to_live(request).await?.into_inner();
            // 0 means less than a second, and can also be a lease that has expired but is not
            // removed yet. Only -1 says that the lease is gone.
            (response.header.into(), Response::RemainingTtl(response.ttl))
        }
        Action::Put { .. } | Action::Delete { .. } | Action::Swap { .. } | Action::Get { .. } => {
            unreachable!("not a lease action")
        }
    })
}

fn put(key: &Bytes, value: &Bytes, lease: i64) -> PutRequest {
    PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() }
}

fn get(key: &Bytes, serializable: bool) -> RangeRequest {
    RangeRequest { key: key.clone(), serializable, ..RangeRequest::default() }
}
