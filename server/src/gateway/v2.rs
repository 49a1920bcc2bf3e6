//! etcd's v2 API. The tree itself is in the crate `tenure_v2`.
//!
//! | file      | content                                              |
//! |-----------|------------------------------------------------------|
//! | `form`    | parses the parameters of `/v2/keys`                  |
//! | `keys`    | authorizes and executes these requests               |
//! | `error`   | etcd's error codes and their HTTP statuses           |
//! | `members` | `/v2/members`, `/v2/machines` and `/v2/stats/self`   |

mod error;
mod form;
mod keys;
mod members;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::sync::{Semaphore, watch};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{ALLOW, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use tonic::codegen::http::{Method, Request, Response, StatusCode};

use super::{Shared, text_response, typed_response};
use crate::node::Node;
use crate::raft::Leadership;
use crate::transport::RequestOrigin;

pub const PATH: &str = "/v2/";
const JSON: &str = "application/json";
const DISABLED: &str = "etcd's v2 API is disabled; start all members with --enable-v2, or move the client to \
                        the v3 API (in Patroni, replace the section etcd: by etcd3:)";
/// Time for which a request waits for a leader, as in etcd. An earlier error would keep Patroni on
/// an isolated member, because it tries another one only after a timeout of its own.
const PATIENCE: Duration = Duration::from_secs(7);
/// Maximum number of writes of each kind in progress. They share the reserve of proposals with
/// leases and locks.
const WRITES_MAX: usize = 128;

/// A member's state for the v2 API.
pub struct V2 {
    cluster_id: u64,
    started_unix_ms: i64,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<u64>,
    writes: Semaphore,
    /// Writes that depend on a node's state run one at a time for each path, because they would conflict.
    dependent_writes: [Semaphore; WRITES_MAX],
    /// In-order keys are written one at a time, because concurrent ones would choose the same name.
    in_order_writes: Semaphore,
    /// Large reads run one at a time, because they reach the response budget only once they are built.
    large_reads: Semaphore,
    /// The Unix minute of the latest warning that the API is disabled.
    warned_minute: AtomicI64,
}

impl V2 {
    pub fn new(node: &Node, cluster_id: u64) -> V2 {
        V2 {
            started_unix_ms: node.local_store().unix_ms(),
            cluster_id,
            leadership: node.consensus.leadership(),
            applied: node.consensus.applied(),
            writes: Semaphore::new(WRITES_MAX),
            dependent_writes: std::array::from_fn(|_| Semaphore::new(1)),
            in_order_writes: Semaphore::new(1),
            large_reads: Semaphore::new(1),
            warned_minute: AtomicI64::new(0),
        }
    }
}

/// Serves a request below [`PATH`].
pub(super) async fn handle(shared: &Arc<Shared>, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    if !shared.http.v2 {
        let minute = shared.api.store.unix_ms() / 60_000;
        if shared.v2.warned_minute.swap(minute, Ordering::Relaxed) != minute {
            let address = head.extensions.get::<RequestOrigin>().and_then(|origin| origin.connection.address);
            tracing::warn!(
                "remote-addr" = address.map(|address| address.to_string()),
                "refused a request: {DISABLED}"
            );
        }
        // Not JSON, because python-etcd would take that 404 for a missing key, and Patroni for an
        // empty cluster.
        return text_response(StatusCode::NOT_FOUND, format!("{DISABLED}\n"));
    }

    let path = head.uri.path().strip_prefix(PATH).unwrap_or_default();
    let (resource, rest) = path.split_once('/').unwrap_or((path, ""));
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    let result = match (resource, rest) {
        ("keys", key) if is_read || matches!(head.method, Method::PUT | Method::POST | Method::DELETE) => {
            keys::handle(shared, &head, key, body).await
        }
        ("keys", _) => Ok(not_allowed("HEAD,GET,PUT,POST,DELETE", "Method Not Allowed")),
        ("members" | "machines" | "stats", _) if !is_read => {
            Ok(not_allowed("GET,HEAD", "the v2 API cannot change members; use `tenure member` or the v3 API"))
        }
        ("members", "" | "leader") | ("machines", "") | ("stats", "self") => {
            members::handle(shared, &head, path.trim_end_matches('/')).await
        }
        ("auth", _) => Ok(message(
            StatusCode::NOT_FOUND,
            "the v2 API cannot manage users; use `tenure user` and `tenure role`, or the v3 API",
        )),
        _ => Ok(message(
            StatusCode::NOT_FOUND,
            "the v2 API has only /v2/keys, /v2/members, /v2/machines and /v2/stats/self; statistics are at /metrics",
        )),
    };

    let mut response = result.unwrap_or_else(error::Error::into_response);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if let Ok(id) = HeaderValue::try_from(format!("{:x}", shared.v2.cluster_id)) {
        response.headers_mut().insert("x-etcd-cluster-id", id);
    }
    response
}

/// Refuses a request to a member that does not serve clients yet, after [`PATIENCE`].
pub async fn refuse(status: Status) -> Response<Body> {
    tokio::time::sleep(PATIENCE).await;
    error::Error::from(status).into_response()
}

fn json_response(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    typed_response(status, JSON, format!("{value}\n"))
}

/// Returns an error that has no code, in the format that v2 clients print.
fn message(status: StatusCode, text: &str) -> Response<Body> {
    json_response(status, &json!({ "message": text }))
}

fn not_allowed(methods: &'static str, text: &str) -> Response<Body> {
    let mut response = message(StatusCode::METHOD_NOT_ALLOWED, text);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(methods));
    response
}
