//! The `tenure.v1.Jobs` service.

mod offers;
mod presence;

use std::sync::Arc;

use tenure_grpc::tenure_v1::jobs_server::Jobs;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::internal::{Author, Claims};
use tenure_proto::job::RunState;
use tenure_proto::tenure::v1::job_run::State;
use tenure_proto::tenure::v1::*;
use tenure_recipes::job::{self, Checked, Latest, Runner, Slot, Start, overdue_unix_ms};
use tenure_recipes::{Token, lock};
use tokio::sync::watch::Receiver;
use tonic::{Request, Response, Status};

use self::offers::Offers;
use self::presence::Presences;
use crate::api::header::Headers;
use crate::api::pipeline::{authentication, preconditions};
use crate::api::store::ClientStore;
use crate::api::streams::{self, ResponseStream};
use crate::api::{claims, reason};
use crate::node::{LocalStore, Node, View};

const PERIOD_MAX_S: i64 = tenure_proto::job::PERIOD_MAX.as_secs().cast_signed();

pub struct JobsService {
    headers: Headers,
    store: ClientStore,
    view: Arc<View>,
    presences: Presences,
    stopping: Receiver<bool>,
}

#[tonic::async_trait]
impl Jobs for JobsService {
    type ServeStream = ResponseStream<ServeJobResponse>;

    async fn serve(&self, request: Request<ServeJobRequest>) -> Result<Response<Self::ServeStream>, Status> {
        let requires_leader = preconditions::requires_leader(request.metadata());
        let (store, request) =
            self.store.open_for(request, |request| claims::to_run_job(&request.name)).await?;

        let offers = Offers::new(self.headers.clone(), store.clone(), self.presences.clone(), request)?;
        let offers = claims::stream_while_permitted(store, offers.into_stream());
        let offers = streams::until_leader_lost(requires_leader, &self.headers, offers);
        Ok(Response::new(streams::until_stopped(&self.stopping, reason::stopping(), offers)))
    }

    async fn check(&self, request: Request<CheckJobRequest>) -> Result<Response<CheckJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let CheckJobRequest { name, trigger } = request.into_inner();
        let store = self.store.open(&author, claims::to_read_job(&name)).await?;
        let found = job::inspect(&store, &name, self.store.unix_ms()).await;
        let (latest, agenda) = claims::confirmed(&store, found).await?;

        let slot = slot_of(&trigger.unwrap_or_default())?;
        let checked = job::check(&name, &slot, latest.as_ref(), agenda.as_ref());
        let Checked { outcome, warning, is_paused, is_notable } = checked.map_err(reason::from_refusal)?;

        // The skip stands even if the caller may only read the job, or this write fails.
        if is_notable && let Ok(store) = self.store.open(&author, claims::to_run_job(&name)).await {
            let _ = job::note_skip(&store, &name, &slot, self.store.unix_ms()).await;
        }

        Ok(Response::new(CheckJobResponse {
            header: self.header(),
            outcome: outcome.into(),
            slot: slot.start,
            slot_end: slot.end.unwrap_or_default(),
            run: latest.map(run_message),
            warning: warning.unwrap_or_default(),
            paused: is_paused,
        }))
    }

    async fn start(&self, request: Request<StartJobRequest>) -> Result<Response<StartJobResponse>, Status> {
        let author = authentication::author(&request)?;
        let StartJobRequest { name, trigger, token, host, pid, offer, unix_ms } = request.into_inner();
        let token = Token(token);
        let store = self.store_for_holder(&author, &name, token).await?;

        let runner = Runner { host, pid, token, unix_ms: self.store.unix_ms() };
        let start = match (offer, trigger) {
            (Some(_), Some(_)) => {
                return Err(reason::invalid("set either the trigger or the offer".to_owned()));
            }
            (Some(offer), None) => job::start_offered(&store, &name, offer, &runner, unix_ms).await,
            (None, trigger) => {
                job::start(&store, &name, &slot_of(&trigger.unwrap_or_default())?, &runner).await
            }
        };

        let (started, latest, warning) = match start.map_err(reason::from_error)? {
            Start::Started(run) => (true, Some(Latest { run, is_interrupted: false }), String::new()),
            Start::Skipped { by, warning } => (false, by, warning.unwrap_or_default()),
        };
        let run = latest.map(run_message);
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
        let (store, InspectJobRequest { name }) =
            self.store.open_for(request, |request| claims::to_read_job(&request.name)).await?;
        let unix_ms = self.store.unix_ms();
        let (latest, agenda) = claims::confirmed(&store, job::inspect(&store, &name, unix_ms).await).await?;

        let mut response =
            InspectJobResponse { header: self.header(), run: latest.map(run_message), schedule: None };
        if let Some(agenda) = agenda {
            response.schedule =
                Some(claims::confirmed(&store, job::status(&store, &name, &agenda, unix_ms).await).await?);
            if let Some(run) = response.run.as_mut().filter(|run| run.overdue_after_s.is_none()) {
                run.overdue_unix_ms = agenda.overdue_unix_ms();
            }
        }
        Ok(Response::new(response))
    }

    async fn list_schedules(
        &self,
        request: Request<ListJobSchedulesRequest>,
    ) -> Result<Response<ListJobSchedulesResponse>, Status> {
        let author = authentication::author(&request)?;
        let store = self.store.open(&author, Claims::default()).await?;
        let may_read = |name: &str| {
            let machine = self.view.machine();
            let access = machine.access(Some(&author));
            access
                .and_then(|access| access.check_claims(&claims::to_read_job(name), machine.leases()))
                .is_ok()
        };

        let page = job::list(&store, request.get_ref(), may_read, self.store.unix_ms()).await;
        let (schedules, next) = claims::confirmed(&store, page).await?;
        Ok(Response::new(ListJobSchedulesResponse { header: self.header(), schedules, next }))
    }

    async fn trigger(
        &self,
        request: Request<TriggerJobRequest>,
    ) -> Result<Response<ControlJobResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_run_job(&request.name)).await?;
        let schedule =
            claims::confirmed(&store, job::trigger(&store, &request, self.store.unix_ms()).await).await?;
        Ok(Response::new(ControlJobResponse { header: self.header(), schedule: Some(schedule) }))
    }

    async fn pause(&self, request: Request<PauseJobRequest>) -> Result<Response<ControlJobResponse>, Status> {
        let (store, request) =
            self.store.open_for(request, |request| claims::to_run_job(&request.name)).await?;
        let schedule =
            claims::confirmed(&store, job::pause(&store, &request, self.store.unix_ms()).await).await?;
        Ok(Response::new(ControlJobResponse { header: self.header(), schedule: Some(schedule) }))
    }
}

impl JobsService {
    pub fn new(headers: Headers, store: ClientStore, node: &Node, stopping: Receiver<bool>) -> JobsService {
        JobsService { headers, store, view: node.view.clone(), presences: Presences::default(), stopping }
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
        trigger_unix_ms: run.trigger_unix_ms.map(|_| run.usual_unix_ms()),
        manual: run.greatest_slot.is_some(),
        cron: run.cron.unwrap_or_default(),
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
        overdue_after_s: run.overdue_after_s,
        follows_failure: run.follows_failure,
    }
}
