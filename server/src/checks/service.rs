//! Connects to instances and reports what they say.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_grpc::internal::health_checks_server::{HealthChecks, HealthChecksServer};
use tenure_health::Verdict;
use tenure_proto::internal::{CheckRequest, CheckResponse, CheckResult, CheckTarget};
use tenure_proto::tenure::v1::{Health, InspectChecksRequest, InspectChecksResponse};
use tenure_recipes::registry::timeout_ms;
use tokio::net::lookup_host;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::results::CheckResults;
use crate::config::CheckNetworks;
use crate::metrics::{Counter, Registry, Stopwatch};
use crate::offload::{self, Lane};
use crate::peers::Peers;

/// Maximum number of targets per request.
pub const TARGETS_MAX: usize = 1_000;
/// Maximum number of checks at the same time. Each one has a connection.
const AT_ONCE: usize = 256;
/// Maximum length of a reason in characters.
const REASON_MAX: usize = 200;

pub struct Checker {
    networks: CheckNetworks,
    free: Semaphore,
    passed: Counter,
    failed: Counter,
    /// Checks for which there was no room in time.
    skipped: Counter,
}

impl Checker {
    pub fn new(networks: CheckNetworks, metrics: &Registry) -> Checker {
        let counter = |result| {
            let about = "Health checks of remote instances that this member ran.";
            metrics.counter(("tenure_health_checks_total", about), &[("result", result)])
        };
        Checker {
            networks,
            free: Semaphore::new(AT_ONCE),
            passed: counter("passed"),
            failed: counter("failed"),
            skipped: counter("skipped"),
        }
    }

    /// Checks targets and returns one result each, in order.
    pub async fn run(&self, targets: &[CheckTarget]) -> Vec<CheckResult> {
        join_all(targets.iter().map(|target| self.check(target))).await
    }

    /// Checks a target. Waits for room no longer than the check may take, so that checks do not pile
    /// up; without room, the result has no health.
    async fn check(&self, target: &CheckTarget) -> CheckResult {
        let limit_ms = target.check.as_ref().map_or(0, timeout_ms);
        let limit = Duration::from_millis(limit_ms);
        let Ok(_permit) = tokio::time::timeout(limit, self.free.acquire()).await else {
            self.skipped.increment(1);
            return CheckResult::default();
        };
        let began = Stopwatch::start();
        let asked = tokio::time::timeout(limit, self.ask(target)).await;
        let latency_us = u32::try_from(began.read().as_micros()).unwrap_or(u32::MAX);
        let verdict = asked.unwrap_or_else(|_| Verdict::critical(format!("no answer in {limit_ms} ms")));
        let passed = verdict.health == Health::Passing;
        if passed { &self.passed } else { &self.failed }.increment(1);
        let reason = verdict.reason.chars().take(REASON_MAX).collect();
        CheckResult { health: verdict.health.into(), reason, latency_us }
    }

    async fn ask(&self, target: &CheckTarget) -> Verdict {
        let Some(question) = target.check.as_ref().and_then(|check| check.question.as_ref()) else {
            return Verdict::critical("this member's version does not know the check");
        };
        let port = u16::try_from(target.port).unwrap_or_default();
        let found: Vec<SocketAddr> = match lookup_host((target.host.as_str(), port)).await {
            Ok(found) => found.collect(),
            Err(error) => return Verdict::critical(error),
        };
        let admitted: Vec<SocketAddr> =
            found.iter().filter(|address| self.networks.include(address.ip())).copied().collect();
        match found.first() {
            Some(first) if admitted.is_empty() => {
                let network = first.ip();
                Verdict::critical(format!("members do not connect to {network}; see --check-networks"))
            }
            Some(_) => tenure_health::ask(question, &target.host, &admitted).await,
            None => Verdict::critical("its host has no address"),
        }
    }
}

/// gRPC service for the other members.
pub struct Service {
    peers: Peers,
    checker: Arc<Checker>,
    results: CheckResults,
}

impl Service {
    pub fn server(peers: Peers, checker: Arc<Checker>, results: CheckResults) -> HealthChecksServer<Service> {
        HealthChecksServer::new(Service { peers, checker, results })
    }
}

#[tonic::async_trait]
impl HealthChecks for Service {
    async fn run(&self, request: Request<CheckRequest>) -> Result<Response<CheckResponse>, Status> {
        self.peers.caller(request.metadata())?;
        let targets = request.into_inner().targets;
        if targets.len() > TARGETS_MAX {
            return Err(Status::invalid_argument(format!("tenure: more than {TARGETS_MAX} targets")));
        }

        let checker = self.checker.clone();
        let results = offload::run(Lane::Urgent, async move {
            offload::leave_runtime().await;
            checker.run(&targets).await
        });
        Ok(Response::new(CheckResponse { results: results.await }))
    }

    async fn latest(
        &self,
        request: Request<InspectChecksRequest>,
    ) -> Result<Response<InspectChecksResponse>, Status> {
        self.peers.caller(request.metadata())?;
        let checks = self.results.own(request.into_inner()).await;
        let checks = checks.map_err(|failure| Status::unavailable(failure.to_string()))?;
        Ok(Response::new(InspectChecksResponse { checks, ..InspectChecksResponse::default() }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tenure_proto::tenure::v1::HealthCheck;
    use tenure_proto::tenure::v1::health_check::Question;

    use super::*;

    #[tokio::test]
    async fn checks_without_room_end_without_a_verdict() {
        // Accepts connections and never answers.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let question = Some(Question::Http("/".into()));
        let check = Some(HealthCheck { question, timeout_ms: 200, ..HealthCheck::default() });
        let port = silent.local_addr().unwrap().port().into();
        let target = CheckTarget { host: "127.0.0.1".into(), port, check };
        let networks = CheckNetworks::Listed(vec!["127.0.0.1/32".parse().unwrap()]);
        let checker = Checker::new(networks, &Registry::default());
        let others = checker.free.acquire_many(AT_ONCE as u32).await.unwrap();
        let targets = [target];
        assert_eq!(checker.run(&targets).await, [CheckResult::default()]);
        drop(others);
        assert_eq!(checker.run(&targets).await[0].reason, "no answer in 200 ms");
    }
}
