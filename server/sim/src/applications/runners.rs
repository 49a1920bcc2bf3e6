//! Serves a job that has a slot every two seconds, and pauses it at times during the faults.

use tenure_client::{Error, RunnerEvent, Started};
use tenure_proto::tenure::v1::{InspectJobRequest, JobCondition, PauseJobRequest};

use super::context::Context;
use super::record::JobStart;
use super::work::Work;

pub const SCHEDULED: &str = "tick";
pub const SLOT_S: i64 = 2;

pub async fn run(context: Context) {
    let schedule =
        context.client.lock(SCHEDULED).ttl(context.ttl()).schedule(format!("*/{SLOT_S} * * * * *"));
    let Some(mut runner) = context.expect("a runner", schedule.runner()) else { return };
    loop {
        let work = Work::new(&context);
        let Some(event) = context.expect("a runner", runner.next().await) else { return };
        if let RunnerEvent::Started(started) = event {
            context.expect("a scheduled run", run_slot(&context, *started, work).await);
        }
    }
}

async fn run_slot(context: &Context, started: Started, work: Work) -> Result<(), Error> {
    let run = started.record();
    context.record().job_starts.push(JobStart { job: SCHEDULED, slot: run.slot, attempt: run.attempt });
    Work { duration: Some(context.up_to(300)), ..work }.run(context, &started).await;
    started.record_exit_code(0).await?;
    started.release().await
}

/// Pauses and resumes the job until the faults have ended, and then resumes it, because only unused offers
/// reveal a runner whose machine has vanished. A request may be refused, because an earlier one with a lost
/// response has changed the version.
pub async fn pause(context: Context) {
    let admin = context.client.admin();
    loop {
        context.pause(if context.is_calm() { 200 } else { 4_000 }).await;
        let Ok(job) = admin.inspect_job(InspectJobRequest { name: SCHEDULED.into() }).await else { continue };
        let condition =
            job.schedule.map(|status| JobCondition { version: status.version, ..Default::default() });
        let is_last = context.is_calm();
        let paused = context.one_in(4) && !is_last;
        let request = PauseJobRequest { name: SCHEDULED.into(), condition, paused, ..Default::default() };
        if admin.pause_job(request).await.is_ok() && is_last {
            return;
        }
    }
}
