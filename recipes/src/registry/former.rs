//! Remembers a service for a week after its last instance has gone, so that it keeps its DNS name.
//!
//! The record holds the revision since which the service has been known. It has a lease only while the
//! service is absent, so that a service which returns keeps that revision.

use tenure_proto::mvccpb::KeyValue;

use super::{Registry, keys};
use crate::level;
use crate::primitives::{Failure, NO_LEASE, Primitives, shared_timer_lease};
use crate::reads::{Freshness, Reads};
use crate::step::Step;

/// Time for which a service or an election keeps its DNS name after it has gone, in seconds.
pub const NAME_RETENTION_S: i64 = 7 * 86_400;
/// The services that go within one such period share a lease.
const PERIOD_S: i64 = 3_600;
/// Number of records beyond which no further service is remembered.
const RECORDS_MAX: usize = 20_000;

/// Returns the revision since which a service has been known, from its policy's key and its record.
pub fn seniority(policy: Option<&KeyValue>, record: Option<&KeyValue>) -> Option<i64> {
    let recorded = record.and_then(|kv| str::from_utf8(&kv.value).ok()?.parse().ok());
    recorded.or(policy.map(|kv| kv.create_revision))
}

/// Adds the change that keeps the record, if there is one, to a step that creates the policy's key.
pub(super) fn keep(step: &mut Step, service: &str) {
    let mut nested = Step::default();
    nested.require_present(keys::former(service));
    nested.attach(keys::former(service), NO_LEASE);
    step.nest(nested);
}

impl<P: Primitives> Registry<P> {
    /// Adds the record of a service to a step that deletes `policy`, the key of its policy.
    pub(super) async fn record_former(
        &self,
        step: &mut Step,
        service: &str,
        policy: &KeyValue,
    ) -> Result<(), Failure> {
        if self.primitives.feature_level() < level::FORMER_SERVICES {
            return Ok(());
        }

        let key = keys::former(service);
        let reads = Reads::default().key(key.clone()).count(keys::all_former());
        let mut found = reads.run(&self.primitives, Freshness::AtLeast(policy.mod_revision)).await?;
        let is_full = found.counts.last().is_some_and(|count| *count >= RECORDS_MAX);
        let record = found.take_one();
        if record.is_none() && is_full {
            return Ok(());
        }

        let period = self.now_unix_ms() / (PERIOD_S * 1_000);
        let parts: [&[u8]; 2] = [&keys::all_former().0, &period.to_be_bytes()];
        let lease = shared_timer_lease(&self.primitives, &parts, NAME_RETENTION_S + PERIOD_S).await?;

        let since = seniority(Some(policy), record.as_ref()).unwrap_or_default();
        step.put_bytes(key, since.to_string().into(), lease);
        Ok(())
    }
}
