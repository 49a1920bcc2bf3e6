//! Reads a job's record and its schedule at one revision, and writes them back if neither has changed.

use tenure_proto::job::Record;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::JobScheduleRecord;

use super::agenda::{Agenda, Cluster};
use super::calendar::Calendar;
use crate::key::ROOT;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;
use crate::step::Step;

/// First segment of the keys of schedules and runners.
pub(super) const KIND: &str = "job";
/// Maximum number of attempts of one call. Each failed attempt means that another client's succeeded.
pub(super) const ATTEMPTS_MAX: usize = 16;

pub(super) fn schedule_key(name: &str) -> Vec<u8> {
    ROOT.key(&[KIND, name, "schedule"])
}

pub(super) fn runner_keys(name: &str) -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND, name, "runner"])
}

/// A job as it was read, with the caller's changes.
pub(super) struct Job<'a> {
    pub name: &'a str,
    pub run: Option<Record>,
    pub agenda: Option<Agenda>,
    pub revision: i64,
    /// The revisions at which the record and the schedule were last written; 0 for a missing key.
    pub run_revision: i64,
    schedule_revision: i64,
    read_run: Option<Record>,
    read_schedule: Option<JobScheduleRecord>,
}

impl<'a> Job<'a> {
    /// Reads a job. `unix_ms` stands in for the time of a recovery that the store does not know.
    pub async fn read<P: Primitives>(
        primitives: &P,
        name: &'a str,
        freshness: Freshness,
        unix_ms: i64,
    ) -> Result<Job<'a>, Error> {
        crate::check::name("job", name)?;
        let reads = Reads::default().key(Record::key(name).into_bytes()).key(schedule_key(name));
        let mut found = reads.run(primitives, freshness).await?;
        let (run_kv, schedule_kv) = (found.take_one(), found.take_one());

        let run = run_kv.as_ref().map(|kv| Record::decode(name, &kv.value)).transpose()?;
        let schedule: Option<JobScheduleRecord> = schedule_kv.as_ref().map(decode).transpose()?;
        let recovered_unix_ms = primitives.recovered_unix_ms().unwrap_or(unix_ms);
        let cluster = Cluster { id: primitives.cluster_id(), recovered_unix_ms };
        let agenda = schedule.clone().map(|stored| {
            let schedule = stored.schedule.clone().unwrap_or_default();
            let calendar = Calendar::parse(&schedule.cron, &schedule.time_zone);
            calendar.map(|calendar| Agenda::load(stored, calendar, run.as_ref(), cluster))
        });

        let written = |kv: Option<KeyValue>| kv.map_or(0, |kv| kv.mod_revision);
        Ok(Job {
            name,
            agenda: agenda.transpose()?,
            revision: found.revision,
            run_revision: written(run_kv),
            schedule_revision: written(schedule_kv),
            read_run: run.clone(),
            read_schedule: schedule,
            run,
        })
    }

    /// Reads a job linearizably in order to change it. The gap of a recovery is stored first, so that
    /// the caller's change cannot replace it before the history has seen it.
    pub async fn read_to_change<P: Primitives>(
        primitives: &P,
        name: &'a str,
        unix_ms: i64,
    ) -> Result<Job<'a>, Error> {
        for _ in 0..ATTEMPTS_MAX {
            let job = Job::read(primitives, name, Freshness::Linearizable, unix_ms).await?;
            if job.read_schedule.as_ref().is_none_or(|stored| stored.cluster_id == primitives.cluster_id()) {
                return Ok(job);
            }
            job.write(primitives, Step::default()).await?;
        }
        Err(contention_error(name))
    }

    /// Writes what has changed, under the conditions of `step`. Returns false if a condition failed.
    pub async fn write<P: Primitives>(&self, primitives: &P, mut step: Step) -> Result<bool, Failure> {
        let run_key = Record::key(self.name).into_bytes();
        step.require_unchanged(run_key.clone(), self.run_revision);
        step.require_unchanged(schedule_key(self.name), self.schedule_revision);

        if let Some(run) = self.run.as_ref().filter(|run| self.read_run.as_ref() != Some(run)) {
            step.put_bytes(run_key, run.encode(), NO_LEASE);
        }
        let schedule = self.agenda.as_ref().map(|agenda| &agenda.stored);
        if let Some(schedule) = schedule.filter(|schedule| self.read_schedule.as_ref() != Some(schedule)) {
            step.put(schedule_key(self.name), schedule, NO_LEASE);
        }

        // An unknown outcome goes to the caller: an error of a further attempt would deny the write.
        Ok(step.changes_nothing() || primitives.txn(step.into_txn()).await?.succeeded)
    }

    /// Returns the number of the job's runners, at the revision of the job or a later one.
    pub async fn count_runners<P: Primitives>(&self, primitives: &P) -> Result<usize, Failure> {
        let reads = Reads::default().count(runner_keys(self.name));
        Ok(reads.run(primitives, Freshness::AtLeast(self.revision)).await?.counts[0])
    }
}

pub(super) fn contention_error(name: &str) -> Error {
    Failure::contended(format!("too many concurrent changes to the record of job {name:?}; retry")).into()
}
