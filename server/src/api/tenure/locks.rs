//! The `tenure.v1.Locks` service.

mod pending;
mod streams;

use std::time::Duration;

use tenure_grpc::tenure_v1::locks_server::Locks;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::Author;
use tenure_proto::tenure::v1::acquire_lock_response::Outcome as AcquireOutcome;
use tenure_proto::tenure::v1::convert_lock_response::Outcome as ConvertOutcome;
use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::release_lock_response::Outcome as ReleaseOutcome;
use tenure_proto::tenure::v1::*;
use tenure_recipes::lock::{self, LockRequest, Owner, Waited};
use tenure_recipes::{SessionId, Token};
use tenure_state::Revision;
use tonic::{Request, Response, Status};

use crate::api::claims::{self, LOCK};
use crate::api::grpc::QueuedCharge;
use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::store::ClientStore;
use crate::api::streams::ResponseStream;
use crate::api::{reason, reply, status};
use crate::node::LocalStore;
use pending::{Outcome, PendingAcquire};

/// Maximum number of locks in one `Leave`. Each takes a linearizable read of its own.
const LEAVE_NAMES_MAX: usize = 128;

#[derive(Clone)]
pub struct LocksService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl Locks for LocksService {
    type FollowStream = ResponseStream<LockEvent>;
    type WatchStream = ResponseStream<WatchLocksResponse>;
    type TokenFloorStream = ResponseStream<LockTokenFloorResponse>;

    async fn acquire(
        &self,
        request: Request<AcquireLockRequest>,
    ) -> Result<Response<AcquireLockResponse>, Status> {
        let author = authentication::author(&request)?;
        let charge = request.extensions().get::<QueuedCharge>().cloned();
        self.acquire_as(&author, request.into_inner(), charge).await.map(Response::new)
    }

    async fn follow(
        &self,
        request: Request<FollowLockRequest>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(LOCK, &request.name)).await?;
        let FollowLockRequest { name, session_id, owner_id } = request;
        let owner = Owner { session: SessionId(session_id), id: owner_id };

        let progress = lock::follow(&store, &name, &owner).map_err(reason::from_error)?;
        let events = streams::follow(self.headers.clone(), store.clone(), name, progress);
        Ok(Response::new(claims::stream_while_permitted(store, events)))
    }

    async fn release(
        &self,
        request: Request<ReleaseLockRequest>,
    ) -> Result<Response<ReleaseLockResponse>, Status> {
        let author = authentication::author(&request)?;
        self.release_as(&author, request.into_inner()).await.map(Response::new)
    }

    async fn leave(&self, request: Request<LeaveLockRequest>) -> Result<Response<LeaveLockResponse>, Status> {
        let author = authentication::author(&request)?;
        let LeaveLockRequest { names, session_id, owner_id } = request.into_inner();
        if names.len() > LEAVE_NAMES_MAX {
            let text = format!("one call can leave at most {LEAVE_NAMES_MAX} locks, got {}", names.len());
            return Err(reason::invalid(text));
        }
        let owner = Owner { session: SessionId(session_id), id: owner_id };

        let claims = claims::to_hold(&author, names.iter().map(String::as_str), session_id);
        let store = self.store.open(&author, claims).await?;

        let result = lock::leave(&store, &names, &owner, self.store.unix_ms()).await;
        let left = result.map_err(reason::from_error)?;
        Ok(Response::new(LeaveLockResponse { header: self.header(), left }))
    }

    async fn convert(
        &self,
        request: Request<ConvertLockRequest>,
    ) -> Result<Response<ConvertLockResponse>, Status> {
        let author = authentication::author(&request)?;
        let ConvertLockRequest { name, token, mode, session_id, owner_id } = request.into_inner();
        let token = Token(token);
        let mode =
            LockMode::try_from(mode).map_err(|_| reason::invalid(format!("invalid lock mode {mode}")))?;

        let owner = self.resolve_owner(&author, &name, token, explicit_owner(session_id, owner_id)).await?;
        let store = self.store_for_owner(&author, &name, owner.as_ref()).await?;

        let unix_ms = self.store.unix_ms();
        let converted = lock::convert(&store, &name, token, mode, owner.as_ref(), unix_ms).await;
        let (outcome, grant, revision) = match converted.map_err(reason::from_error)? {
            lock::Converted::Granted { grant, revision } => (ConvertOutcome::Granted, Some(grant), revision),
            lock::Converted::Busy { grant, revision } => (ConvertOutcome::Busy, Some(grant), revision),
            lock::Converted::NotCurrent { revision } => (ConvertOutcome::NotCurrent, None, revision),
        };

        Ok(Response::new(ConvertLockResponse {
            header: self.header_at(revision),
            outcome: outcome.into(),
            grant,
        }))
    }

    async fn inspect(
        &self,
        request: Request<InspectLockRequest>,
    ) -> Result<Response<InspectLockResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(LOCK, &request.name)).await?;

        let read = || async {
            let inspected = lock::inspect(&store, &request.name, request.limit).await;
            let lock::Inspected { lock, holders, waiters, policy, revision } =
                claims::confirmed(&store, inspected).await?;
            let header = self.header_at(revision);
            Ok(InspectLockResponse { header, lock: Some(lock), holders, waiters, policy: Some(policy) })
        };
        reply::budgeted(self.store.budget(), read).await
    }

    async fn list(&self, request: Request<ListLocksRequest>) -> Result<Response<ListLocksResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_list(LOCK, &request.prefix)).await?;

        let read = || async {
            let listed = lock::list(&store, &request.prefix, &request.after, request.limit).await;
            let (locks, more, revision) = claims::confirmed(&store, listed).await?;
            Ok(ListLocksResponse { header: self.header_at(revision), locks, more })
        };
        reply::budgeted(self.store.budget(), read).await
    }

    async fn watch(
        &self,
        request: Request<WatchLocksRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let to_select = if request.get_ref().prefix { claims::to_list } else { claims::to_read };
        let (store, request) = self.store.open_for(request, |request| to_select(LOCK, &request.name)).await?;

        let watch = lock::watch(&store, &request.name, request.prefix).map_err(reason::from_error)?;
        let events = streams::watch(self.headers.clone(), self.store.budget().clone(), watch);
        Ok(reply::streaming(claims::stream_while_permitted(store, events)))
    }

    async fn check_token(
        &self,
        request: Request<CheckLockTokenRequest>,
    ) -> Result<Response<CheckLockTokenResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(LOCK, &request.name)).await?;
        let owner = explicit_owner(request.session_id, request.owner_id);

        let checked = lock::check(&store, &request.name, Token(request.token), owner.as_ref()).await;
        let lock::Checked { current, floor, revision } = claims::confirmed(&store, checked).await?;
        Ok(Response::new(CheckLockTokenResponse {
            header: self.header_at(revision),
            current,
            floor: floor.0,
        }))
    }

    async fn token_floor(
        &self,
        request: Request<LockTokenFloorRequest>,
    ) -> Result<Response<Self::TokenFloorStream>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_read(LOCK, &request.name)).await?;

        let floor = lock::floor(&store, &request.name).map_err(reason::from_error)?;
        let floors = streams::floor(self.headers.clone(), floor);
        Ok(Response::new(claims::stream_while_permitted(store, floors)))
    }

    async fn request_release(
        &self,
        request: Request<RequestLockReleaseRequest>,
    ) -> Result<Response<RequestLockReleaseResponse>, Status> {
        let author = authentication::author(&request)?;
        let RequestLockReleaseRequest { name, token, reason, by, session_id, owner_id } =
            request.into_inner();
        let owner = explicit_owner(session_id, owner_id);
        let store = self.store.open(&author, claims::to_write(LOCK, &name)).await?;

        let notice = ReleaseRequested { reason, by };
        let requested = lock::request_release(&store, &name, Token(token), owner.as_ref(), &notice).await;
        let requested = requested.map_err(reason::from_error)?;
        Ok(Response::new(RequestLockReleaseResponse { header: self.header(), asked: requested }))
    }

    async fn r#break(
        &self,
        request: Request<BreakLockRequest>,
    ) -> Result<Response<BreakLockResponse>, Status> {
        let author = authentication::author(&request)?;
        let BreakLockRequest { name, token, reason, by, skip_delay, session_id, owner_id } =
            request.into_inner();
        let owner = explicit_owner(session_id, owner_id);
        let store =
            self.store.open(&author, claims::to_revoke(claims::to_write(LOCK, &name), skip_delay)).await?;
        if token == 0 && skip_delay {
            let broken = lock::skip_delay(&store, &name, self.store.unix_ms()).await;
            let broken = broken.map_err(reason::from_error)?;
            return Ok(Response::new(BreakLockResponse { header: self.header(), broken, max_wait_s: 0 }));
        }

        let break_request = lock::BreakRequest { reason, by, skip_delay, unix_ms: self.store.unix_ms() };
        let broken = lock::break_grant(&store, &name, Token(token), owner.as_ref(), &break_request).await;
        let broken = broken.map_err(reason::from_error)?.is_some();
        // Only now are the texts known to be within their limits.
        let lock::BreakRequest { reason, by, .. } = break_request;
        tracing::info!(name, token, reason, by, "breaking a lock at an operator's request");

        // Report how long the revoked grant may still block its successors.
        let max_wait_s = lock::revocation_wait_s(&store, &name, Token(token), owner.as_ref()).await;
        let max_wait_s = max_wait_s.map_err(reason::from_failure)?;
        Ok(Response::new(BreakLockResponse { header: self.header(), broken, max_wait_s }))
    }

    async fn policy(
        &self,
        request: Request<LockPolicyRequest>,
    ) -> Result<Response<LockPolicyResponse>, Status> {
        let author = authentication::author(&request)?;
        let LockPolicyRequest { name, set } = request.into_inner();

        if let Some(policy) = &set {
            let store = self.store.open(&author, claims::to_operate(claims::to_write(LOCK, &name))).await?;
            lock::set_policy(&store, &name, policy).await.map_err(reason::from_error)?;
        }

        let store = self.store.open(&author, claims::to_read(LOCK, &name)).await?;
        let (policy, revision) = claims::confirmed(&store, lock::policy(&store, &name).await).await?;
        Ok(Response::new(LockPolicyResponse { header: self.header_at(revision), policy: Some(policy) }))
    }
}

impl LocksService {
    /// Acquires locks. `charge` covers the request until that is known to be small.
    pub async fn acquire_as(
        &self,
        author: &Author,
        request: AcquireLockRequest,
        charge: impl Send,
    ) -> Result<AcquireLockResponse, Status> {
        let names = request.locks.iter().map(|spec| spec.name.as_str());
        let claims = claims::to_hold(author, names.clone(), request.session_id);
        // The recipe orders its grants by name, but the response has the order of the request.
        let order: Vec<String> =
            if names.len() > 1 { names.map(str::to_owned).collect() } else { Vec::new() };
        let store = self.store.open(author, claims).await?;

        let wait = parse_wait(request.wait_ms)?;
        let keep_place = request.keep_place;
        let request = LockRequest {
            locks: request.locks,
            owner: Owner { session: SessionId(request.session_id), id: request.owner_id },
            delay_s: request.delay_s,
            labels: request.labels,
            unix_ms: self.store.unix_ms(),
            acquisition_id: request.acquisition_id,
            notify: request.notify,
            has_deadline: if keep_place { request.has_deadline } else { wait.is_some() },
        };
        let request = request.checked().map_err(reason::from_refusal)?;
        drop(charge);

        // A wait of zero makes a single attempt, and `None` waits without limit.
        let may_queue = wait != Some(Duration::ZERO);
        let mut pending = PendingAcquire::new(&store, request, may_queue, keep_place);
        let acquire = async { pending.acquire(wait).await.map_err(reason::from_error) };
        let outcome = claims::while_permitted(&store, acquire).await;

        // After an error, such as a revoked permission, leave the queue regardless of `keep_place`.
        // A client that only has to log in again keeps its place for the retry.
        if outcome.as_ref().is_err_and(|error| status::needed_login(error.message()).is_none()) {
            pending.keep_place = false;
        }
        self.respond(&store, &order, outcome?, pending).await
    }

    pub async fn release_as(
        &self,
        author: &Author,
        request: ReleaseLockRequest,
    ) -> Result<ReleaseLockResponse, Status> {
        let ReleaseLockRequest { name, token, session_id, owner_id, acquisition_id } = request;
        let token = Token(token);
        let owner = self.resolve_owner(author, &name, token, explicit_owner(session_id, owner_id)).await?;
        let store = self.store_for_owner(author, &name, owner.as_ref()).await?;

        let unix_ms = self.store.unix_ms();
        let released = lock::release(&store, &name, token, owner.as_ref(), acquisition_id, unix_ms).await;

        let (outcome, header) = match released.map_err(reason::from_error)? {
            Some(revision) => (ReleaseOutcome::Released, self.header_at(revision)),
            None => (ReleaseOutcome::NotCurrent, self.header()),
        };
        Ok(ReleaseLockResponse { header, outcome: outcome.into() })
    }

    /// Returns the owner given in the request. If it has no session and authentication is enabled,
    /// looks up the holder of `token`, because the permission check needs the owner's session.
    async fn resolve_owner(
        &self,
        author: &Author,
        name: &str,
        token: Token,
        explicit: Option<Owner>,
    ) -> Result<Option<Owner>, Status> {
        let has_session = explicit.as_ref().is_some_and(|owner| owner.session != SessionId::NONE);
        if has_session || !self.store.is_auth_enabled() {
            return Ok(explicit);
        }
        let store = self.store_for_owner(author, name, None).await?;
        let holder = lock::holder(&store, name, token, explicit.as_ref()).await;
        Ok(holder.map_err(reason::from_error)?.or(explicit))
    }

    /// Checks that the caller may write the lock `name` and use the owner's session. Returns a
    /// store that writes as the caller.
    async fn store_for_owner(
        &self,
        author: &Author,
        name: &str,
        owner: Option<&Owner>,
    ) -> Result<LocalStore, Status> {
        let claims = claims::to_hold(author, [name], owner.map_or(0, |owner| owner.session.lease()));
        self.store.open(author, claims).await
    }

    /// Builds the response to an `Acquire` call. After a timeout, first leaves the queue unless the
    /// caller set `keep_place`. `names` lists the locks in request order.
    async fn respond(
        &self,
        store: &LocalStore,
        names: &[String],
        outcome: Outcome,
        mut pending: PendingAcquire,
    ) -> Result<AcquireLockResponse, Status> {
        let response = match outcome {
            Outcome::Granted { grants, revision } => self.granted_response(names, grants, revision),
            Outcome::Busy { obstacle, revision } => {
                let summary = self.summary(store, &obstacle).await?;
                blocked_response(self.header_at(revision), AcquireOutcome::Busy, summary)
            }
            Outcome::TimedOut { waiter } if pending.keep_place => {
                let name = &waiter.locks[0].name;
                let ahead = lock::ahead(store, name, &waiter.number).await.map_err(reason::from_failure)?;
                let header = self.header();
                let summary = self.summary(store, name).await?;
                AcquireLockResponse { ahead, ..blocked_response(header, AcquireOutcome::Queued, summary) }
            }
            Outcome::TimedOut { waiter } => {
                // The lock may have been granted between the timeout and leaving the queue.
                match Box::pin(pending.leave_queue()).await.map_err(reason::from_failure)? {
                    Waited::Granted { grants, revision } => self.granted_response(names, grants, revision),
                    Waited::Gone { revision } => {
                        let summary = self.summary(store, &waiter.locks[0].name).await?;
                        blocked_response(self.header_at(revision), AcquireOutcome::TimedOut, summary)
                    }
                }
            }
        };
        Ok(response)
    }

    /// Builds the response to a successful acquisition, with the grants in the order of `names`.
    fn granted_response(
        &self,
        names: &[String],
        mut grants: Vec<LockGrant>,
        revision: i64,
    ) -> AcquireLockResponse {
        grants.sort_by_key(|grant| names.iter().position(|name| *name == grant.name));
        let header = self.header_at(revision);
        let outcome = AcquireOutcome::Granted.into();
        AcquireLockResponse { header, outcome, grants, ..Default::default() }
    }

    async fn summary(&self, store: &LocalStore, name: &str) -> Result<LockSummary, Status> {
        lock::summary(store, name).await.map_err(reason::from_failure)
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.headers.at(self.store.revision()))
    }

    fn header_at(&self, revision: i64) -> Option<ResponseHeader> {
        Some(self.headers.at(Revision(revision)))
    }
}

/// Builds the response to an acquisition that the lock `obstacle` has blocked.
fn blocked_response(
    header: Option<ResponseHeader>,
    outcome: AcquireOutcome,
    obstacle: LockSummary,
) -> AcquireLockResponse {
    AcquireLockResponse { header, outcome: outcome.into(), obstacle: Some(obstacle), ..Default::default() }
}

/// Converts `wait_ms` to a timeout. `None` means no limit.
fn parse_wait(wait_ms: Option<i64>) -> Result<Option<Duration>, Status> {
    let wait_ms = wait_ms.map(u64::try_from).transpose();
    let wait_ms =
        wait_ms.map_err(|_| reason::invalid("wait_ms must not be negative; omit it to wait indefinitely"))?;
    Ok(wait_ms.map(Duration::from_millis))
}

/// Builds an owner from a request's optional fields. Returns `None` if both are unset.
fn explicit_owner(session: i64, id: String) -> Option<Owner> {
    (session != 0 || !id.is_empty()).then_some(Owner { session: SessionId(session), id })
}
