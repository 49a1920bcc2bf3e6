//! A job's slot starts at most once. With retries, each attempt does, and none follows a success or a
//! later slot.

use std::collections::BTreeSet;

use tenure_proto::job::{Record, RunState};
use tenure_proto::mvccpb::KeyValue;

use super::replay::{Change, Replay, below};
use super::{CheckContext, Invariant};
use crate::applications::JOBS;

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
        self.replay.advance(context.history, check_records)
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

pub fn run(kv: &KeyValue) -> Record {
    Record::decode("a job", &kv.value).unwrap_or_else(|refusal| panic!("{kv:?}: {refusal:?}"))
}
