//! Deletes the record of a job that is no longer scheduled.

use tenure_proto::job::Record;
use tenure_proto::tenure::v1::retire_response::Outcome;

use crate::lock::keys::{Keys, ORIGINAL, UPGRADED};
use crate::reads::{Freshness, Reads};
use crate::step::Step;
use crate::{Error, Primitives, check};

/// Deletes a job's record, unless its lock is held. Refuses to delete a value that is not a record.
pub async fn retire(primitives: &impl Primitives, name: &str) -> Result<Outcome, Error> {
    check::name("job", name)?;
    let mut found = Reads::default().key(Record::key(name)).run(primitives, Freshness::Linearizable).await?;
    let Some(kv) = found.take_one() else { return Ok(Outcome::NotFound) };
    Record::decode(name, &kv.value)?;

    let mut step = Step::default();
    for upgraded in [ORIGINAL, UPGRADED] {
        let (from, to) = Keys::new(name).holders(upgraded);
        step.require_empty(from, to);
    }
    step.delete(kv.key);
    Ok(if primitives.txn(step.into_txn()).await?.succeeded { Outcome::Retired } else { Outcome::InUse })
}
