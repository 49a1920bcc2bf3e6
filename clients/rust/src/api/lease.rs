//! Leases, which must be renewed by explicit calls. A session renews its lease by itself.

use futures::stream;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tonic::{Request, Response, Status};

use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;
use crate::connection::login::Channel;

/// Access to leases. All times are whole seconds.
#[derive(Clone)]
pub struct Leases {
    client: Client,
}

/// The time left of a lease, and its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTtl {
    pub remaining_s: i64,
    pub granted_s: i64,
    /// The keys that are attached to the lease.
    pub keys: Vec<bytes::Bytes>,
}

impl Leases {
    pub(crate) fn new(client: Client) -> Leases {
        Leases { client }
    }

    /// Grants a lease. Returns its id and its TTL, which may be longer than requested. The client
    /// chooses the id, so that a lost response does not leave an unknown lease behind.
    pub async fn grant(&self, ttl_s: i64) -> Result<(i64, i64), Error> {
        let id = new_id();
        if let Some(ttl_s) = self.grant_as(id, ttl_s).await? {
            return Ok((id, ttl_s));
        }

        // The id is random, so an earlier attempt created the lease. A renewal returns its TTL.
        match self.keep_alive(id).await? {
            Some(ttl_s) => Ok((id, ttl_s)),
            None => Err(Error::Lost("the lease expired immediately after it was granted".into())),
        }
    }

    /// Grants a lease with the given id and returns its TTL. Returns `None` if the lease already
    /// exists, which can also happen when this call retries after a lost response.
    pub async fn grant_as(&self, id: i64, ttl_s: i64) -> Result<Option<i64>, Error> {
        let grant = LeaseGrantRequest { id, ttl: ttl_s };
        let send = |channel, request| async move { LeaseClient::new(channel).lease_grant(request).await };
        match self.client.call(Retry::Idempotent, grant, send).await {
            Ok(response) => {
                self.client.pool().look_for_split();
                Ok(Some(response.ttl))
            }
            Err(error) if error.etcd_error() == Some(EtcdError::LeaseExists) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Renews a lease for its full TTL, and returns that TTL. Returns `None` if the lease does not
    /// exist.
    pub async fn keep_alive(&self, id: i64) -> Result<Option<i64>, Error> {
        let send = |channel, request| keep_alive(channel, request);
        self.client.call(Retry::Idempotent, id, send).await
    }

    /// Revokes a lease and deletes all its keys. Succeeds if the lease no longer exists.
    pub async fn revoke(&self, id: i64) -> Result<(), Error> {
        let revoke = LeaseRevokeRequest { id };
        let send = |channel, request| async move { LeaseClient::new(channel).lease_revoke(request).await };
        match self.client.call(Retry::Idempotent, revoke, send).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns a lease's remaining TTL and attached keys, or `None` if the lease does not exist.
    pub async fn time_to_live(&self, id: i64) -> Result<Option<LeaseTtl>, Error> {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let send =
            |channel, request| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
        let response = self.client.call(Retry::Idempotent, request, send).await?;

        // The server reports a missing lease with a TTL of -1.
        let exists = response.ttl >= 0;
        Ok(exists.then_some(LeaseTtl {
            remaining_s: response.ttl,
            granted_s: response.granted_ttl,
            keys: response.keys,
        }))
    }

    /// Returns the ids of all leases.
    pub async fn list(&self) -> Result<Vec<i64>, Error> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_leases(request).await };
        let list = self.client.call(Retry::Idempotent, LeaseLeasesRequest {}, send).await?;
        Ok(list.leases.into_iter().map(|lease| lease.id).collect())
    }
}

/// Returns a random positive lease id. Collisions with other clients are very unlikely.
pub(crate) fn new_id() -> i64 {
    rand::random_range(1..=i64::MAX)
}

/// Renews a lease once on a new stream. Returns the TTL, or `None` if the lease does not exist.
pub(crate) async fn keep_alive(
    channel: Channel,
    request: Request<i64>,
) -> Result<Response<Option<i64>>, Status> {
    let (mut metadata, extensions, id) = request.into_parts();
    // This makes a member without a leader fail the call instead of waiting.
    metadata.insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    let requests = stream::iter([LeaseKeepAliveRequest { id }]);
    let request = Request::from_parts(metadata, extensions, requests);

    let mut responses = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
    match responses.message().await? {
        // etcd reports a missing lease with a TTL of 0.
        Some(response) => Ok(Response::new((response.ttl > 0).then_some(response.ttl))),
        None => Err(Status::unavailable("the member closed the stream without a response")),
    }
}
