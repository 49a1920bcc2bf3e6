//! The `tenure.v1.Sessions` service.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use tenure_grpc::tenure_v1::sessions_server::Sessions;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::{Author, Claims};
use tenure_proto::tenure::v1::*;
use tenure_recipes::acquisitions::{self, Reports};
use tenure_recipes::tracking::revocation;
use tenure_recipes::{
    Changes, Error, Failure, Primitives, ROOT, Refusal, SessionId, check, election, session,
};
use tenure_state::{Access, LeaseId, Machine, Revision};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::api::claims;
use crate::api::completion::{kill_session, run_to_completion};
use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::store::ClientStore;
use crate::api::streams::{self, ResponseStream};
use crate::api::{reason, status};
use crate::node::{LocalStore, Renewed};

/// Maximum number of sessions in one `BeatRequest`.
const BEATS_MAX: usize = 10_000;
/// Maximum number of delayed renewals per stream. At this limit, no further requests are read.
const DELAYED_RENEWALS_MAX: usize = 64;
/// Default number of sessions per page of a listing.
const DEFAULT_PAGE_SIZE: i64 = 100;
/// Maximum number of sessions of one request whose reports are read concurrently.
const CONCURRENT_REPORTS_MAX: usize = 256;
/// Maximum time between two messages of a `Follow` stream.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a call to open a session watches for an earlier attempt. Quick ones save the cost.
const SLOW_OPEN: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct SessionService {
    pub headers: Headers,
    pub store: ClientStore,
    pub stopping: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Sessions for SessionService {
    async fn open(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let author = authentication::author(&request)?;
        let store = self.store.open_as_lease_owner(&author, Claims::default()).await?;

        let OpenSessionRequest { ttl, labels, client_key } = request.into_inner();
        let operation =
            session::OpenRequest { ttl_s: ttl, labels, client_key, unix_ms: self.store.unix_ms() };
        let session::Opened { session, existed, revision } = open(&store, &operation).await?;

        // Opening a session again renews it.
        let renewed = existed.then_some(LeaseId(session.id)).into_iter();
        if !store.kill_untold(renewed, None).await.map_err(reason::from_failure)?.is_empty() {
            return Err(reason::from_refusal(Refusal::session_gone(SessionId(session.id))));
        }

        let header = Some(self.headers.at(Revision(revision)));
        Ok(Response::new(OpenSessionResponse {
            header,
            session: Some(session),
            existed,
            tracks_acquisitions: true,
        }))
    }

    type KeepAliveStream = ResponseStream<BeatResponse>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<BeatRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let author = authentication::author(&request)?;

        let state = KeepAliveStream {
            requests: Some(request.into_inner()),
            delayed: FuturesUnordered::new(),
            service: self.clone(),
            author,
        };
        let responses = stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            match state.next().await? {
                Ok(response) => Some((Ok(response), Some(state))),
                // A renewal that fails ends the stream. Otherwise the client would keep waiting for
                // its response.
                Err(status) => Some((Err(status), None)),
            }
        });

        let responses = streams::until_stopped(&self.stopping, reason::stopping(), responses);
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, responses)))
    }

    async fn beat(&self, request: Request<BeatRequest>) -> Result<Response<BeatResponse>, Status> {
        let author = authentication::author(&request)?;
        self.beat_as(&author, request.into_inner()).await.map(Response::new)
    }

    type FollowStream = ResponseStream<FollowSessionResponse>;

    async fn follow(
        &self,
        request: Request<FollowSessionRequest>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let author = authentication::author(&request)?;
        let session = SessionId(request.into_inner().session);
        check::session(session).map_err(reason::from_refusal)?;

        // Catch up first: the permission check passes for a session that this member does not know
        // yet.
        self.store.catch_up().await?;
        let store =
            self.store.open(&author, claims::with_session(Claims::default(), session.lease())).await?;

        // These reports extend no grant, and each follows a change that this member has applied.
        let reports = acquisitions::follow(&store.caught_up(), session);
        let responses =
            stream::unfold(Some((self.clone(), store.clone(), reports)), move |state| async move {
                let (service, store, mut reports) = state?;
                let response =
                    service.next_report(&store, session, &mut reports).await.map_err(reason::from_failure);
                let continues = response.as_ref().is_ok_and(|response| response.ended.is_none());
                Some((response, continues.then_some((service, store, reports))))
            });

        Ok(Response::new(claims::stream_while_permitted(store, responses)))
    }

    async fn end_acquisitions(
        &self,
        request: Request<EndAcquisitionsRequest>,
    ) -> Result<Response<EndAcquisitionsResponse>, Status> {
        let author = authentication::author(&request)?;
        self.end_acquisitions_as(&author, request.into_inner()).await.map(Response::new)
    }

    async fn close(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let author = authentication::author(&request)?;
        let id = SessionId(request.into_inner().session);

        // The writes below have no author, so the check must not rely on an outdated state.
        self.store.catch_up().await?;
        let store = self.open_to_acknowledge(&author, id).await?.as_system().caught_up();

        let closed = run_to_completion(close(store, id)).await?;
        Ok(Response::new(CloseSessionResponse { header: self.header(), closed }))
    }

    async fn get(&self, request: Request<GetSessionRequest>) -> Result<Response<GetSessionResponse>, Status> {
        let author = authentication::author(&request)?;
        let id = SessionId(request.into_inner().session);
        let store = self.store.open(&author, Claims::default()).await?;
        let found = find(&store, id).await.map_err(reason::from_failure)?;

        // The response reveals the lease's keys, so it needs a permission check. Check after the
        // read, which has brought this member up to date.
        let authorizer = store.authorizer();
        let with_keys = true;
        let may_read = |access: Access<'_>, machine: &Machine| {
            access.check_time_to_live(LeaseId(id.lease()), with_keys, machine.leases())
        };
        authorizer.check(&author, may_read).await.map_err(status::from_error)?;
        Ok(Response::new(GetSessionResponse { header: self.header(), ..found }))
    }

    async fn list(
        &self,
        request: Request<ListSessionsRequest>,
    ) -> Result<Response<ListSessionsResponse>, Status> {
        let (store, request) = self.store.open_for(request, |_| claims::to_list("session", "")).await?;
        let limit = if request.limit == 0 { DEFAULT_PAGE_SIZE } else { request.limit };

        let listed = session::list(&store, SessionId(request.after), limit).await;
        let (sessions, next, revision) = claims::confirmed(&store, listed).await?;

        let header = Some(self.headers.at(Revision(revision)));
        Ok(Response::new(ListSessionsResponse { header, sessions, next: next.0 }))
    }

    async fn kill(
        &self,
        request: Request<KillSessionRequest>,
    ) -> Result<Response<KillSessionResponse>, Status> {
        let author = authentication::author(&request)?;
        let KillSessionRequest { session, reason, by, skip_delay, condition } = request.into_inner();
        // The check of the session's keys needs a current state, in which the session exists.
        if self.store.is_limited(&author) {
            self.store.catch_up().await?;
        }
        let involved = claims::with_session(Claims::default(), session);
        let store = self.store.open(&author, claims::to_revoke(involved, skip_delay)).await?;

        if let Some(seen) = condition {
            let found = find(&store, SessionId(session)).await.map_err(reason::from_failure)?;
            if !session::Grants::among(&found.belongings).are_within(seen) {
                let unmet = KillSessionResponse { changed: true, ..KillSessionResponse::default() };
                return Ok(Response::new(KillSessionResponse { header: self.header(), ..unmet }));
            }
        }

        let end_record =
            Ended { session, reason, by, skip_delay, unix_ms: self.store.unix_ms(), ..Ended::default() };

        let killed = kill_session(store.clone(), end_record).await?;

        // Report how long the session's revoked grants may still block their successors.
        let max_wait_s = revocation::session_wait_s(&store, SessionId(session)).await;
        let max_wait_s = max_wait_s.map_err(reason::from_failure)?;
        Ok(Response::new(KillSessionResponse { header: self.header(), killed, max_wait_s, changed: false }))
    }
}

impl SessionService {
    pub async fn beat_as(&self, author: &Author, request: BeatRequest) -> Result<BeatResponse, Status> {
        let (mut response, delayed) = self.renew(author, &request).await?;

        // A unary call has only one response, so it waits for the delayed renewals too.
        if let Some(delayed) = delayed {
            response.beats.extend(delayed.await?.beats);
        }
        Ok(response)
    }

    pub async fn end_acquisitions_as(
        &self,
        author: &Author,
        request: EndAcquisitionsRequest,
    ) -> Result<EndAcquisitionsResponse, Status> {
        let EndAcquisitionsRequest { session, acquisition_ids } = request;
        let session = SessionId(session);
        let store = self.open_to_acknowledge(author, session).await?;

        let ended = acquisitions::end(&store, session, &acquisition_ids, store.unix_ms()).await;
        ended.map_err(reason::from_error)?;
        Ok(EndAcquisitionsResponse { header: self.header() })
    }

    /// Checks that the caller may acknowledge a session's revoked grants. The user who opened the
    /// session may. Others need access to it, and write permission for each lock or election
    /// concerned. A killed session has no recorded owner, so only these permissions protect it.
    async fn open_to_acknowledge(&self, author: &Author, session: SessionId) -> Result<LocalStore, Status> {
        let mut required = claims::with_session(Claims::default(), session.lease());
        let store = self.store.open(author, required.clone()).await?;

        if self.store.is_auth_enabled() && !store.authorizer().has_opened(author, session.lease()) {
            let barriers = acquisitions::barriers(&store, session).await;
            let barriers = barriers.map_err(reason::from_failure)?;
            required.keys.extend(barriers.iter().flat_map(|key| claims::to_write_key(key).keys));
            self.store.open(author, required).await?;
        }
        Ok(store)
    }

    /// Returns the next message of a `Follow` stream: a report, the session's end, or a heartbeat.
    async fn next_report(
        &self,
        store: &LocalStore,
        session: SessionId,
        reports: &mut Reports<LocalStore>,
    ) -> Result<FollowSessionResponse, Failure> {
        let Ok(changed) = tokio::time::timeout(HEARTBEAT_INTERVAL, reports.changed()).await else {
            return Ok(FollowSessionResponse { header: self.header(), ..Default::default() });
        };
        changed?;

        let report = reports.read().await?;
        // Only a session that has ended has no report.
        let ended = if report.is_none() { Some(end_record(store, session).await) } else { None };
        Ok(FollowSessionResponse { header: self.header(), report, ended })
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.headers.at(self.store.revision()))
    }

    /// Renews the requested sessions. Returns a response for the renewals that completed
    /// immediately, and the renewal of the others. Fails without renewing
    /// any session if the request is invalid or the caller may not use all of them.
    async fn renew(
        &self,
        author: &Author,
        request: &BeatRequest,
    ) -> Result<(BeatResponse, Option<Delayed>), Status> {
        if request.sessions.len() > BEATS_MAX {
            let text = format!(
                "too many sessions in one message ({}); the limit is {BEATS_MAX}",
                request.sessions.len()
            );
            return Err(reason::invalid(text));
        }
        // Reject duplicates, because a full report would be read for each one.
        if request.report {
            let distinct: BTreeSet<_> = request.sessions.iter().collect();
            if distinct.len() < request.sessions.len() {
                return Err(reason::invalid("`sessions` must not contain duplicates if `report` is set"));
            }
        }
        let sessions: Vec<LeaseId> = request.sessions.iter().copied().map(LeaseId).collect();
        let (store, _) = self.store.open_to_renew(author, &sessions).await.map_err(status::from_error)?;

        // The header shows the revision before the renewal, as in a lease's keepalive.
        let header = self.header();
        let Renewed { completed, delayed } =
            store.renew(&request.sessions).await.map_err(reason::from_failure)?;
        let response = respond(store, header, completed, requested_reporting(request)).await?;
        if delayed.is_empty() {
            return Ok((response, None));
        }

        let late = renew_delayed(store.clone(), header, delayed, requested_reporting(request));
        Ok((response, Some(Box::pin(late))))
    }
}

/// Opens a session. A retry responds as soon as an earlier attempt has finished, because its client
/// may not have the time for the retry's own writes.
async fn open(store: &LocalStore, request: &session::OpenRequest) -> Result<session::Opened, Status> {
    let attempt = |lease| {
        let (store, request) = (store.clone(), request.clone());
        run_to_completion(async move { session::open(&store, lease, &request).await })
    };

    let lease = store.next_lease_id();
    let other = opened_by_other(store, &request.client_key, lease, store.revision());
    tokio::select! {
        biased;
        opened = attempt(lease) => opened,
        // This attempt finds the session, and writes nothing.
        Ok(true) = other, if !request.client_key.is_empty() => attempt(store.next_lease_id()).await,
    }
}

/// Waits until a session takes `client_key` after the revision `since`. Returns whether it has another
/// id than `lease`.
async fn opened_by_other(
    store: &LocalStore,
    client_key: &str,
    lease: i64,
    since: Revision,
) -> Result<bool, Failure> {
    tokio::time::sleep(SLOW_OPEN).await;

    let key = ROOT.key(&["opened", client_key]);
    let mut changes = store.watch(key, Vec::new(), since.0 + 1).await?;
    loop {
        // A deletion has no lease.
        let mut records = changes.next().await?.events.into_iter().filter_map(|event| event.kv);
        if let Some(record) = records.find(|record| record.lease != 0) {
            return Ok(record.lease != lease);
        }
    }
}

/// Closes a session, and returns whether it existed.
async fn close(store: LocalStore, id: SessionId) -> Result<bool, Error> {
    // Resign and acknowledge revocations first, so that successors need not wait.
    resign(&store, id).await?;
    let unix_ms = store.unix_ms();
    acquisitions::acknowledge_all(&store, id, unix_ms).await?;

    // The record of the session's end outlives the session, so it needs another lease.
    let end_record_lease = store.next_lease_id();
    session::close(&store, end_record_lease, id, unix_ms).await
}

/// Withdraws a session's candidates from all elections. Called before the lease is revoked, so
/// that each successor takes over in the same revision and the history records why the term
/// ended.
async fn resign(store: &LocalStore, session: SessionId) -> Result<(), Error> {
    let (elections, _) = ROOT.below(&["election"]);
    for key in store.keys_of_lease(session.lease(), &elections) {
        election::leave(store, &key).await?;
    }
    Ok(())
}

/// Renews sessions that could not be renewed immediately.
async fn renew_delayed(
    store: LocalStore,
    header: Option<ResponseHeader>,
    sessions: Vec<LeaseId>,
    reporting: Reporting,
) -> Result<BeatResponse, Status> {
    let ttls = store.renew_waiting(&sessions).await.map_err(reason::from_failure)?;
    respond(&store, header, sessions.into_iter().zip(ttls).collect(), reporting).await
}

/// Builds the response for renewed sessions and their TTLs, with reports if requested.
async fn respond(
    store: &LocalStore,
    header: Option<ResponseHeader>,
    renewed: Vec<(LeaseId, i64)>,
    reporting: Reporting,
) -> Result<BeatResponse, Status> {
    // Reports need a store that is recent enough for these sessions.
    let mut report_store = None;
    if let Some(known_revision) = reporting
        && !renewed.is_empty()
    {
        let sessions: Vec<LeaseId> = renewed.iter().map(|(id, _)| *id).collect();
        report_store =
            Some(store.for_reports(&sessions, known_revision).await.map_err(reason::from_failure)?);
    }

    let extended = renewed.iter().filter(|(_, ttl)| *ttl > 0).map(|(id, _)| *id);
    let ends = &store.kill_untold(extended, report_store.as_ref()).await.map_err(reason::from_failure)?;

    let report_store = report_store.as_ref();
    let descriptions = stream::iter(renewed).map(|(id, ttl)| async move {
        match ends.get(&id) {
            Some(end) => Ok(Beat { session: id.0, ended: Some(end.clone()), ..Beat::default() }),
            None => describe_renewal(store, SessionId(id.0), ttl, report_store).await,
        }
    });
    let beats =
        descriptions.buffered(CONCURRENT_REPORTS_MAX).try_collect().await.map_err(reason::from_failure)?;
    Ok(BeatResponse { header, beats, tracks_acquisitions: true })
}

/// Builds the result of one session's renewal. If `report_store` is given, includes a report of
/// the session's acquisitions.
///
/// Must be called after the renewal. If a grant is revoked too late to appear in the report,
/// its successor then waits for the renewed TTL.
async fn describe_renewal(
    store: &LocalStore,
    session: SessionId,
    ttl: i64,
    report_store: Option<&LocalStore>,
) -> Result<Beat, Failure> {
    let beat = Beat { session: session.0, ..Beat::default() };
    if ttl > 0 {
        let Some(store) = report_store else { return Ok(Beat { ttl, ..beat }) };
        if let Some(report) = acquisitions::report(store, session).await? {
            return Ok(Beat { ttl, report: Some(report), ..beat });
        }
    }

    // A TTL of 0 or a missing report means that the session has ended.
    Ok(Beat { ended: Some(end_record(store, session).await), ..beat })
}

/// Returns the record of why a session ended. Falls back to `Expired` if the record is missing
/// or unreadable, because the client must still learn that the session is gone.
async fn end_record(store: &LocalStore, session: SessionId) -> Ended {
    let expired = Ended { session: session.0, how: ended::How::Expired.into(), ..Ended::default() };
    session::ended(store, session).await.ok().flatten().unwrap_or(expired)
}

/// Looks up a session and its attached keys. For an ended session, returns why it ended.
async fn find(store: &LocalStore, id: SessionId) -> Result<GetSessionResponse, Failure> {
    let with_keys = true;
    let Some(lease) = store.lease(id.lease(), with_keys).await? else {
        return Ok(GetSessionResponse { ended: Some(end_record(store, id).await), ..Default::default() });
    };

    // A plain lease has no session record.
    let recorded = session::get(store, id).await?;
    let session = recorded.unwrap_or(Session { id: id.0, ttl: lease.granted_s, ..Session::default() });
    let keys = lease.keys.into_iter();
    let belongings = keys.filter_map(session::belonging).collect();
    Ok(GetSessionResponse {
        session: Some(session),
        remaining: lease.remaining_s,
        belongings,
        ..GetSessionResponse::default()
    })
}

/// Renewals that could not be completed immediately.
type Delayed = BoxFuture<'static, Result<BeatResponse, Status>>;

/// The client's known revision, if it wants reports.
type Reporting = Option<i64>;

/// Returns the client's known revision if the client requested acquisition reports.
fn requested_reporting(request: &BeatRequest) -> Reporting {
    request.report.then_some(request.known_revision)
}

/// State of one keepalive stream.
struct KeepAliveStream {
    /// `None` once the client has closed its side.
    requests: Option<Streaming<BeatRequest>>,
    delayed: FuturesUnordered<Delayed>,
    service: SessionService,
    author: Author,
}

impl KeepAliveStream {
    /// Returns the next response, or `None` when the client has closed its side and all responses
    /// were sent.
    async fn next(&mut self) -> Option<Result<BeatResponse, Status>> {
        loop {
            // Apply backpressure: stop reading requests while too many renewals are delayed.
            let is_full = self.delayed.len() >= DELAYED_RENEWALS_MAX;
            let next_request: Pin<Box<dyn Future<Output = _> + Send>> = match &mut self.requests {
                Some(requests) if !is_full => Box::pin(requests.next()),
                None if self.delayed.is_empty() => return None,
                Some(_) | None => Box::pin(std::future::pending()),
            };

            tokio::select! {
                biased;
                Some(response) = self.delayed.next() => return Some(response),
                request = next_request => match request {
                    Some(Ok(request)) => return Some(self.handle_request(&request).await),
                    Some(Err(status)) => return Some(Err(status)),
                    None => self.requests = None,
                },
            }
        }
    }

    /// Renews sessions. Returns the results that are ready, and queues the delayed renewals.
    async fn handle_request(&mut self, request: &BeatRequest) -> Result<BeatResponse, Status> {
        let (response, delayed) = self.service.renew(&self.author, request).await?;
        self.delayed.extend(delayed);
        Ok(response)
    }
}
