//! Remembers for a day that a service has lost an instance through an orderly stop, so that the service
//! can be reported if it has no other.
//!
//! The instance that left service last decides. Its own drain or deregistration writes the service's
//! record, whereas an operator's action or finished work deletes it.

use tenure_proto::tenure::v1::InstanceRecord;

use super::instance::first_pass_unix_ms;
use super::{Registry, keys};
use crate::level;
use crate::primitives::{Failure, Primitives, shared_timer_lease};
use crate::reads::{Freshness, Reads};
use crate::step::Step;

/// Time for which a stop is reported, in seconds.
pub const STOP_RETENTION_S: i64 = 86_400;
/// Number of records beyond which no further service's stop is remembered.
pub const STOPS_MAX: usize = 10_000;
/// The stops of one such period share a lease.
const PERIOD_S: i64 = 3_600;

/// Returns whether an instance has worked, and is neither drained nor in maintenance.
pub(super) fn is_in_service(record: &InstanceRecord) -> bool {
    first_pass_unix_ms(record).is_some() && record.drain.is_none() && !record.maintenance
}

impl<P: Primitives> Registry<P> {
    /// Adds the consequence of an instance's leaving service to `step`. After [`Failure::LeaseUnknown`],
    /// the caller must retry.
    pub(super) async fn record_stop(
        &self,
        step: &mut Step,
        service: &str,
        is_intended: bool,
    ) -> Result<(), Failure> {
        let key = keys::stop(service);
        if is_intended {
            step.delete(key);
            return Ok(());
        }
        if self.primitives.feature_level() < level::STOPS {
            return Ok(());
        }

        let reads = Reads::default().key(key.clone()).count(keys::all_stops());
        let mut found = reads.run(&self.primitives, Freshness::Serializable).await?;
        if found.counts.last().is_some_and(|count| *count >= STOPS_MAX) && found.take_one().is_none() {
            return Ok(());
        }

        let now_unix_ms = self.now_unix_ms();
        let parts: [&[u8]; 2] = [&keys::all_stops().0, &(now_unix_ms / (PERIOD_S * 1_000)).to_be_bytes()];
        let lease = shared_timer_lease(&self.primitives, &parts, STOP_RETENTION_S + PERIOD_S).await?;
        step.put_bytes(key, now_unix_ms.to_string().into(), lease);
        Ok(())
    }
}
