//! The `tenure.v1.Jobs` service.

use tenure_grpc::tenure_v1::jobs_server::Jobs;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::Author;
use tenure_proto::job::RunState;
use tenure_proto::tenure::v1::job_run::State;
use tenure_proto::tenure::v1::*;
use tenure_recipes::job::{self, Latest, Runner, Slot, Start, overdue_unix_ms};
use tenure_recipes::{Token, lock};
use tonic::{Request, Response, Status};

use crate::api::claims;
use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::reason;
use crate::api::store::ClientStore;
use crate::node::LocalStore;

const PERIOD_MAX_S: i64 = tenure_proto::job::PERIOD_MAX.as_secs().cast_signed();

pub struct JobsService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl Jobs for JobsService {
    async fn check(&self, request: Request<CheckJobRequest>) -> Result<Response<CheckJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let CheckJobRequest { name, trigger } = request.into_inner();
        let latest = self.read(&author, &name).await?;

        let slot = slot_of(&trigger.unwrap_or_default())?;
        let (outcome, warning) = job::check(&name, &slot, latest.as_ref()).map_err(reason::from_refusal)?;

        // The skip stands even if the caller may only read the job, or this write fails.
        if latest.as_ref().is_some_and(|latest| slot.rescheduled(&latest.run).is_some())
            && let Ok(store) = self.store.open(&author, claims::to_run_job(&name)).await
        {
            let _ = job::note_skip(&store, &name, &slot).await;
        }

        Ok(Response::new(CheckJobResponse {
            header: self.header(),
            outcome: outcome.into(),
            slot: slot.start,
            slot_end: slot.end.unwrap_or_default(),
            run: latest.map(run_message),
            warning: warning.unwrap_or_default(),
        }))
    }

    async fn start(&self, request: Request<StartJobRequest>) -> Result<Response<StartJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let StartJobRequest { name, trigger, token, host, pid } = request.into_inner();
        let token = Token(token);
        let store = self.store_for_holder(&author, &name, token).await?;

        let slot = slot_of(&trigger.unwrap_or_default())?;
        let runner = Runner { host, pid, token, unix_ms: self.store.unix_ms() };
        let start = job::start(&store, &name, &slot, &runner).await;

        let (started, latest, warning) = match start.map_err(reason::from_error)? {
            Start::Started(run) => (true, Latest { run, is_interrupted: false }, String::new()),
            Start::Skipped { by, warning } => (false, by, warning.unwrap_or_default()),
        };
        let run = Some(run_message(latest));
        Ok(Response::new(StartJobResponse { header: self.header(), started, run, warning }))
    }

    async fn finish(
        &self,
        request: Request<FinishJobRequest>,
    ) -> Result<Response<FinishJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        let store = self.store_for_holder(&author, &request.name, Token(request.token)).await?;

        let finished = job::finish(&store, &request, self.store.unix_ms()).await;
        let latest = Latest { run: finished.map_err(reason::from_error)?, is_interrupted: false };
        Ok(Response::new(FinishJobResponse { header: self.header(), run: Some(run_message(latest)) }))
    }

    async fn inspect(
        &self,
        request: Request<InspectJobRequest>,
    ) -> Result<Response<InspectJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let latest = self.read(&author, &request.get_ref().name).await?;
        Ok(Response::new(InspectJobResponse { header: self.header(), run: latest.map(run_message) }))
    }
}

impl JobsService {
    async fn read(&self, author: &Author, name: &str) -> Result<Option<Latest>, Status> {
        let store = self.store.open(author, claims::to_read_job(name)).await?;
        claims::confirmed(&store, job::inspect(&store, name).await).await
    }

    /// Checks that the caller may run the job and use the session that holds `token`. Returns a
    /// store that writes as the caller.
    async fn store_for_holder(
        &self,
        author: &Author,
        name: &str,
        token: Token,
    ) -> Result<LocalStore, Status> {
        let claims = claims::to_run_job(name);
        let store = self.store.open(author, claims.clone()).await?;
        let holder = lock::holder(&store, name, token, None).await.map_err(reason::from_error)?;

        let claims = claims::with_session(claims, holder.map_or(0, |owner| owner.session.lease()));
        self.store.open(author, claims).await
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.headers.at(self.store.revision()))
    }
}

fn slot_of(trigger: &JobTrigger) -> Result<Slot, Status> {
    let period_s = trigger.period_s;
    if period_s > PERIOD_MAX_S {
        return Err(reason::invalid(format!(
            "period_s must be at most {PERIOD_MAX_S} seconds (366 days), got {period_s}"
        )));
    }
    Slot::of(trigger).map_err(reason::from_refusal)
}

fn run_message(Latest { run, is_interrupted }: Latest) -> JobRun {
    let state = match run.state {
        RunState::Started if is_interrupted => State::Interrupted,
        RunState::Started => State::Running,
        RunState::Succeeded => State::Succeeded,
        RunState::Failed => State::Failed,
    };
    JobRun {
        state: state.into(),
        overdue_unix_ms: overdue_unix_ms(&run),
        slot: run.slot,
        period_s: run.period_s,
        time_zone: run.time_zone.unwrap_or_default(),
        host: run.host,
        pid: run.pid,
        token: run.token,
        attempt: run.attempt,
        started_unix_ms: run.started_unix_ms,
        finished_unix_ms: run.finished_unix_ms,
        exit_code: run.exit_code,
        error: run.error.unwrap_or_default(),
        last_success_unix_ms: run.last_success_unix_ms,
        trigger_unix_ms: run.trigger_unix_ms,
        overdue_after_s: run.overdue_after_s,
        follows_failure: run.follows_failure,
    }
}
