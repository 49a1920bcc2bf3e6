//! Triggers jobs every second on hosts whose wall clocks differ. Half of the runs call the Jobs
//! service, and the others let the library write the record.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_client::{Error, Held, Start};
use tenure_grpc::tenure_v1::jobs_client::JobsClient;
use tenure_proto::tenure::v1::check_job_response::Outcome;
use tenure_proto::tenure::v1::{CheckJobRequest, FinishJobRequest, JobTrigger, StartJobRequest};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::context::Context;
use super::instances::instance_id;
use super::record::{JobStart, LastRun};
use super::work::Work;

pub struct Job {
    pub name: &'static str,
    /// A slot starts again unless it has succeeded.
    pub retries: bool,
}

/// After the faults, the host with a job's index makes its last runs.
pub static JOBS: [Job; 2] = [Job { name: "sync", retries: true }, Job { name: "report", retries: false }];
/// Number of hosts that trigger jobs.
const SCHEDULERS: usize = 4;
const LOCK_WAIT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_millis(700);
const CALL_ATTEMPTS: usize = 3;

/// One occasion to run a job, and the course of the run if it starts.
#[derive(Clone, Copy)]
struct Trigger {
    job: &'static Job,
    slot: i64,
    /// 0 for never.
    overdue_after_s: u64,
    fails: bool,
    is_endless: bool,
}

pub async fn run(context: Context) {
    let skew_ms = context.below(1_200) as i64 - 600;
    while context.index < SCHEDULERS && !context.is_calm() {
        let job = &JOBS[context.below(2) as usize];
        let slot = (unix_ms() + skew_ms) / 1_000;
        Trigger { fails: context.one_in(3), ..Trigger::new(&context, job, slot) }.fire(&context).await;
        context.pause(900).await;
    }

    if let Some(job) = JOBS.get(context.index) {
        finish(&context, job).await;
    }
}

/// Leaves a job in a known state: a job with retries runs for as long as this process, and the other
/// one has a random result.
async fn finish(context: &Context, job: &'static Job) {
    let next = || {
        let slot = context.record().latest_slot + 1;
        Trigger::new(context, job, slot)
    };

    loop {
        context.record().last_runs.remove(job.name);
        if job.retries && next().fire(context).await {
            Trigger { is_endless: true, ..next() }.fire(context).await;
        } else if !job.retries {
            let trigger = Trigger { fails: context.one_in(2), overdue_after_s: context.below(2), ..next() };
            if trigger.fire(context).await {
                let last =
                    LastRun::Ended { has_failed: trigger.fails, is_overdue: trigger.overdue_after_s > 0 };
                context.record().last_runs.insert(job.name, last);
                return;
            }
        }
        context.pause(500).await;
    }
}

impl Trigger {
    fn new(context: &Context, job: &'static Job, slot: i64) -> Trigger {
        let mut record = context.record();
        record.latest_slot = record.latest_slot.max(slot);
        Trigger { job, slot, overdue_after_s: 0, fails: false, is_endless: false }
    }

    /// Runs the job if its slot is due. Returns true if it has run here and its result is recorded.
    async fn fire(self, context: &Context) -> bool {
        let result = if context.one_in(2) {
            self.fire_in_library(context).await
        } else {
            self.fire_at_service(context).await
        };
        context.expect("a job", result).unwrap_or(false)
    }

    async fn fire_in_library(self, context: &Context) -> Result<bool, Error> {
        let work = Work::new(context);
        let once = context.client.lock(self.job.name).ttl(context.ttl()).once_for(self.slot).wait(LOCK_WAIT);
        let once = once.overdue_after(Duration::from_secs(self.overdue_after_s));
        let once = if self.job.retries { once.retry() } else { once };
        let Start::Started(started) = once.start().await? else { return Ok(false) };

        self.work(context, &started, work, started.record().attempt).await;
        started.record_exit_code(self.fails.into()).await?;
        started.release().await.map(|()| true)
    }

    async fn fire_at_service(self, context: &Context) -> Result<bool, Error> {
        let name = self.job.name.to_owned();
        let trigger = Some(JobTrigger {
            unix_ms: unix_ms(),
            slot: Some(self.slot),
            retry: self.job.retries,
            overdue_after_s: Some(self.overdue_after_s as i64),
            ..JobTrigger::default()
        });

        let request = CheckJobRequest { name: name.clone(), trigger: trigger.clone() };
        let checked = call(context, request, |mut jobs, request| async move { jobs.check(request).await });
        if checked.await.is_none_or(|checked| checked.outcome() == Outcome::Done) {
            return Ok(false);
        }

        let work = Work::new(context);
        let lock = context.client.lock(&name).ttl(context.ttl());
        let Some(locked) = lock.acquire_within(LOCK_WAIT).await? else { return Ok(false) };
        let token = locked.token();
        let host = instance_id(context.index);
        let request = StartJobRequest {
            name: name.clone(),
            trigger,
            token,
            host,
            pid: context.pid.into(),
            ..Default::default()
        };
        let started = call(context, request, |mut jobs, request| async move { jobs.start(request).await });
        let Some(run) = started.await.filter(|response| response.started).and_then(|response| response.run)
        else {
            return Ok(false);
        };

        self.work(context, &locked, work, run.attempt).await;
        let request = FinishJobRequest { name, token, exit_code: Some(self.fails.into()), error: None };
        let finished = call(context, request, |mut jobs, request| async move { jobs.finish(request).await });
        let is_recorded = finished.await.is_some();
        locked.release().await.map(|()| is_recorded)
    }

    async fn work(self, context: &Context, held: &Held, work: Work, attempt: i64) {
        let job = self.job.name;
        context.record().job_starts.push(JobStart { job, slot: self.slot, attempt });

        if self.is_endless {
            context.record().last_runs.insert(job, LastRun::Endless { pid: context.pid });
            work.run(context, held).await;
            context.record().last_runs.remove(job);
        } else {
            Work { duration: Some(context.up_to(400)), ..work }.run(context, held).await;
        }
    }
}

/// Sends a request to random members until one responds with success. Earlier attempts may still be
/// executed afterwards.
async fn call<Q: Clone, T, A>(
    context: &Context,
    request: Q,
    send: impl Fn(JobsClient<Channel>, Q) -> A,
) -> Option<T>
where
    A: Future<Output = Result<Response<T>, Status>>,
{
    for _ in 0..CALL_ATTEMPTS {
        let Some(channel) = context.channel().await else { continue };
        let response = send(JobsClient::new(channel), request.clone());
        if let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, response).await {
            return Some(response.into_inner());
        }
    }
    None
}

fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}
