//! The pages that are served over plain HTTP and are not RPCs: the version, health checks with
//! etcd's texts, and metrics. Load balancers, Kubernetes probes, Patroni and Prometheus read them.
//!
//! With the default election timeout, `/readyz` fails after 1.5 s without a leader or quorum, and when
//! a write has waited for 3 s at the log or 15 s at the store. `/livez` fails only for such writes,
//! after 3 s and 60 s.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use tenure_proto::etcdserverpb::{AlarmType, RangeRequest};
use tonic::body::Body;
use tonic::codegen::http::{Method, Response, StatusCode, Uri};

use super::prometheus::{self, Discovery};
use super::{text_response, typed_response};
use crate::config::ETCD_COMPATIBILITY_VERSION;
use crate::metrics::{CONTENT_TYPE, Counter, Registry};
use crate::node::{Error, Node, Reader, View};
use crate::process::readiness::{NOT_SERVING, Readiness};
use crate::raft::{Health, Impairment, Leadership};
use crate::scrape::Scrape;

/// State that the pages report on.
pub struct Pages {
    reader: Reader,
    view: Arc<View>,
    leadership: tokio::sync::watch::Receiver<Leadership>,
    health: tokio::sync::watch::Receiver<Health>,
    is_learner: Arc<AtomicBool>,
    readiness: Readiness,
    discovery: Discovery,
    scrape: Arc<Scrape>,
    healthy: Counter,
    unhealthy: Counter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    Disk,
    Serving,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::Disk => "disk",
            Check::Serving => "serving",
        }
    }
}

/// Checks of `/livez`, which tell whether the process should be restarted, and of `/readyz`, which
/// tell whether it should receive requests.
const LIVENESS_CHECKS: &[Check] = &[Check::SerializableRead, Check::Disk];
const READINESS_CHECKS: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::Disk,
    Check::Serving,
];

impl Pages {
    /// Creates the monitoring endpoints and registers their counters. `scrape` renders `/metrics`.
    pub fn new(node: &Node, scrape: Arc<Scrape>, registry: &Registry) -> Pages {
        Pages {
            scrape,
            healthy: registry.counter(("etcd_server_health_success", "Successful /health checks."), &[]),
            unhealthy: registry.counter(("etcd_server_health_failures", "Failed /health checks."), &[]),
            reader: node.reader.clone(),
            view: node.view.clone(),
            leadership: node.consensus.leadership(),
            health: node.consensus.health(),
            is_learner: node.members.learner_flag(),
            readiness: node.readiness.clone(),
            discovery: Discovery::new(node),
        }
    }

    /// Returns the client URLs of all members.
    pub fn client_urls(&self) -> Vec<String> {
        let machine = self.view.machine();
        machine.members().iter().flat_map(|member| member.client_urls.iter().cloned()).collect()
    }

    pub fn auth_enabled(&self) -> bool {
        self.view.auth_enabled()
    }

    /// Routes a request to the version, health, metrics or service discovery endpoint.
    pub async fn handle(&self, method: &Method, uri: &Uri) -> Response<Body> {
        let path = uri.path();
        let query = uri.query().unwrap_or_default();
        if !is_monitoring_path(path) && path != prometheus::PATH {
            return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
        }
        if method != Method::GET && method != Method::HEAD {
            return text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }

        match path {
            "/version" => version_response(),
            "/health" => self.health(query).await,
            prometheus::PATH => match self.corruption_alarm() {
                Some(alarm) => {
                    text_response(StatusCode::SERVICE_UNAVAILABLE, format!("alarm activated: {alarm}\n"))
                }
                None => self.discovery.handle(query).await,
            },
            "/metrics" => match self.scrape.page().await {
                Some(page) => typed_response(StatusCode::OK, CONTENT_TYPE, page),
                None => text_response(StatusCode::SERVICE_UNAVAILABLE, "this member is stopping\n"),
            },
            _ => self.probe(path, query).await,
        }
    }

    /// Serves a `path` that starts with `/livez` or `/readyz`.
    async fn probe(&self, path: &str, query: &str) -> Response<Body> {
        if let Some(subpath) = path.strip_prefix("/livez") {
            return self.run_checks("livez", LIVENESS_CHECKS, subpath, query).await;
        }

        let subpath = path.trim_start_matches("/readyz");
        self.run_checks("readyz", READINESS_CHECKS, subpath, query).await
    }

    /// Serves `/health` with etcd's parameters, reasons and body.
    async fn health(&self, query: &str) -> Response<Body> {
        match self.unhealthy_reason(query).await {
            None => {
                self.healthy.increment(1);
                let body = json!({ "health": "true", "reason": "" });
                text_response(StatusCode::OK, body.to_string())
            }
            Some(reason) => {
                self.unhealthy.increment(1);
                let body = json!({ "health": "false", "reason": reason });
                text_response(StatusCode::SERVICE_UNAVAILABLE, body.to_string())
            }
        }
    }

    /// Returns etcd's reason for a failure of `/health`, or `None` if this member is healthy.
    async fn unhealthy_reason(&self, query: &str) -> Option<String> {
        let excluded: Vec<&str> = query_values(query, "exclude").collect();
        if let Some(alarm) = self.first_active_alarm(&excluded) {
            return Some(format!("ALARM {alarm}"));
        }

        let serializable = query_values(query, "serializable").any(|value| value == "true");
        if !serializable && self.impairment() == Some(Impairment::NoLeader) {
            return Some("RAFT NO LEADER".to_owned());
        }

        let error = self.first_failure(serializable).await?;
        Some(format!("RANGE ERROR:{error}"))
    }

    /// Runs the `/health` checks and returns the first error. With `serializable`, checks only
    /// liveness.
    async fn first_failure(&self, serializable: bool) -> Option<String> {
        let checks = if serializable { LIVENESS_CHECKS } else { &[Check::Serving, Check::LinearizableRead] };
        for check in checks {
            if let Err(error) = self.check(*check).await {
                return Some(error);
            }
        }
        None
    }

    /// Returns the health monitor's current impairment, or else `NoLeader` if the leader is lost.
    fn impairment(&self) -> Option<Impairment> {
        let lost = self.leadership.borrow().lost;
        self.health.borrow().impairment.or(lost.then_some(Impairment::NoLeader))
    }

    /// Tries a linearizable read. Fails as soon as an impairment is known, before the read times out.
    async fn linearizable_read(&self) -> Result<(), String> {
        let mut health = self.health.clone();
        let impairment = async {
            let unhealthy = health.wait_for(|health| health.impairment.is_some()).await.ok()?;
            unhealthy.impairment
        };

        tokio::select! {
            biased;
            Some(impairment) = impairment => Err(impairment.to_string()),
            result = self.read(probe_request()) => result,
        }
    }

    /// Returns the first active alarm that is not excluded.
    fn first_active_alarm(&self, excluded: &[&str]) -> Option<&'static str> {
        let machine = self.view.machine();
        // Member 0 and type `None` are wildcards.
        let alarms = machine.alarms().list(0, AlarmType::None);
        alarms.iter().map(|alarm| alarm.alarm().as_str_name()).find(|name| !excluded.contains(name))
    }

    /// Returns the first active alarm other than NOSPACE, which does not affect reads.
    fn corruption_alarm(&self) -> Option<&'static str> {
        self.first_active_alarm(&[AlarmType::Nospace.as_str_name()])
    }

    /// Tries a read and discards its result.
    async fn read(&self, request: RangeRequest) -> Result<(), String> {
        match self.reader.range(None, &request).await {
            Ok(_) => Ok(()),
            Err(Error::Unavailable(_)) => Err(Impairment::NoLeader.to_string()),
            Err(error) => Err(format!("{error:?}")),
        }
    }

    /// Serves `/livez` or `/readyz`. `subpath` is empty to run all checks, or `/NAME` to run one.
    async fn run_checks(&self, page: &str, checks: &[Check], subpath: &str, query: &str) -> Response<Body> {
        let requested = subpath.trim_start_matches('/');
        let excluded: Vec<&str> = query_values(query, "exclude").collect();
        let selected: Vec<Check> = checks
            .iter()
            .copied()
            .filter(|check| requested.is_empty() || check.name() == requested)
            .filter(|check| !excluded.contains(&check.name()))
            .collect();
        if selected.is_empty() && !requested.is_empty() {
            return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
        }

        let mut report = String::new();
        let mut failed = false;
        for check in selected {
            match self.check(check).await {
                Ok(()) => report += &format!("[+]{} ok\n", check.name()),
                Err(error) => {
                    failed = true;
                    report += &format!("[-]{} failed: {error}\n", check.name());
                }
            }
        }

        if failed {
            return text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{report}{page} check failed\n"));
        }

        let verbose = query.split('&').any(|pair| pair == "verbose" || pair.starts_with("verbose="));
        let mut text = if verbose { format!("{report}{page} check passed\n") } else { "ok\n".to_owned() };
        if let Some(reason) = self.readiness.reason() {
            text += &format!("{NOT_SERVING}: {reason}\n");
        }
        text_response(StatusCode::OK, text)
    }

    /// Runs one check. The error is the reason shown on the page.
    async fn check(&self, check: Check) -> Result<(), String> {
        match check {
            Check::DataCorruption => match self.corruption_alarm() {
                Some(alarm) => Err(format!("alarm activated: {alarm}")),
                None => Ok(()),
            },
            Check::SerializableRead => {
                self.read(RangeRequest { serializable: true, ..probe_request() }).await
            }
            // The read could take as long as a request, and its result would not matter.
            Check::LinearizableRead if !self.readiness.is_serving() => Err(NOT_SERVING.to_owned()),
            Check::LinearizableRead => self.linearizable_read().await,
            Check::NonLearner if self.is_learner.load(Ordering::Relaxed) => {
                Err("not supported for learner".to_owned())
            }
            Check::NonLearner => Ok(()),
            Check::Serving => {
                self.readiness.reason().map_or(Ok(()), |reason| Err(format!("{NOT_SERVING}: {reason}")))
            }
            Check::Disk => match self.health.borrow().hung_disk {
                Some(disk) => Err(Impairment::DiskStalled(disk).to_string()),
                None => Ok(()),
            },
        }
    }
}

/// Returns whether `path` is that of the version, a health check or the metrics.
pub(super) fn is_monitoring_path(path: &str) -> bool {
    matches!(path, "/version" | "/health" | "/metrics")
        || path.starts_with("/livez")
        || path.starts_with("/readyz")
}

/// Serves a monitoring path before the node runs, when the member is alive but not ready.
pub(super) fn before_node(uri: &Uri, reason: &str, registry: &Registry) -> Response<Body> {
    let text = format!("{NOT_SERVING}: {reason}");
    let unavailable = |text| text_response(StatusCode::SERVICE_UNAVAILABLE, text);
    let health = |health, reason| json!({ "health": health, "reason": reason }).to_string();
    let is_liveness =
        query_values(uri.query().unwrap_or_default(), "serializable").any(|value| value == "true");

    match uri.path() {
        "/version" => version_response(),
        "/health" if is_liveness => text_response(StatusCode::OK, health("true", String::new())),
        "/health" => unavailable(health("false", format!("RANGE ERROR:{text}"))),
        path if path.starts_with("/livez") => text_response(StatusCode::OK, format!("ok\n{text}\n")),
        path if path.starts_with("/readyz") => {
            unavailable(format!("[-]serving failed: {text}\nreadyz check failed\n"))
        }
        "/metrics" => typed_response(StatusCode::OK, CONTENT_TYPE, Scrape::page_before_node(registry)),
        _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

/// Returns the linearizable read that health checks make. The key need not exist. A count needs
/// only the index, so a slow disk cannot delay it.
fn probe_request() -> RangeRequest {
    RangeRequest { key: "health".into(), count_only: true, ..RangeRequest::default() }
}

/// Builds the `/version` response. The versions have no suffix, because some clients parse them.
fn version_response() -> Response<Body> {
    let (major_minor, _) =
        ETCD_COMPATIBILITY_VERSION.rsplit_once('.').unwrap_or((ETCD_COMPATIBILITY_VERSION, ""));
    let body = format!(r#"{{"etcdserver":"{ETCD_COMPATIBILITY_VERSION}","etcdcluster":"{major_minor}.0"}}"#);
    typed_response(StatusCode::OK, "application/json", body)
}

/// Returns all values of a query parameter, without percent-decoding them.
fn query_values<'q>(query: &'q str, name: &'q str) -> impl Iterator<Item = &'q str> {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}
