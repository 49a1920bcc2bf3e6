//! Deletes the record and the schedule of a job that is no longer scheduled.

use tenure_proto::job::Record;
use tenure_proto::tenure::v1::retire_response::Outcome;

use super::stored::{runner_keys, schedule_key};
use crate::lock::keys::{Keys, ORIGINAL, UPGRADED};
use crate::reads::{Freshness, Reads};
use crate::step::Step;
use crate::{Error, Primitives, check};

/// Deletes a job, unless its lock is held or a runner waits. Refuses to delete a value that is not a record.
pub async fn retire(primitives: &impl Primitives, name: &str) -> Result<Outcome, Error> {
    check::name("job", name)?;
    let reads = Reads::default().key(Record::key(name)).key(schedule_key(name));
    let mut found = reads.run(primitives, Freshness::Linearizable).await?;
    match (found.take_one(), found.take_one()) {
        (None, None) => return Ok(Outcome::NotFound),
        (Some(kv), _) => drop(Record::decode(name, &kv.value)?),
        (None, Some(_)) => {}
    }

    let mut step = Step::default();
    let (from, to) = runner_keys(name);
    step.require_empty(from, to);
    for upgraded in [ORIGINAL, UPGRADED] {
        let (from, to) = Keys::new(name).holders(upgraded);
        step.require_empty(from, to);
    }
    step.delete(Record::key(name));
    step.delete(schedule_key(name));
    Ok(if primitives.txn(step.into_txn()).await?.succeeded { Outcome::Retired } else { Outcome::InUse })
}
