//! The `tenure.v1.Registry` service.

mod watch;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use prost::Message;
use tenure_grpc::tenure_v1::registry_server::Registry;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::{Author, Claims};
use tenure_proto::tenure::v1::*;
use tenure_recipes::Primitives;
use tenure_state::Revision;
use tokio::sync::watch::Receiver;
use tonic::{Request, Response, Status, Streaming};

use crate::api::claims::{self, SERVICE};
use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::reason::from_error as to_status;
use crate::api::store::ClientStore;
use crate::api::streams::{self, ResponseStream};
use crate::api::{reason, reply};
use crate::checks::{CheckResults, LATEST_MAX};
use crate::dns::SERVICE_TTL_S;
use crate::problems::Problems;
use crate::runtime::offload;

#[derive(Clone)]
pub struct RegistryService {
    pub headers: Headers,
    pub store: ClientStore,
    pub checks: CheckResults,
    pub problems: Arc<Problems>,
    pub stopping: Receiver<bool>,
}

/// Calls a method of the recipe on an opened store, and replaces the response's header with this
/// member's.
macro_rules! call_recipe {
    ($service:ident, $store:ident.$method:ident($request:expr)) => {{
        let result = $service.store.registry(&$store).$method($request).await;
        let mut response = claims::confirmed(&$store, result).await?;
        response.header = $service.header(response.header);
        response
    }};
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let Registration { service, session, .. } =
            request.get_ref().registration.clone().unwrap_or_default();
        let claims = claims::with_session(claims::to_write(SERVICE, &service), session);
        let author = authentication::author(&request)?;
        let store = self.store.open(&author, claims).await?;

        let registry = self.store.registry(&store).limited(self.store.is_limited(&author));
        let mut response = claims::confirmed(&store, registry.register(request.into_inner()).await).await?;
        self.allow_for_dns(&service, &mut response.shutdown_delay_s).await;
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }

    type HeartbeatStream = ResponseStream<HeartbeatResponse>;

    /// Processes the messages of a stream sequentially. A client with many instances should
    /// put many heartbeats into one message, or use several streams.
    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let author = authentication::author(&request)?;

        let state = Some((self.clone(), author, request.into_inner()));
        let responses = stream::unfold(state, |state| async move {
            let (service, author, mut requests) = state?;
            let response = match requests.next().await? {
                Ok(request) => service.process_heartbeats(&author, request).await,
                Err(status) => Err(status),
            };
            // An error ends the stream, so that the client cannot mismatch later responses.
            let next_state = response.is_ok().then_some((service, author, requests));
            Some((response, next_state))
        });

        let responses = streams::until_stopped(&self.stopping, reason::stopping(), responses);
        Ok(Response::new(streams::until_leader_lost(requires_leader, &self.headers, responses)))
    }

    async fn beat(&self, request: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        let author = authentication::author(&request)?;
        self.process_heartbeats(&author, request.into_inner()).await.map(Response::new)
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<DeregisterResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_write(SERVICE, &request.service)).await?;
        let service = request.service.clone();
        let mut response = call_recipe!(self, store.deregister(request));
        self.allow_for_dns(&service, &mut response.shutdown_delay_s).await;
        Ok(Response::new(response))
    }

    async fn set_instance(
        &self,
        request: Request<SetInstanceRequest>,
    ) -> Result<Response<SetInstanceResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_write(SERVICE, &request.service)).await?;
        Ok(Response::new(call_recipe!(self, store.set_instance(request))))
    }

    async fn set_host_drain(
        &self,
        request: Request<SetHostDrainRequest>,
    ) -> Result<Response<SetHostDrainResponse>, Status> {
        let claims = match request.get_ref().service.as_str() {
            "" if request.get_ref().elections => claims::to_operate_host_with_elections(),
            "" => claims::to_operate_host(),
            service => claims::to_write(SERVICE, service),
        };
        let (store, request) = self.store.open_for(request, |_| claims).await?;

        Ok(Response::new(call_recipe!(self, store.set_host_drain(request))))
    }

    async fn list_host_drains(
        &self,
        request: Request<ListHostDrainsRequest>,
    ) -> Result<Response<ListHostDrainsResponse>, Status> {
        let claims = match request.get_ref().service.as_str() {
            "" => claims::to_list(SERVICE, ""),
            service => claims::to_read(SERVICE, service),
        };
        let (store, request) = self.store.open_for(request, |_| claims).await?;

        reply::budgeted(self.store.budget(), || async {
            Ok(call_recipe!(self, store.list_host_drains(request.clone())))
        })
        .await
    }

    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| read_claims(request.services.as_ref())).await?;
        reply::budgeted(self.store.budget(), || async {
            Ok(call_recipe!(self, store.lookup(request.clone())))
        })
        .await
    }

    type WatchStream = ResponseStream<WatchInstancesResponse>;

    async fn watch(
        &self,
        request: Request<WatchInstancesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let coalesce = Duration::from_millis(u64::from(request.get_ref().coalesce_ms));
        let (store, request) =
            self.store.open_for(request, |request| read_claims(request.services.as_ref())).await?;

        let follow = self.store.registry(&store).follow(request).map_err(to_status)?;
        let messages = watch::messages(self.headers.clone(), self.store.budget().clone(), follow, coalesce);
        let messages = claims::stream_while_permitted(store, messages);
        Ok(reply::streaming(streams::until_leader_lost(requires_leader, &self.headers, messages)))
    }

    /// Lists the services whose names start with `prefix`. With a limit of 1, a caller who may not
    /// list them can still read the service whose name equals `prefix`.
    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        let prefix = &request.prefix;

        // Clients read the policy of one service as a page of one. Without permission to list, fall
        // back to the permission for that service, and hide the others that share the prefix.
        let mut opened = self.store.open(&author, claims::to_list(SERVICE, prefix)).await;
        let needs_exact_match = opened.is_err() && request.limit == 1 && !prefix.is_empty();
        if needs_exact_match {
            opened = self.store.open(&author, claims::to_read(SERVICE, prefix)).await;
        }
        let store = opened?;

        let read = || async {
            let mut response = call_recipe!(self, store.list_services(request.clone()));
            if needs_exact_match {
                response.services.retain(|service| service.name == *prefix);
                response.more = false;
            }
            self.redact_check_headers(&author, &mut response).await;
            Ok(response)
        };
        reply::budgeted(self.store.budget(), read).await
    }

    async fn set_service_policy(
        &self,
        request: Request<SetServicePolicyRequest>,
    ) -> Result<Response<SetServicePolicyResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        let store =
            self.store.open(&author, claims::to_operate(claims::to_write(SERVICE, &request.service))).await?;
        store.check_space(request.encoded_len()).await.map_err(reason::from_failure)?;

        if let Some(check) = request.policy.as_ref().and_then(|policy| policy.check.as_ref()) {
            tenure_health::validate_path(check).map_err(|text| reason::invalid(format!("tenure: {text}")))?;
        }

        if self.store.is_limited(&author) {
            return Ok(Response::new(call_recipe!(self, store.set_limited_policy(request))));
        }
        Ok(Response::new(call_recipe!(self, store.set_policy(request))))
    }

    async fn inspect_checks(
        &self,
        request: Request<InspectChecksRequest>,
    ) -> Result<Response<InspectChecksResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        if request.ids.len() > LATEST_MAX {
            let text =
                format!("tenure: too many instances ({}); request at most {LATEST_MAX}", request.ids.len());
            return Err(reason::invalid(text));
        }

        let claims = claims::to_read(SERVICE, &request.service);
        self.store.open(&author, claims).await?;

        let header = Some(self.headers.at(self.store.revision()));
        let checks = self.checks.latest(request).await.map_err(reason::from_failure)?;
        Ok(Response::new(InspectChecksResponse { header, checks }))
    }

    async fn end_protection(
        &self,
        request: Request<EndProtectionRequest>,
    ) -> Result<Response<EndProtectionResponse>, Status> {
        let claims = claims::to_operate(claims::to_write(SERVICE, &request.get_ref().service));
        let (store, request) = self.store.open_for(request, |_| claims).await?;
        Ok(Response::new(call_recipe!(self, store.end_protection(request))))
    }
}

impl RegistryService {
    /// Clears the values of health check headers, which may hold credentials, unless the caller
    /// has the role `root`.
    async fn redact_check_headers(&self, author: &Author, response: &mut ListServicesResponse) {
        let checks =
            response.services.iter_mut().filter_map(|service| service.policy.as_mut()?.check.as_mut());
        let header_values: Vec<&mut String> = checks.flat_map(|check| check.headers.values_mut()).collect();
        let must_redact =
            !header_values.is_empty() && self.store.open(author, claims::to_administer()).await.is_err();
        if must_redact {
            header_values.into_iter().for_each(String::clear);
        }
    }

    /// Builds a full response header from a recipe's header, which carries only the revision.
    fn header(&self, recipe_header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(self.headers.at(Revision(recipe_header.map_or(0, |header| header.revision))))
    }

    /// Extends an instance's shutdown delay if a member's DNS may expose its service.
    async fn allow_for_dns(&self, service: &str, delay_s: &mut i64) {
        if self.problems.may_be_in_dns(service).await {
            *delay_s = tenure_proto::registry::shutdown_delay_s(Some(SERVICE_TTL_S.into())).max(*delay_s);
        }
    }

    /// Authorizes and processes a batch of heartbeats.
    async fn process_heartbeats(
        &self,
        author: &Author,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, Status> {
        // Count the batch as work, so that a large one moves to a blocking thread.
        offload::charge(request.heartbeats.len()).await;

        if self.store.is_auth_enabled() {
            let services: BTreeSet<&str> = request.heartbeats.iter().map(|beat| &*beat.service).collect();
            let claims = claims::to_write_all(SERVICE, services);
            self.store.open(author, claims).await?;
        }

        // An instance may be on a session, which only its owner may renew. The claims are left
        // out, because each write would carry those of the whole batch.
        let registry = self.store.registry(&self.store.open(author, Claims::default()).await?);

        // The header shows the revision before the renewal, as in a lease's keepalive.
        let header = Some(self.headers.at(self.store.revision()));
        let results = registry.heartbeat(&request.heartbeats).await.map_err(to_status)?;
        Ok(HeartbeatResponse { header, results })
    }
}

/// Returns the permission to read these services.
fn read_claims(services: Option<&ServiceRange>) -> Claims {
    match services.and_then(|services| services.which.as_ref()) {
        Some(service_range::Which::Service(service)) => claims::to_read(SERVICE, service),
        Some(service_range::Which::Prefix(prefix)) => claims::to_list(SERVICE, prefix),
        None => claims::to_list(SERVICE, ""),
    }
}
