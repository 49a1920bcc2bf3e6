//! The `tenure.v1.Elections` service.

mod renewals;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use tenure_grpc::tenure_v1::elections_server::Elections as ElectionsApi;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::Author;
use tenure_proto::tenure::v1::campaign_event::{self, Event as CampaignUpdate};
use tenure_proto::tenure::v1::election_event::{self, Event};
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::{self, Campaign, Observation};
use tenure_recipes::{Cause, Error, Failure};
use tenure_state::Revision;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status};

use crate::api::claims::{self, ELECTION};
use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::reason;
use crate::api::store::ClientStore;
use crate::api::streams::{self, ResponseStream};
use crate::node::LocalStore;
use crate::problems::Problems;
use crate::runtime::offload::{self, Lane};

/// Maximum time between two events of a stream, so that clients can tell a quiet stream from a dead
/// one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of attempts to withdraw the candidate of a disconnected caller, and the pause
/// between them. Together they cover the time that a cluster may be without a leader. After that,
/// the candidate ends with its session.
const WITHDRAW_ATTEMPTS_MAX: usize = 120;
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Elections = election::Elections<LocalStore>;

pub struct ElectionsService {
    headers: Headers,
    store: ClientStore,
    problems: Arc<Problems>,
}

fn elections(store: &LocalStore) -> Elections {
    Elections::new(store.clone())
}

impl ElectionsService {
    pub fn new(headers: Headers, store: ClientStore, problems: Arc<Problems>) -> Self {
        Self { headers, store, problems }
    }

    /// Checks that the caller may write the election `name` and use `session`. Returns a store
    /// that writes as the caller.
    async fn for_session(&self, author: &Author, name: &str, session: i64) -> Result<LocalStore, Status> {
        let claims = claims::with_session(claims::to_write(ELECTION, name), session);
        self.store.open(author, claims).await
    }

    /// Does [`Self::for_session`] for a new candidate, and records a missing permission for the list of
    /// problems. A caller without valid credentials gets another code, and so cannot cause a problem.
    async fn for_candidate(&self, author: &Author, request: &CampaignRequest) -> Result<LocalStore, Status> {
        let result = self.for_session(author, &request.name, request.session_id).await;
        if result.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied) {
            self.problems.record_refused_candidate(&author.user, &request.name);
        }
        result
    }

    /// Checks that the caller may act as the leader that holds the fencing token `token`. Returns
    /// a store that writes as the caller.
    async fn for_leader(&self, author: &Author, name: &str, token: i64) -> Result<LocalStore, Status> {
        let store = self.for_session(author, name, 0).await?;
        if !self.store.is_auth_enabled() {
            // No permissions are checked, so the session (0 for none) need not be looked up.
            return Ok(store);
        }

        // Look up the session that holds the token. A stale token maps to session 0 (none), and is
        // detected by the operation that follows.
        let request = ElectionLeaderRequest { name: name.to_owned(), detail: false };
        let term = elections(&store).leader(&request).await.map_err(reason::from_error)?.term;
        let leader = term.filter(|term| term.token == token).and_then(|term| term.leader);
        self.for_session(author, name, leader.map_or(0, |leader| leader.session_id)).await
    }

    /// Builds a full response header from a recipe's header, which carries only the revision.
    fn header(&self, recipe_header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        recipe_header.map(|recipe_header| self.headers.at(Revision(recipe_header.revision)))
    }
}

#[tonic::async_trait]
impl ElectionsApi for ElectionsService {
    async fn stand(&self, request: Request<CampaignRequest>) -> Result<Response<StandResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();

        let store = self.for_candidate(&author, &request).await?;

        let response = elections(&store).stand(&request).await.map_err(reason::from_error)?;
        Ok(Response::new(StandResponse { header: self.header(response.header), ..response }))
    }

    async fn update_candidate(
        &self,
        request: Request<UpdateCandidateRequest>,
    ) -> Result<Response<UpdateCandidateResponse>, Status> {
        let author = authentication::author(&request)?;
        let name = &request.get_ref().name;
        let store = match request.get_ref().stopping_token {
            0 => self.for_session(&author, name, request.get_ref().session_id).await?,
            token => self.for_leader(&author, name, token).await?,
        };

        let response =
            elections(&store).update_candidate(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(UpdateCandidateResponse { header: self.header(response.header), ..response }))
    }

    async fn proclaim(
        &self,
        request: Request<ElectionProclaimRequest>,
    ) -> Result<Response<ElectionProclaimResponse>, Status> {
        let author = authentication::author(&request)?;
        let store = self.for_leader(&author, &request.get_ref().name, request.get_ref().token).await?;

        let response = elections(&store).proclaim(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(ElectionProclaimResponse { header: self.header(response.header), ..response }))
    }

    async fn resign(
        &self,
        request: Request<ElectionResignRequest>,
    ) -> Result<Response<ElectionResignResponse>, Status> {
        let author = authentication::author(&request)?;
        let store = self.for_leader(&author, &request.get_ref().name, request.get_ref().token).await?;

        let response = elections(&store).resign(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(ElectionResignResponse { header: self.header(response.header), ..response }))
    }

    async fn withdraw(
        &self,
        request: Request<WithdrawRequest>,
    ) -> Result<Response<WithdrawResponse>, Status> {
        let author = authentication::author(&request)?;
        let name = &request.get_ref().name;
        let session = request.get_ref().session_id;
        let store = self.for_session(&author, name, session).await?;

        let response = elections(&store).withdraw(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(WithdrawResponse { header: self.header(response.header), ..response }))
    }

    async fn leader(
        &self,
        request: Request<ElectionLeaderRequest>,
    ) -> Result<Response<ElectionLeaderResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(ELECTION, &request.name)).await?;

        let response = claims::confirmed(&store, elections(&store).leader(&request).await).await?;
        Ok(Response::new(ElectionLeaderResponse { header: self.header(response.header), ..response }))
    }

    async fn history(
        &self,
        request: Request<ElectionHistoryRequest>,
    ) -> Result<Response<ElectionHistoryResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(ELECTION, &request.name)).await?;

        let response = claims::confirmed(&store, elections(&store).history(&request).await).await?;
        Ok(Response::new(ElectionHistoryResponse { header: self.header(response.header), ..response }))
    }

    async fn depose(&self, request: Request<DeposeRequest>) -> Result<Response<DeposeResponse>, Status> {
        let author = authentication::author(&request)?;
        let DeposeRequest { name, skip_delay, .. } = request.get_ref();
        let store = self
            .store
            .open(&author, claims::to_revoke(claims::to_write(ELECTION, name), *skip_delay))
            .await?;

        let response = elections(&store).depose(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(DeposeResponse { header: self.header(response.header), ..response }))
    }

    async fn delete(
        &self,
        request: Request<DeleteElectionRequest>,
    ) -> Result<Response<DeleteElectionResponse>, Status> {
        let author = authentication::author(&request)?;
        let claims = claims::to_operate(claims::to_write(ELECTION, &request.get_ref().name));
        let store = self.store.open(&author, claims).await?;

        let response = elections(&store).delete(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(DeleteElectionResponse { header: self.header(response.header), ..response }))
    }

    async fn policy(
        &self,
        request: Request<ElectionPolicyRequest>,
    ) -> Result<Response<ElectionPolicyResponse>, Status> {
        let author = authentication::author(&request)?;
        let claims = match request.get_ref().set {
            Some(_) => claims::to_operate(claims::to_write(ELECTION, &request.get_ref().name)),
            None => claims::to_read(ELECTION, &request.get_ref().name),
        };
        let store = self.store.open(&author, claims).await?;
        if let ElectionPolicyRequest { name, set: Some(policy) } = request.get_ref() {
            elections(&store).check_quorum(name, policy).await.map_err(reason::from_error)?;
        }

        let response = elections(&store).policy(request.get_ref()).await.map_err(reason::from_error)?;
        Ok(Response::new(ElectionPolicyResponse { header: self.header(response.header), ..response }))
    }

    async fn list(
        &self,
        request: Request<ListElectionsRequest>,
    ) -> Result<Response<ListElectionsResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_list(ELECTION, &request.prefix)).await?;

        let response = claims::confirmed(&store, elections(&store).list(&request).await).await?;
        Ok(Response::new(ListElectionsResponse { header: self.header(response.header), ..response }))
    }

    type CampaignStream = ResponseStream<CampaignEvent>;

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<Self::CampaignStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        if request.withdraw_on_disconnect && request.acquisition_id != 0 {
            return Err(reason::invalid("withdraw_on_disconnect cannot be combined with acquisition_id"));
        }

        let store = self.for_candidate(&author, &request).await?;
        let observer = self.for_session(&author, &request.name, 0).await?;

        let candidacy = if request.withdraw_on_disconnect {
            Candidacy::start_detached(elections(&store), elections(&store.as_system()), request).await
        } else {
            Candidacy::start(&elections(&store), &request).await
        };
        let candidacy = candidacy.map_err(reason::from_error)?;

        let events = campaign_events(self.headers.clone(), candidacy);
        let events = claims::stream_while_permitted(observer, events);
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, events)))
    }

    type ObserveStream = ResponseStream<ElectionEvent>;

    async fn observe(
        &self,
        request: Request<ElectionObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(ELECTION, &request.name)).await?;

        let observation = elections(&store).observe(&request).await.map_err(reason::from_error)?;

        let events = election_events(self.headers.clone(), observation);
        let events = claims::stream_while_permitted(store, events);
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, events)))
    }

    type TransferStream = ResponseStream<TransferEvent>;

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<Self::TransferStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let author = authentication::author(&request)?;

        // Only an administrator may let two leaders overlap, or lose commits.
        let claims = if request.get_ref().skip_delay || request.get_ref().accept_loss {
            claims::to_administer()
        } else {
            claims::to_write(ELECTION, &request.get_ref().name)
        };
        let store = self.store.open(&author, claims).await?;

        let events = transfer::start(self.headers.clone(), store, request.into_inner()).await?;
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, events)))
    }
}

/// Streams a candidate's events. The stream ends after the campaign's last event or an error.
fn campaign_events(
    headers: Headers,
    candidacy: Candidacy,
) -> impl Stream<Item = Result<CampaignEvent, Status>> + Send {
    stream::unfold(Some(candidacy), move |candidacy| {
        let headers = headers.clone();
        async move {
            let mut candidacy = candidacy?;
            match candidacy.next().await {
                Ok(Some((revision, event))) => {
                    let header = Some(headers.at(Revision(revision)));
                    Some((Ok(CampaignEvent { header, event: Some(event) }), Some(candidacy)))
                }
                Ok(None) => None,
                Err(error) => Some((Err(reason::from_error(error)), None)),
            }
        }
    })
}

/// Streams an observer's events. The stream ends only after an error.
fn election_events(
    headers: Headers,
    observation: Observation<LocalStore>,
) -> impl Stream<Item = Result<ElectionEvent, Status>> + Send {
    stream::unfold(Some(observation), move |observation| {
        let headers = headers.clone();
        async move {
            let mut observation = observation?;
            match next_election_event(&mut observation).await {
                Ok((revision, event)) => {
                    let header = Some(headers.at(Revision(revision)));
                    Some((Ok(ElectionEvent { header, event: Some(event) }), Some(observation)))
                }
                Err(error) => Some((Err(reason::from_error(error)), None)),
            }
        }
    })
}

/// Returns the next event for an observer, or a progress event after [`PROGRESS_INTERVAL`].
async fn next_election_event(observation: &mut Observation<LocalStore>) -> Result<(i64, Event), Error> {
    match tokio::time::timeout(PROGRESS_INTERVAL, observation.next()).await {
        Ok(event) => Ok(event?),
        Err(_) => Ok((observation.revision(), Event::Progress(election_event::Progress {}))),
    }
}

/// A candidate whose caller reads the campaign's events.
struct Candidacy {
    campaign: Campaign<LocalStore>,
    _guard: Option<WithdrawGuard>,
}

impl Candidacy {
    async fn start(elections: &Elections, request: &CampaignRequest) -> Result<Candidacy, Error> {
        Ok(Candidacy { campaign: elections.campaign(request).await?, _guard: None })
    }

    /// Starts the campaign in a separate task, so that a disconnect cannot cancel it halfway and
    /// leak the candidate. `system_elections` withdraws the candidate without permission checks.
    async fn start_detached(
        elections: Elections,
        system_elections: Elections,
        request: CampaignRequest,
    ) -> Result<Candidacy, Error> {
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(offload::run(Lane::Bulk, async move {
            let CampaignRequest { name, session_id, candidate_id, .. } = request.clone();
            let withdrawal = WithdrawRequest { name, session_id, candidate_id };
            let guard = WithdrawGuard { elections: system_elections, request: withdrawal };

            let campaign = elections.campaign(&request).await;
            // If the caller has disconnected, the send fails and the dropped guard withdraws the
            // candidate.
            let _ = sender.send(campaign.map(|campaign| Candidacy { campaign, _guard: Some(guard) }));
        }));

        receiver.await.unwrap_or_else(|_| Err(Failure::Unavailable(Cause::Stopping.into()).into()))
    }

    /// Returns the next event for the candidate, or a progress event after [`PROGRESS_INTERVAL`].
    /// Each event comes with its revision. Returns `None` after the campaign's last event.
    async fn next(&mut self) -> Result<Option<(i64, CampaignUpdate)>, Error> {
        match tokio::time::timeout(PROGRESS_INTERVAL, self.campaign.next()).await {
            Ok(event) => Ok(event?),
            Err(_) => {
                Ok(Some((self.campaign.revision(), CampaignUpdate::Progress(campaign_event::Progress {}))))
            }
        }
    }
}

/// Withdraws the candidate on drop, on behalf of the cluster. This has no effect if the candidacy
/// has already ended.
struct WithdrawGuard {
    elections: Elections,
    request: WithdrawRequest,
}

impl Drop for WithdrawGuard {
    fn drop(&mut self) {
        // There may be no runtime during shutdown. The candidate then ends with its session.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(offload::run(
            Lane::Bulk,
            withdraw_with_retries(self.elections.clone(), self.request.clone()),
        ));
    }
}

/// Withdraws a candidate. Retries after failures such as a leader outage; a refusal is final. Gives
/// up after [`WITHDRAW_ATTEMPTS_MAX`] attempts, and the candidate then ends with its session.
async fn withdraw_with_retries(elections: Elections, request: WithdrawRequest) {
    for _ in 0..WITHDRAW_ATTEMPTS_MAX {
        match elections.withdraw(&request).await {
            Ok(_) | Err(Error::Refused(_)) => return,
            Err(Error::Failed(failure)) => {
                tracing::debug!(%failure, "cannot withdraw the candidate of a disconnected caller");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
