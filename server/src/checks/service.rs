//! Runs health checks against instances.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_grpc::internal::health_checks_server::{HealthChecks, HealthChecksServer};
use tenure_health::Verdict;
use tenure_proto::internal::{CheckRequest, CheckResponse, CheckResult, CheckTarget};
use tenure_proto::tenure::v1::{Health, InspectChecksRequest, InspectChecksResponse};
use tenure_recipes::registry::timeout_ms;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::results::CheckResults;
use crate::config::CheckNetworks;
use crate::metrics::{Counter, Registry, Stopwatch};
use crate::peers::Peers;
use crate::runtime::offload::{self, Lane};

/// Maximum number of targets per request.
pub const TARGETS_MAX: usize = 1_000;
/// Maximum size of a request. Every target repeats the check's headers and certificates.
const REQUEST_BYTES_MAX: usize = TARGETS_MAX * (32 << 10);
/// Maximum number of checks at the same time. Each one has a connection.
const CONCURRENT_CHECKS_MAX: usize = 256;
/// Maximum length of a reason in characters.
const REASON_MAX: usize = 200;

pub struct Checker {
    networks: CheckNetworks,
    semaphore: Semaphore,
    passed: Counter,
    failed: Counter,
    /// Checks that timed out waiting for a permit.
    skipped: Counter,
}

impl Checker {
    pub fn new(networks: CheckNetworks, metrics: &Registry) -> Checker {
        let counter = |result| {
            let help = "Health checks of remote instances run by this member, by result.";
            metrics.counter(("tenure_health_checks_total", help), &[("result", result)])
        };
        Checker {
            networks,
            semaphore: Semaphore::new(CONCURRENT_CHECKS_MAX),
            passed: counter("passed"),
            failed: counter("failed"),
            skipped: counter("skipped"),
        }
    }

    /// Checks targets and returns one result each, in order.
    pub async fn run(&self, targets: &[CheckTarget]) -> Vec<CheckResult> {
        join_all(targets.iter().map(|target| self.check(target))).await
    }

    /// Runs one health check under the concurrency limit. If no permit becomes free within the
    /// check's timeout, skips the check and returns `Health::Unspecified`, so that checks cannot
    /// pile up.
    async fn check(&self, target: &CheckTarget) -> CheckResult {
        let timeout = Duration::from_millis(target.check.as_ref().map_or(0, timeout_ms));
        let Ok(_permit) = tokio::time::timeout(timeout, self.semaphore.acquire()).await else {
            self.skipped.increment(1);
            return CheckResult::default();
        };

        let stopwatch = Stopwatch::start();
        let verdict = self.probe(target, timeout).await;
        let latency_us = u32::try_from(stopwatch.elapsed().as_micros()).unwrap_or(u32::MAX);

        let counter = if verdict.health == Health::Passing { &self.passed } else { &self.failed };
        counter.increment(1);

        let reason = verdict.reason.chars().take(REASON_MAX).collect();
        CheckResult { health: verdict.health.into(), reason, latency_us }
    }

    /// Probes the target at those of its addresses that `--check-networks` allows.
    async fn probe(&self, target: &CheckTarget, timeout: Duration) -> Verdict {
        let Some(check) = target.check.as_ref().filter(|check| check.question.is_some()) else {
            return Verdict::critical("this member's version does not support the check type");
        };
        if target.host.is_empty() {
            return Verdict::critical(format!("the instance has no endpoint named {:?}", check.endpoint));
        }

        let port = u16::try_from(target.port).unwrap_or_default();
        tenure_health::probe(check, &target.host, port, timeout, |ip| self.networks.allows(ip)).await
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
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl HealthChecks for Service {
    async fn run(&self, request: Request<CheckRequest>) -> Result<Response<CheckResponse>, Status> {
        // Accept calls only from members of this cluster.
        self.peers.caller(request.metadata())?;
        let targets = request.into_inner().targets;
        if targets.len() > TARGETS_MAX {
            return Err(Status::invalid_argument(format!(
                "tenure: the request has more than {TARGETS_MAX} targets"
            )));
        }

        // A large batch would stall the runtime thread, so run it on a blocking thread.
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
        // Accept calls only from members of this cluster.
        self.peers.caller(request.metadata())?;
        let checks = self.results.latest_local(request.into_inner()).await;
        let checks = checks.map_err(|failure| Status::unavailable(failure.to_string()))?;
        Ok(Response::new(InspectChecksResponse { checks, ..InspectChecksResponse::default() }))
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::HealthCheck;
    use tenure_proto::tenure::v1::health_check::Question;

    use super::*;

    #[tokio::test]
    async fn check_is_skipped_at_the_concurrency_limit() {
        // Accepts connections and never answers.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let question = Some(Question::Http("/".into()));
        let check = Some(HealthCheck { question, timeout_ms: 200, ..HealthCheck::default() });
        let port = listener.local_addr().unwrap().port().into();
        let target = CheckTarget { host: "127.0.0.1".into(), port, check };
        let networks = CheckNetworks::Listed(vec!["127.0.0.1/32".parse().unwrap()]);
        let checker = Checker::new(networks, &Registry::default());

        let all_permits = checker.semaphore.acquire_many(CONCURRENT_CHECKS_MAX as u32).await.unwrap();
        let targets = [target];
        assert_eq!(checker.run(&targets).await, [CheckResult::default()]);

        drop(all_permits);
        assert_eq!(checker.run(&targets).await[0].reason, "no response within 200 ms");
    }
}
