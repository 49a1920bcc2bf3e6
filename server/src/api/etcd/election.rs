//! etcd's Election service.

use futures::stream;
use tenure_grpc::v3electionpb::election_server::Election;
use tenure_proto::EtcdError;
use tenure_proto::v3electionpb::*;
use tenure_recipes::etcd::election::{self, Observer};
use tenure_recipes::etcd::line::{self, Waited};
use tenure_state::Revision;
use tonic::{Code, Request, Response, Status};

use super::queue_entry::{Queue, QueueGuard};
use super::reserved;
use crate::api::claims;
use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::status;
use crate::api::store::ClientStore;
use crate::api::streams::{self, ResponseStream};
use crate::retry::ErrorKind;

pub struct ElectionService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl Election for ElectionService {
    /// Joins the election and waits until the caller leads it. Cancelling the call withdraws the
    /// candidacy, unless an earlier call created it.
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let author = authentication::author(&request)?;
        let charge = request.extensions().get().cloned();
        let CampaignRequest { name, lease, value } = request.into_inner();
        let (prefix, _) = line::keys(&name);
        reserved::check(&prefix)?;
        let claims = claims::with_session(claims::to_join_queue(&name), lease);
        let store = self.store.open_as_lease_owner(&author, claims).await?;

        let candidate = QueueGuard::enqueue(&store, Queue::Election, name, lease, value.clone()).await;
        let mut candidate = candidate.map_err(status::from_failure)?;
        let key = candidate.entry.key.clone();
        let rev = candidate.entry.create_revision;

        // A repeated campaign keeps its key but may change its value.
        if candidate.entry.value != value {
            let proclaimed = election::proclaim(&store, &key, rev, value.clone()).await;
            proclaimed.map_err(status::from_failure)?.ok_or_else(not_leader)?;
        }
        drop(value);

        let wait = async { candidate.wait(charge).await.map_err(status::from_failure) };
        match claims::while_permitted(&store, wait).await? {
            Waited::Front { .. } => {
                let leader =
                    LeaderKey { name: candidate.entry.name.clone(), key, rev, lease: candidate.lease };
                // Like etcd, the header shows the revision at which the candidacy began.
                let header = Some(self.headers.at(Revision(candidate.entry.revision)));
                candidate.keep();
                Ok(Response::new(CampaignResponse { header, leader: Some(leader) }))
            }
            Waited::Gone => Err(not_leader()),
        }
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let author = authentication::author(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, .. } = checked(leader)?;
        let store = self.store.open(&author, claims::to_write_key(&key)).await?;

        let proclaimed = election::proclaim(&store, &key, rev, value).await;
        let revision = proclaimed.map_err(status::from_failure)?.ok_or_else(not_leader)?;
        Ok(Response::new(ProclaimResponse { header: Some(self.headers.at(Revision(revision))) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read_queue(&request.name)).await?;
        let (kv, revision) = election::leader(&store, &request.name).await.map_err(status::from_failure)?;
        claims::confirm(&store).await?;

        let kv = kv.ok_or_else(|| ErrorKind::Refused.status(Code::Unknown, EtcdError::ElectionNoLeader))?;
        Ok(Response::new(LeaderResponse { header: Some(self.headers.at(Revision(revision))), kv: Some(kv) }))
    }

    type ObserveStream = ResponseStream<LeaderResponse>;

    /// Streams the leader and its changes, for as long as the caller may read the election.
    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read_queue(&request.name)).await?;

        let observer = Observer::begin(store.clone(), request.name).await;
        let observer = observer.map_err(status::from_failure)?;

        // The stream ends after the first error.
        let headers = self.headers.clone();
        let responses = stream::unfold(Some(observer), move |observer| {
            let headers = headers.clone();
            async move {
                let mut observer = observer?;
                match observer.next().await {
                    Ok((kv, revision)) => {
                        let header = Some(headers.at(Revision(revision)));
                        Some((Ok(LeaderResponse { header, kv: Some(kv) }), Some(observer)))
                    }
                    Err(failure) => Some((Err(status::from_failure(failure)), None)),
                }
            }
        });

        let responses = claims::stream_while_permitted(store, responses);
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, responses)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let author = authentication::author(&request)?;
        let LeaderKey { key, rev, .. } = checked(request.into_inner().leader)?;
        let store = self.store.open(&author, claims::to_write_key(&key)).await?;

        let revision = election::resign(&store, &key, rev).await.map_err(status::from_failure)?;
        Ok(Response::new(ResignResponse { header: Some(self.headers.at(Revision(revision))) }))
    }
}

fn not_leader() -> Status {
    ErrorKind::Refused.status(Code::Unknown, EtcdError::ElectionNotLeader)
}

/// Checks that a request names a key that clients may write.
fn checked(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    let leader = leader
        .ok_or_else(|| ErrorKind::Refused.status(Code::Unknown, "\"leader\" field must be provided"))?;
    if leader.key.is_empty() {
        return Err(ErrorKind::Refused.status(Code::Unknown, EtcdError::KeyNotProvided));
    }
    reserved::check(&leader.key)?;
    Ok(leader)
}
