//! The `tenure.v1.Registry` service.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use tenure_grpc::tenure_v1::registry_server::Registry;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::{Author, Claims};
use tenure_proto::tenure::v1::watch_instances_response::{Bookmark, Event, Reset, SnapshotEnd, SnapshotPart};
use tenure_proto::tenure::v1::*;
use tenure_recipes::registry::{Delta, Follow, Registry as Recipe, Update};
use tenure_state::Revision;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};
use tonic::{Request, Response, Status, Streaming};

use super::header::Headers;
use super::{caller, claims, identity, reason, reply, status};
use crate::budget::Budget;
use crate::checks::{CheckResults, LATEST_MAX};
use crate::node::{LocalStore, registry};
use crate::offload;
use claims::SERVICE;

/// Maximum time between two messages to a follower.
const BOOKMARK: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct RegistryService {
    headers: Headers,
    here: LocalStore,
    registry: Recipe<LocalStore>,
    checks: CheckResults,
    budget: Budget,
    stopping: watch::Receiver<bool>,
}

/// Calls the recipe with the claims that a function derives from the request, and replaces the
/// response's header with this member's.
macro_rules! ask {
    ($service:ident, $request:ident, $verb:ident, $claims:expr) => {{
        caller::admit($request.metadata(), &$service.headers)?;
        let author = identity::author(&$request)?;
        let claims = $claims($request.get_ref());
        let registry = $service.on_behalf(&author, claims.clone()).await?;
        let mut answer = registry.$verb($request.into_inner()).await.map_err(reason::of)?;
        // This member may have been behind when the permission was checked.
        $service.here.permits().claims(&author, &claims).await.map_err(status::of)?;
        answer.header = $service.header(answer.header);
        Ok(Response::new(answer))
    }};
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        self.admit_remote(request.get_ref().registration.as_ref().is_some_and(|wanted| wanted.remote))
            .await?;
        self.here.admit(request.get_ref()).await.map_err(reason::failed)?;
        ask!(self, request, register, |request: &RegisterRequest| {
            let registration = request.registration.clone().unwrap_or_default();
            claims::with_session(claims::to_write(SERVICE, &registration.service), registration.session)
        })
    }

    type HeartbeatStream = caller::Answers<HeartbeatResponse>;

    /// Answers the messages of a stream one after the other. A client with many instances should
    /// put many heartbeats into one message, or use several streams.
    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let demands_leader = caller::requires_leader(request.metadata());
        let author = identity::author(&request)?;
        let beating = Some((self.clone(), author, request.into_inner()));
        let answers = stream::unfold(beating, |beating| async move {
            let (service, author, mut requests) = beating?;
            let answer = match requests.next().await? {
                Ok(request) => service.beats(&author, request).await,
                Err(status) => Err(status),
            };
            // A message that fails ends the stream, so that the client does not take the next
            // response for its own.
            let goes_on = answer.is_ok().then_some((service, author, requests));
            Some((answer, goes_on))
        });
        let answers = caller::until_stopped(&self.stopping, reason::stopping(), answers);
        Ok(Response::new(caller::while_led(demands_leader, &self.headers, answers)))
    }

    async fn beat(&self, request: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        self.beats(&author, request.into_inner()).await.map(Response::new)
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<DeregisterResponse>, Status> {
        ask!(self, request, deregister, |request: &DeregisterRequest| claims::to_write(
            SERVICE,
            &request.service
        ))
    }

    async fn set_instance(
        &self,
        request: Request<SetInstanceRequest>,
    ) -> Result<Response<SetInstanceResponse>, Status> {
        ask!(self, request, set_instance, |request: &SetInstanceRequest| claims::to_write(
            SERVICE,
            &request.service
        ))
    }

    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        ask!(self, request, lookup, |request: &LookupRequest| to_read(request.services.as_ref()))
            .map(|response| reply::charged(response.into_inner(), &self.budget))
    }

    type WatchStream = caller::Answers<WatchInstancesResponse>;

    async fn watch(
        &self,
        request: Request<WatchInstancesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let demands_leader = caller::requires_leader(request.metadata());
        let coalesce = Duration::from_millis(u64::from(request.get_ref().coalesce_ms));
        let author = identity::author(&request)?;
        let claims = to_read(request.get_ref().services.as_ref());
        let follow = self.registry.follow(request.into_inner()).map_err(reason::of)?;
        let events = InstancesWatch {
            service: self.clone(),
            follow,
            coalesce,
            kept: None,
            bookmark: Box::pin(sleep(BOOKMARK)),
        };
        let answers = stream::unfold(Some(events), |events| async move {
            let mut events = events?;
            let answer = events.next().await;
            let goes_on = answer.is_ok().then_some(events);
            Some((answer, goes_on))
        });
        let answers = claims::stream_while_permitted(&self.here, author, claims, answers);
        Ok(Response::new(caller::while_led(demands_leader, &self.headers, answers)))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        ask!(self, request, list_services, |request: &ListServicesRequest| claims::to_list(
            SERVICE,
            &request.prefix
        ))
        .map(|response| reply::charged(response.into_inner(), &self.budget))
    }

    async fn set_service_policy(
        &self,
        request: Request<SetServicePolicyRequest>,
    ) -> Result<Response<SetServicePolicyResponse>, Status> {
        self.admit_remote(request.get_ref().policy.as_ref().is_some_and(|policy| policy.check.is_some()))
            .await?;
        self.here.admit(request.get_ref()).await.map_err(reason::failed)?;
        ask!(self, request, set_policy, |_: &SetServicePolicyRequest| claims::to_administer())
    }

    async fn inspect_checks(
        &self,
        request: Request<InspectChecksRequest>,
    ) -> Result<Response<InspectChecksResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let request = request.into_inner();
        if request.ids.len() > LATEST_MAX {
            let text = format!("tenure: too many instances; ask for {LATEST_MAX} at a time");
            return Err(reason::invalid(text));
        }
        let claims = claims::to_read(SERVICE, &request.service);
        self.here.permits().claims(&author, &claims).await.map_err(status::of)?;
        let header = Some(self.headers.at(self.here.revision()));
        let checks = self.checks.latest(request).await.map_err(reason::failed)?;
        Ok(Response::new(InspectChecksResponse { header, checks }))
    }

    async fn end_protection(
        &self,
        request: Request<EndProtectionRequest>,
    ) -> Result<Response<EndProtectionResponse>, Status> {
        ask!(self, request, end_protection, |_: &EndProtectionRequest| claims::to_administer())
    }
}

impl RegistryService {
    pub fn new(
        headers: Headers,
        here: LocalStore,
        checks: CheckResults,
        budget: Budget,
        stopping: watch::Receiver<bool>,
    ) -> RegistryService {
        let registry = registry::at(here.clone());
        RegistryService { headers, here, registry, checks, budget, stopping }
    }

    /// Refuses requests that concern remote instances while some members do not know these.
    async fn admit_remote(&self, concerns_remote: bool) -> Result<(), Status> {
        if !concerns_remote || self.here.has_remote_instances() {
            return Ok(());
        }

        // This member may be behind.
        self.here.permits().catch_up().await.map_err(status::of)?;
        if self.here.has_remote_instances() {
            return Ok(());
        }
        let text = "tenure: a member runs an earlier version, which cannot check instances; upgrade all members first";
        Err(Status::failed_precondition(text))
    }

    /// Returns this member's header with the revision of the recipe's header, at which the response
    /// holds.
    fn header(&self, of: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(self.headers.at(Revision(of.map_or(0, |header| header.revision))))
    }

    /// Returns the recipe for writes on behalf of the caller.
    async fn on_behalf(
        &self,
        author: &Author,
        claims: Claims,
    ) -> Result<Cow<'_, Recipe<LocalStore>>, Status> {
        Ok(match claims::on_behalf(&self.here, author, claims).await? {
            Cow::Borrowed(_) => Cow::Borrowed(&self.registry),
            Cow::Owned(here) => Cow::Owned(self.registry.on(here)),
        })
    }

    async fn beats(&self, author: &Author, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
        offload::charge(request.heartbeats.len()).await;

        if self.here.permits().is_enabled() {
            let services: BTreeSet<&str> = request.heartbeats.iter().map(|beat| &*beat.service).collect();
            let claims = claims::to_write_all(SERVICE, services);
            self.here.permits().claims(author, &claims).await.map_err(status::of)?;
        }
        // The header shows the revision before the renewal, as in a lease's keepalive.
        let header = Some(self.headers.at(self.here.revision()));
        let results = self.registry.heartbeat(&request.heartbeats).await.map_err(reason::of)?;
        Ok(HeartbeatResponse { header, results })
    }
}

/// Returns the permission to read about these services.
fn to_read(services: Option<&ServiceRange>) -> Claims {
    match services.and_then(|services| services.which.as_ref()) {
        Some(service_range::Which::Service(service)) => claims::to_read(SERVICE, service),
        Some(service_range::Which::Prefix(prefix)) => claims::to_list(SERVICE, prefix),
        None => claims::to_list(SERVICE, ""),
    }
}

/// State of one `Watch` stream.
struct InstancesWatch {
    service: RegistryService,
    follow: Follow<LocalStore>,
    /// Time for which changes are held back, so that later ones can be merged into them; 0 disables
    /// this.
    coalesce: Duration,
    /// Changes that are held back, and the timer after which they are sent.
    kept: Option<(Delta, Pin<Box<Sleep>>)>,
    /// Timer for the next bookmark.
    bookmark: Pin<Box<Sleep>>,
}

impl InstancesWatch {
    async fn next(&mut self) -> Result<WatchInstancesResponse, Status> {
        loop {
            let told = if self.follow.is_current() {
                let until = self.kept.as_mut().map_or(&mut self.bookmark, |(_, until)| until);
                tokio::select! {
                    biased;
                    () = until => return Ok(self.in_time()),
                    told = self.follow.next() => told,
                }
            } else {
                self.follow.next().await
            };
            match told.map_err(reason::failed)? {
                Update::Part(instances) => {
                    return Ok(self
                        .response(self.follow.reported(), Event::SnapshotPart(SnapshotPart { instances })));
                }
                Update::End(revision) => {
                    return Ok(self.response(revision, Event::SnapshotEnd(SnapshotEnd { revision })));
                }
                Update::Resumed(revision) => {
                    return Ok(self.response(revision, Event::Bookmark(Bookmark { revision })));
                }
                Update::Delta(delta) if self.coalesce.is_zero() => return Ok(self.changed(delta)),
                Update::Delta(delta) => match &mut self.kept {
                    Some((kept, _)) => kept.join(delta),
                    None => self.kept = Some((delta, Box::pin(sleep(self.coalesce)))),
                },
                Update::Reset(compact_revision) => {
                    // The snapshot that follows contains these changes.
                    self.kept = None;
                    return Ok(
                        self.response(self.follow.reported(), Event::Reset(Reset { compact_revision }))
                    );
                }
            }
        }
    }

    /// Returns the message whose timer has fired: the changes held back, or else a bookmark.
    fn in_time(&mut self) -> WatchInstancesResponse {
        if let Some((delta, _)) = self.kept.take() {
            return self.changed(delta);
        }
        let revision = self.follow.reported();
        self.follow.ask_told();
        self.response(revision, Event::Bookmark(Bookmark { revision }))
    }

    fn changed(&mut self, delta: Delta) -> WatchInstancesResponse {
        self.response(delta.revision, Event::Delta(delta.into_response()))
    }

    fn response(&mut self, revision: i64, event: Event) -> WatchInstancesResponse {
        self.bookmark = Box::pin(sleep(BOOKMARK));
        let header = Some(self.service.headers.at(Revision(revision)));
        WatchInstancesResponse { header, event: Some(event) }
    }
}
