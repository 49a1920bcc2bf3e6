//! Responds on the client port while this member does not serve clients.
//!
//! The health endpoints, the status and the member list are always served: by [`Starting`] until
//! the node runs, and then by the real services. [`Gate`] holds all other requests, as the listen
//! queue would, and refuses them once the member is blocked. The console's files and documents pass
//! then, if the node runs. Keys and backups do not: until it has a leader, a restarted member may not
//! even have applied the entry that enabled authentication.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use tenure_proto::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, ResponseHeader, StatusResponse,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use tonic::codegen::{BoxFuture, Service};

use super::frames::{Unframer, frame};
use super::routes::Routes;
use super::{call, console, is_grpc, pages, v2};
use crate::api::not_serving_status as not_serving;
use crate::config::{Config, ETCD_COMPATIBILITY_VERSION};
use crate::methods::{self, Rpc, WhileWaiting};
use crate::metrics::Registry;
use crate::problems::status_before_node;
use crate::process::readiness::Readiness;
use crate::runtime::on_demand::OnDemand;
use crate::transport::{RequestOrigin, Staged};

/// Header and metadata with the reason why this member waits.
const WAITING: &str = "tenure-waiting";
/// Maximum size of a request for the status or the member list, in bytes.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// Maximum time that `/health` waits for a recovered cluster to start.
const HEALTH_DELAY_MAX: Duration = Duration::from_secs(5);
/// The only message after which etcd's Go client repeats a write at another endpoint.
const NO_CONNECTION: &str = "there is no connection available";

/// The outermost service of the client port.
#[derive(Clone)]
pub struct Gate {
    pub readiness: Readiness,
    pub service: Staged,
}

impl Service<Request<Body>> for Gate {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.readiness.is_serving() {
            return self.service.call(request);
        }
        Box::pin(self.clone().call_while_waiting(request))
    }
}

impl Gate {
    async fn call_while_waiting(mut self, request: Request<Body>) -> Result<Response<Body>, !> {
        // Only gRPC clients take a completed handshake as a sign that this member serves.
        let RequestOrigin { connection, .. } = request.extensions().get().cloned().unwrap_or_default();
        if !is_grpc(&request) {
            connection.is_held.store(false, Ordering::Relaxed);
        }

        let path = request.uri().path();
        if connection.is_held.load(Ordering::Relaxed) {
            if is_diagnostic(path) {
                self.readiness.settled_or_slow().await;
                connection.is_held.store(false, Ordering::Relaxed);
            } else {
                self.readiness.settled().await;
            }
        }
        if path == "/health" && self.readiness.is_delayed() && request.uri().query().is_none() {
            // Scripts that start a restored member count on each attempt to take its time.
            let _ = tokio::time::timeout(HEALTH_DELAY_MAX, self.readiness.serving_or_blocked()).await;
        } else if console::is_read(&request) {
            self.readiness.settled().await;
        } else if !is_diagnostic(path) {
            // gRPC clients retry a refusal. A plain HTTP client may have only this attempt.
            if is_grpc(&request) {
                self.readiness.settled().await;
            } else {
                self.readiness.serving_or_blocked().await;
            }
            if let Some(message) = self.readiness.message() {
                if request.uri().path().starts_with(v2::PATH) {
                    return Ok(v2::refuse(not_serving(message)).await);
                }
                return Ok(refuse(&request, message));
            }
        }

        let Ok(mut response) = self.service.call(request).await;
        // Metadata must be ASCII, and a host name in the reason need not be.
        let reason =
            self.readiness.reason().map(|reason| reason.replace(|c: char| !c.is_ascii_graphic(), " "));
        if let Some(value) = reason.and_then(|reason| HeaderValue::try_from(reason).ok()) {
            response.headers_mut().insert(WAITING, value);
        }
        Ok(response)
    }
}

fn is_diagnostic(path: &str) -> bool {
    pages::is_monitoring_path(path)
        || methods::Method::at(path).is_some_and(|method| method.while_waiting == WhileWaiting::Served)
}

fn refuse(request: &Request<Body>, message: String) -> Response<Body> {
    if !is_grpc(request) {
        return call::unary_error(&not_serving(message));
    }

    let is_etcd_client = request.headers().contains_key("client-api-version");
    not_serving(if is_etcd_client { NO_CONNECTION.to_owned() } else { message }).into_http()
}

/// Serves the diagnostic requests before the node runs. It reveals only the flags and the reason to
/// wait, and nothing from the store, so it needs no authentication.
pub struct Starting {
    pub readiness: Readiness,
    pub registry: Arc<Registry>,
    /// The members in `--initial-cluster`. They have no client URLs, so that no client that syncs
    /// its endpoints takes them over.
    members: Vec<Member>,
    /// `None` if the JSON gateway is disabled.
    routes: Option<OnDemand<Routes>>,
}

impl Starting {
    pub fn new(config: &Config, readiness: Readiness, registry: Arc<Registry>) -> Arc<Starting> {
        let configured = config.initial_members().map(|bootstrap| bootstrap.members).unwrap_or_default();
        let members = configured.into_iter().map(|(name, urls)| Member {
            name,
            peer_urls: urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        });

        let routes = config.http.gateway.then(|| OnDemand::new(Routes::new));
        Arc::new(Starting { readiness, registry, members: members.collect(), routes })
    }

    /// Serves a request on a client listener.
    pub async fn respond(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        if is_grpc(&request) {
            return self.call(request).await;
        }

        if console::is_read(&request) {
            return refuse(&request, self.readiness.message().unwrap_or_default());
        }

        let uri = request.uri().clone();
        let is_post = request.method() == Method::POST;
        if let Some(routes) = self.routes.as_ref().filter(|_| is_post)
            && let Some(route) = routes.get().await.find(uri.path())
        {
            return call::call(route, None, |request| self.clone().call(request), request, REQUEST_BYTES_MAX)
                .await;
        }
        self.page(&uri)
    }

    /// Serves a monitoring endpoint.
    pub fn page(&self, uri: &Uri) -> Response<Body> {
        pages::before_node(uri, &self.readiness.reason().unwrap_or_default(), &self.registry)
    }

    /// Serves a gRPC call. The ids in the header are 0.
    async fn call(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let message = self.readiness.message().unwrap_or_default();
        let header = Some(ResponseHeader::default());
        let (head, body) = request.into_parts();
        let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await.unwrap_or_default().to_bytes();

        let response = match Rpc::from_path(head.uri.path()) {
            Some(Rpc::MaintenanceStatus) => {
                let version = ETCD_COMPATIBILITY_VERSION.into();
                StatusResponse { header, version, errors: vec![message], ..StatusResponse::default() }
                    .encode_to_vec()
            }
            Some(Rpc::ProblemsStatus) => status_before_node(&self.readiness).encode_to_vec(),
            Some(Rpc::ClusterMemberList) if !is_linearizable(&body) => {
                MemberListResponse { header, members: self.members.clone() }.encode_to_vec()
            }
            _ => return not_serving(message).into_http(),
        };
        unary_response(&response)
    }
}

fn is_linearizable(body: &[u8]) -> bool {
    let mut messages = Unframer::default();
    messages.push(body);
    MemberListRequest::decode(messages.next().unwrap_or_default()).is_ok_and(|request| request.linearizable)
}

fn unary_response(message: &[u8]) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let body = Full::new(frame(message)).with_trailers(std::future::ready(Some(Ok(trailers))));

    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
