//! JSON over plain HTTP, for clients without gRPC. Each RPC with a `google.api.http` rule is served
//! at its path, and a stream is sent as one JSON object per line. The gateway converts an HTTP
//! request to the gRPC request that it maps to, and the response back. gRPC requests pass unchanged.
//!
//! | file         | content                                                                    |
//! |--------------|----------------------------------------------------------------------------|
//! | `browsers`   | refuses the requests of foreign web pages                                  |
//! | `routes`     | maps paths to RPCs, as declared in the descriptors                         |
//! | `body`       | reads a unary request's body within the request budget                     |
//! | `parse`      | converts JSON requests to protobuf                                         |
//! | `json`       | converts messages to JSON, with etcd's conventions                         |
//! | `transcode`  | converts responses to JSON as their bytes arrive                           |
//! | `text`       | reads a response's body as pieces of JSON                                  |
//! | `split`      | splits a body into JSON objects                                            |
//! | `frames`     | adds and removes gRPC's message framing                                    |
//! | `call`       | executes one call: request, response, error                                |
//! | `errors`     | converts a gRPC status to an HTTP status and a body                        |
//! | `unknown`    | reports request fields that the message does not have                      |
//! | `websocket`  | carries a call's messages over a WebSocket                                 |
//! | `keys`       | reads and writes single keys with GET and PUT                              |
//! | `v2`         | serves etcd's v2 API                                                       |
//! | `console`    | serves the web console                                                     |
//! | `stored`     | the types of the values of the server's own keys                           |
//! | `prometheus` | serves the registry in the format of Prometheus' `http_sd`                 |
//! | `pages`      | serves `/version`, `/health`, `/livez`, `/readyz` and `/metrics`           |
//! | `monitoring` | serves those pages at an address of their own                               |
//! | `waiting`    | responds while this member does not serve clients yet                      |

mod body;
mod browsers;
mod call;
mod console;
mod errors;
mod frames;
mod json;
mod keys;
mod monitoring;
mod pages;
mod parse;
mod prometheus;
mod routes;
mod split;
mod stored;
mod text;
mod transcode;
mod unknown;
mod v2;
mod waiting;
mod websocket;

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use http_body::Body as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_TYPE, HeaderName, HeaderValue, ORIGIN, VARY,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, Response, StatusCode};
use tonic::codegen::{BoxFuture, Service};

use crate::api::Api;
use crate::config::{Http, Origins};
use crate::problems::Problems;
use crate::retry::{self, ErrorKind};
use crate::runtime::on_demand::OnDemand;
pub use console::Sampler;
pub use monitoring::MonitoringLayer;
pub use pages::Pages;
use routes::Routes;
pub use v2::V2;
pub use waiting::{Gate, Starting};

/// The service of the client port.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

struct Shared {
    http: Http,
    routes: OnDemand<Arc<Routes>>,
    pages: Arc<Pages>,
    problems: Arc<Problems>,
    sampler: Arc<Sampler>,
    v2: V2,
    api: Arc<Api>,
    /// Maximum size in bytes of the body of a unary request, and of each request of a stream.
    body_bytes_max: usize,
}

impl Gateway {
    pub fn new(
        http: Http,
        api: Arc<Api>,
        pages: Arc<Pages>,
        problems: Arc<Problems>,
        sampler: Arc<Sampler>,
        v2: V2,
    ) -> Gateway {
        // Base64 turns three bytes into four. The constant leaves room for field names and numbers.
        let body_bytes_max = api.message_bytes_max() / 3 * 4 + (64 << 10);
        let routes = OnDemand::new(|| Arc::new(Routes::new()));
        Gateway(Arc::new(Shared { http, routes, pages, problems, sampler, v2, api, body_bytes_max }))
    }
}

impl Service<Request<Body>> for Gateway {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if is_grpc(&request) {
            return Box::pin(self.0.api.clone().serve(request).map(Ok));
        }

        let shared = self.0.clone();
        Box::pin(async move { Ok(handle(&shared, request).await) })
    }
}

fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    content_type.is_some_and(|content_type| content_type.starts_with(b"application/grpc"))
}

/// Checks the host and origin of a non-gRPC request, routes it, and adds the CORS headers.
async fn handle(shared: &Arc<Shared>, request: Request<Body>) -> Response<Body> {
    if let Some(refusal) = browsers::refusal(shared, &request) {
        return refusal;
    }

    let origin = request.headers().get(ORIGIN).cloned();
    let mut response = dispatch(shared, request).await;

    if let Some(origin) = origin {
        let allows_all = shared.http.origins == Origins::All;
        allow_origin(&mut response, if allows_all { HeaderValue::from_static("*") } else { origin });
    }
    response
}

/// Routes a non-gRPC request to the key API, the web console, a JSON RPC or a monitoring endpoint.
async fn dispatch(shared: &Arc<Shared>, request: Request<Body>) -> Response<Body> {
    // The request is not `Sync`, so borrowing it across an await would make this future `!Send`.
    let uri = request.uri().clone();

    if request.method() == Method::OPTIONS {
        text_response(StatusCode::OK, "")
    } else if shared.is_key_request(&request) {
        keys::handle(&shared.api, request).await
    } else if uri.path().starts_with(v2::PATH) {
        Box::pin(v2::handle(shared, request)).await
    } else if shared.is_console_request(&request) {
        console::handle(shared, request).await
    } else if shared.http.has_console() && console::needs_redirect(&request) {
        console::redirect()
    } else if let Some(route) = shared.route(uri.path()).await {
        if request.method() == Method::GET && websocket::is_upgrade(request.headers()) {
            websocket::accept(shared, request)
        } else if request.method() == Method::POST {
            let serve = |request| shared.api.clone().serve(request);
            call::call(route, shared.api.frequent_call(route.rpc), serve, request, shared.body_bytes_max)
                .await
        } else {
            text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")
        }
    } else if uri.path() != prometheus::PATH && routes::may_exist(uri.path()) {
        // The path has an API prefix, but names no RPC.
        text_response(StatusCode::NOT_FOUND, "Not Found\n")
    } else {
        let (head, _) = request.into_parts();
        serve_page(shared, &head).await
    }
}

/// Serves a monitoring endpoint such as `/health` or `/metrics`. Only Prometheus service discovery
/// requires a permission.
async fn serve_page(shared: &Shared, head: &Parts) -> Response<Body> {
    let pages = &shared.pages;
    let is_discovery = head.uri.path() == prometheus::PATH;
    let check_error = if is_discovery { prometheus::authorize(&shared.api, head).await.err() } else { None };
    if let Some(status) = &check_error
        && crate::api::is_denial(status)
    {
        return prometheus::unauthorized(status);
    }

    let page = pages.handle(&head.method, &head.uri).await;

    // The permission check may have been inconclusive, for example on a learner. Withhold the data
    // in that case if authentication is enabled. The page's linearizable read has brought that
    // setting up to date.
    let reveals_data = matches!(page.status(), StatusCode::OK | StatusCode::NOT_FOUND);
    match check_error {
        Some(status) if reveals_data && pages.auth_enabled() => {
            let text = format!("cannot check permissions: {}; try another member\n", status.message());
            text_response(StatusCode::SERVICE_UNAVAILABLE, text)
        }
        _ if is_discovery
            && let Err(error) = shared.api.store.budget().check(page.body().size_hint().lower() as usize) =>
        {
            text_response(StatusCode::TOO_MANY_REQUESTS, format!("{error}\n"))
        }
        _ => page,
    }
}

impl Shared {
    /// Returns whether a request is for the single-key HTTP API. POST is left to the JSON RPCs.
    fn is_key_request(&self, request: &Request<Body>) -> bool {
        self.http.gateway && request.uri().path().starts_with(keys::PATH) && request.method() != Method::POST
    }

    fn is_console_request(&self, request: &Request<Body>) -> bool {
        self.http.has_console() && request.uri().path().starts_with(console::PATH)
    }

    /// Returns the RPC at `path`. The prefix check avoids loading the routes for other requests.
    async fn route(&self, path: &str) -> Option<&routes::Route> {
        if self.http.gateway && routes::may_exist(path) { self.routes.get().await.find(path) } else { None }
    }
}

/// Adds the CORS headers that allow `origin` to read the response.
fn allow_origin(response: &mut Response<Body>, origin: HeaderValue) {
    let allowed = [
        ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
        (
            "access-control-allow-headers",
            "accept, content-type, authorization, if-match, if-none-match, prefer, tenure-cluster-id, tenure-guard",
        ),
        (
            "access-control-expose-headers",
            "etag, tenure-executed, tenure-freshness, tenure-retry, tenure-unknown-fields",
        ),
    ];
    for (name, value) in allowed {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }

    if origin != "*" {
        // Keeps caches from serving one origin's response to another.
        response.headers_mut().insert(VARY, HeaderValue::from_static("origin"));
    }
    response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
}

/// Returns a response in plain text.
fn text_response(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    typed_response(status, "text/plain; charset=utf-8", text.into())
}

fn typed_response(status: StatusCode, content_type: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(kind) = ErrorKind::of_page(status) {
        kind.write(response.headers_mut());
    }
    response
}

/// Gives the response to a failed call the retry hints of that call.
fn with_hints(mut response: Response<Body>, status: &Status) -> Response<Body> {
    retry::copy_hints(status, response.headers_mut());
    response
}
