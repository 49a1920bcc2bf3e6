//! A job's slot starts at most once. With retries, each attempt does, and none follows a success or a
//! later slot. Each slot of a schedule has either a run or a place in one gap.

use std::collections::BTreeSet;

use tenure_proto::job::{Record, RunState};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{JobGap, JobScheduleRecord};

use super::replay::{Change, INTERNAL, Replay, below, decode};
use super::{CheckContext, Invariant};
use crate::applications::{JOBS, SCHEDULED, SLOT_S};

#[derive(Default)]
pub struct Slots {
    replay: Replay,
    /// Job, slot and attempt.
    started: BTreeSet<(&'static str, i64, i64)>,
}

impl Invariant for Slots {
    fn name(&self) -> &'static str {
        "a slot starts at most once"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for start in &context.applications.job_starts[self.started.len()..] {
            let retries = JOBS.iter().any(|job| job.name == start.job && job.retries);
            if !self.started.insert((start.job, start.slot, if retries { start.attempt } else { 1 })) {
                return Err(format!("{start:?} repeats an earlier start"));
            }
        }
        self.replay.advance(context.history, |change| check_records(change).and(check_schedule(change)))
    }
}

fn check_records(change: &Change<'_>) -> Result<(), String> {
    for (key, kv) in below(&change.puts, "once/") {
        let Some(last) = change.before.get(key).map(run) else { continue };
        let run = run(kv);
        if run.slot < last.slot || (run.slot == last.slot && last.state == RunState::Succeeded) {
            return Err(format!("{run:?} replaced {last:?}"));
        }
    }
    Ok(())
}

/// Checks that the slots which a revision settles are those of its gap, followed by that of its run.
fn check_schedule(change: &Change<'_>) -> Result<(), String> {
    let settled = schedules(change).map(|[before, after]| before.settled + 1..=after.settled);
    let settled: Vec<i64> = settled.into_iter().flatten().filter(|time| time % SLOT_S == 0).collect();

    let in_gap =
        new_gap(change).into_iter().flat_map(|gap| (gap.first_slot..=gap.last_slot).step_by(SLOT_S as usize));
    let started =
        change.puts.get(&Record::key(SCHEDULED)).map(run).filter(|run| run.state == RunState::Started);
    let told: Vec<i64> = in_gap.chain(started.map(|run| run.slot)).collect();
    if told == settled {
        Ok(())
    } else {
        Err(format!("the slots {settled:?} were settled, but {told:?} recorded"))
    }
}

/// Returns the gap that a revision records.
pub fn new_gap(change: &Change<'_>) -> Option<JobGap> {
    schedules(change).and_then(|[before, after]| after.gap.filter(|gap| before.gap != Some(*gap)))
}

/// Returns the schedule before and after a revision that changes it.
fn schedules(change: &Change<'_>) -> Option<[JobScheduleRecord; 2]> {
    let key = format!("{INTERNAL}job/{SCHEDULED}/schedule");
    Some([change.before.get(&key)?, change.puts.get(&key)?].map(decode))
}

pub fn run(kv: &KeyValue) -> Record {
    Record::decode("a job", &kv.value).unwrap_or_else(|refusal| panic!("{kv:?}: {refusal:?}"))
}
