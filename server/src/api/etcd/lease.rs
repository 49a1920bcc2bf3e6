//! etcd's Lease service.

use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered, ReadyChunks, StreamExt};
use tenure_grpc::etcdserverpb::lease_server::Lease;
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::Author;
use tenure_state::LeaseId;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::store::ClientStore;
use crate::api::{reply, status, streams};
use crate::node::{Error, Leases, LocalStore, Renewed};

/// Maximum number of keepalives of one stream that share one leadership confirmation.
const RENEWAL_BATCH_MAX: usize = 256;
/// Maximum number of delayed renewals per stream. At this limit, no further requests are read.
const DELAYED_RENEWALS_MAX: usize = 64;

pub struct LeaseService {
    pub headers: Headers,
    pub store: ClientStore,
    pub has_legacy_auth: bool,
    pub stopping: watch::Receiver<bool>,
}

/// A request extension with which the gateway asks for a lease that ends with its last key.
#[derive(Clone, Copy)]
pub struct LeaseForKeys;

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let author = authentication::author(&request)?;
        let is_for_keys = request.extensions().get::<LeaseForKeys>().is_some();
        let LeaseGrantRequest { ttl, id } = request.into_inner();

        let granted = self.store.grant_lease(author, id, ttl, is_for_keys).await;
        let (id, ttl, revision) = granted.map_err(status::from_error)?;
        let header = Some(self.headers.at(revision));
        Ok(Response::new(LeaseGrantResponse { header, id: id.0, ttl, error: String::new() }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let author = authentication::author(&request)?;
        let id = LeaseId(request.into_inner().id);
        let revision = self.store.revoke_lease(author, id).await?;
        Ok(Response::new(LeaseRevokeResponse { header: Some(self.headers.at(revision)) }))
    }

    type LeaseKeepAliveStream = streams::ResponseStream<LeaseKeepAliveResponse>;

    /// Renews leases in batches, confirming leadership once per batch. Responses are sent in
    /// request order, except that a delayed renewal does not hold up later ones.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let author = match authentication::author(&request) {
            Err(_) if self.has_legacy_auth => authentication::invalid_token_author(),
            author => author?,
        };

        let state = KeepAliveStream {
            requests: Some(request.into_inner().ready_chunks(RENEWAL_BATCH_MAX)),
            delayed: FuturesUnordered::new(),
            author,
            has_legacy_auth: self.has_legacy_auth,
            store: self.store.clone(),
            headers: self.headers.clone(),
        };
        let responses = stream::unfold(state, |mut state| async move {
            let responses = state.next().await?;
            Some((stream::iter(responses), state))
        });

        let responses = streams::until_stopped(&self.stopping, status::stopped(), responses.flatten());
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let author = authentication::author(&request)?;
        let LeaseTimeToLiveRequest { id, keys: with_keys } = request.into_inner();

        let read = || async {
            let (lease, revision) = self.store.time_to_live(&author, LeaseId(id), with_keys).await?;
            let header = Some(self.headers.at(revision));
            Ok(match lease {
                Some(lease) => LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: lease.remaining_s,
                    granted_ttl: lease.granted_s,
                    keys: lease.keys,
                },
                // Like etcd, report an unknown lease with a TTL of -1.
                None => LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
            })
        };
        reply::budgeted(self.store.budget(), read).await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let author = authentication::author(&request)?;
        let read = || async {
            let (ids, revision) = self.store.list_leases(&author).await?;
            let leases = ids.into_iter().map(|id| LeaseStatus { id: id.0 }).collect();
            Ok(LeaseLeasesResponse { header: Some(self.headers.at(revision)), leases })
        };
        reply::budgeted(self.store.budget(), read).await
    }
}

/// State of one keepalive stream.
struct KeepAliveStream {
    /// `None` once the client has closed its side.
    requests: Option<ReadyChunks<Streaming<LeaseKeepAliveRequest>>>,
    delayed: FuturesUnordered<BoxFuture<'static, Responses>>,
    author: Author,
    has_legacy_auth: bool,
    store: ClientStore,
    headers: Headers,
}

type Responses = Vec<Result<LeaseKeepAliveResponse, Status>>;

impl KeepAliveStream {
    /// Returns the next responses, or `None` when the client has closed its side and all responses
    /// were sent.
    async fn next(&mut self) -> Option<Responses> {
        loop {
            if self.requests.is_none() && self.delayed.is_empty() {
                return None;
            }

            // Apply backpressure: stop reading requests while too many renewals are delayed.
            let is_full = self.delayed.len() >= DELAYED_RENEWALS_MAX;
            let next_batch = async {
                match &mut self.requests {
                    Some(requests) if !is_full => requests.next().await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(responses) = self.delayed.next() => return Some(responses),
                batch = next_batch => match batch {
                    Some(batch) => return Some(self.renew_batch(batch).await),
                    None => self.requests = None,
                },
            }
        }
    }

    /// Renews a batch of leases. Returns the responses that are ready, and queues delayed renewals.
    /// If any lease is denied or the renewal fails, returns a single error for the whole batch.
    async fn renew_batch(&mut self, batch: Vec<Result<LeaseKeepAliveRequest, Status>>) -> Responses {
        // Like etcd, the header shows the revision before the renewal.
        let header = self.headers.at(self.store.revision());

        // An error of the request stream is sent after the responses that are ready.
        let mut stream_error = None;
        let mut ids = Vec::with_capacity(batch.len());
        for request in batch {
            match request {
                Ok(request) => ids.push(LeaseId(request.id)),
                Err(status) => stream_error = Some(status),
            }
        }

        // A denial keeps its status code. Other errors become `Unavailable`, so that clients retry.
        let (store, leases) =
            match self.store.open_to_keep_alive(&self.author, &ids, self.has_legacy_auth).await {
                Ok(opened) => opened,
                Err(error @ Error::Refused(_)) => return vec![Err(status::from_error(error))],
                Err(error) => return vec![Err(status::from_renewal_error(error))],
            };

        let Renewed { completed, delayed } = match leases.renew(&ids).await {
            Ok(renewed) => renewed,
            Err(error) => return vec![Err(status::from_renewal_error(error))],
        };
        if !delayed.is_empty() {
            self.delayed.push(Box::pin(renew_delayed(store.clone(), leases.clone(), header, delayed)));
        }

        let mut responses = respond(store, header, completed).await;
        responses.extend(stream_error.map(Err));
        responses
    }
}

/// Renews leases that could not be renewed immediately.
async fn renew_delayed(
    store: LocalStore,
    leases: Leases,
    header: ResponseHeader,
    ids: Vec<LeaseId>,
) -> Responses {
    match leases.renew_waiting(&ids).await {
        Ok(ttls) => respond(&store, header, ids.into_iter().zip(ttls).collect()).await,
        Err(error) => vec![Err(status::from_renewal_error(error))],
    }
}

/// Builds the responses for renewed leases and their TTLs. A lease with a revoked grant ends, because
/// no response can tell of that.
async fn respond(store: &LocalStore, header: ResponseHeader, renewed: Vec<(LeaseId, i64)>) -> Responses {
    // Look for revocations only on internal leases, so that others do not wait for this member's state.
    let extended = renewed.iter().filter(|(id, ttl)| *ttl > 0 && store.is_internal(*id)).map(|(id, _)| *id);
    let ends = match store.kill_untold(extended, None).await {
        Ok(ends) => ends,
        Err(failure) => return vec![Err(status::from_failure(failure))],
    };

    let respond = |(id, ttl): (LeaseId, i64)| {
        let ttl = if ends.contains_key(&id) { 0 } else { ttl };
        Ok(LeaseKeepAliveResponse { header: Some(header), id: id.0, ttl })
    };
    renewed.into_iter().map(respond).collect()
}
