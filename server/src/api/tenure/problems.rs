//! The `tenure.v1.Problems` service.

use std::sync::Arc;
use std::time::Duration;

use tenure_grpc::tenure_v1::problems_server;
use tenure_problems::{Kind, Problem, members};
use tenure_proto::internal::{Author, Claims};
use tenure_proto::tenure::v1::retire_request::Subject;
use tenure_proto::tenure::v1::{
    self, ListProblemsRequest, ListProblemsResponse, MemberStatus, MemberStatusRequest, RetireRequest,
    RetireResponse,
};
use tenure_recipes::{Reason, Refusal, job};
use tonic::{Request, Response, Status};

use crate::api::claims::{self, ELECTION, LOCK, SERVICE};
use crate::api::header::Headers;
use crate::api::pipeline::{Pipeline, authentication};
use crate::api::status;
use crate::api::store::ClientStore;
use crate::metrics::Grpc;
use crate::node::{Node, View};
use crate::problems::{Problems, Report};
use crate::runtime::simulation;

/// Number of problems in a response.
const LISTED_MAX: usize = 1_000;
/// Time for which a call waits for the leader, and then for the other members.
const PATIENCE: Duration = Duration::from_millis(1_500);

pub struct ProblemsService {
    headers: Headers,
    store: ClientStore,
    view: Arc<View>,
    problems: Arc<Problems>,
    metrics: Arc<Grpc>,
}

impl ProblemsService {
    pub fn new(pipeline: &Pipeline, store: ClientStore, node: &Node, problems: Arc<Problems>) -> Self {
        let headers = pipeline.preconditions.headers.clone();
        Self { headers, store, view: node.view.clone(), problems, metrics: pipeline.metrics.clone() }
    }
}

#[tonic::async_trait]
impl problems_server::Problems for ProblemsService {
    async fn list(
        &self,
        request: Request<ListProblemsRequest>,
    ) -> Result<Response<ListProblemsResponse>, Status> {
        let author = authentication::author(&request)?;

        // The report itself mentions a leader that is known to be lost.
        let is_unconfirmed = !self.headers.leadership().lost
            && !matches!(tokio::time::timeout(PATIENCE, self.store.catch_up()).await, Ok(Ok(())));
        let limits = request.get_ref().limits.unwrap_or(members::LIMITS);
        let is_root = !self.store.is_limited(&author);
        let load = self.problems.load();
        let prefixes = async {
            let is_wanted = is_root && request.get_ref().include_prefixes;
            if is_wanted { load.largest(PATIENCE).await } else { Default::default() }
        };
        let (report, (largest_prefixes, lease_owners)) =
            tokio::join!(self.problems.report(&limits, PATIENCE), prefixes);
        let mut report = report.ok_or_else(status::stopped)?;
        if is_unconfirmed {
            report.incomplete.push("no quorum has confirmed that this member's data is current".to_owned());
        }

        let view = self.view.clone();
        let has_explained = request.get_ref().include_explained;
        // Not `bulk::run`, whose threads may all wait for the disk that this list should report.
        let mut response = simulation::blocking(move || select(&report, &view, &author, has_explained))
            .await
            .map_err(|_| status::stopped())?;
        response.header = Some(self.headers.at(self.store.revision()));
        response.applying_percent = load.applying_percent();
        response.busiest_clients = if is_root { self.metrics.callers.busiest() } else { Vec::new() };
        Ok(Response::new(ListProblemsResponse { largest_prefixes, lease_owners, ..response }))
    }

    async fn status(&self, _: Request<MemberStatusRequest>) -> Result<Response<MemberStatus>, Status> {
        Ok(Response::new(self.problems.status()))
    }

    async fn retire(&self, request: Request<RetireRequest>) -> Result<Response<RetireResponse>, Status> {
        let needed = |request: &RetireRequest| match &request.subject {
            Some(Subject::Job(name)) => claims::to_run_job(name),
            Some(Subject::Service(name)) => claims::to_operate(claims::to_write(SERVICE, name)),
            Some(Subject::Host(_)) | None => claims::to_operate_host(),
        };
        let (store, request) = self.store.open_for(request, needed).await?;

        let registry = self.store.registry(&store);
        let result = match &request.subject {
            Some(Subject::Service(name)) => registry.retire_service(name).await,
            Some(Subject::Host(name)) => registry.retire_host(name).await,
            Some(Subject::Job(name)) => job::retire(&store, name).await,
            None => Err(Refusal::new(Reason::Invalid, "name a service, host or job to retire").into()),
        };
        let outcome = claims::confirmed(&store, result).await?.into();
        Ok(Response::new(RetireResponse { header: Some(self.headers.at(self.store.revision())), outcome }))
    }
}

/// Builds a response from the problems whose subjects `author` may read.
fn select(report: &Report, view: &View, author: &Author, has_explained: bool) -> ListProblemsResponse {
    let has = |claims: Claims| {
        let machine = view.machine();
        machine.access(Some(author)).and_then(|access| access.check_claims(&claims, machine.leases())).is_ok()
    };
    // The state of a host follows from all services.
    let sees_hosts = has(claims::to_list(SERVICE, ""));
    let is_shown = |Problem { code, name, is_explained, .. }: &&Problem| match code.kind() {
        Kind::Cluster | Kind::Member => true,
        Kind::Host => sees_hosts,
        Kind::Service if sees_hosts => has_explained || !is_explained,
        Kind::Service => has(claims::to_read(SERVICE, name)),
        Kind::Election => has(claims::to_read(ELECTION, name)),
        Kind::Lock => has(claims::to_read(LOCK, name)),
        Kind::Job => has(claims::to_read_job(name)),
    };

    let to_message = |problem: &Problem| {
        let mut problem = problem.clone();
        problem.is_explained &= sees_hosts;
        if let Some(cause) = problem.cause.as_ref().filter(|_| sees_hosts) {
            problem.predicate = format!("{}, because {cause}", problem.predicate);
        }
        let alias = report.alias(problem.code.kind(), &problem.name).unwrap_or_default();
        v1::Problem { alias, ..problem.to_message() }
    };

    let mut shown = report.problems().into_iter().filter(is_shown);
    let problems = shown.by_ref().take(LISTED_MAX).map(to_message).collect();
    let cut = shown.next().map(|_| format!("only the {LISTED_MAX} most urgent problems are listed"));
    ListProblemsResponse {
        includes_failures: true,
        applies_limits: true,
        problems,
        incomplete: report.incomplete.iter().cloned().chain(cut).collect(),
        checked_unix_ms: report.checked_unix_ms().cast_signed(),
        member_unchecked: !report.is_own_check_complete,
        restricted: !(sees_hosts && has(claims::to_list(ELECTION, "")) && has(claims::to_list_jobs())),
        ..ListProblemsResponse::default()
    }
}
