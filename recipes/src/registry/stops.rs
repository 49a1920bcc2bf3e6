//! Remembers for a day that a service has lost an instance through an orderly stop, so that the service
//! can be reported if it has no other.
//!
//! The instance that left service last decides. Its own drain or deregistration writes the service's
//! record, whereas an operator's action or finished work deletes it. The kept drain of a host only
//! postpones the stop, because the operator expects the host's services back when that drain ends.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::InstanceRecord;

use super::instance::first_pass_unix_ms;
use super::{Registry, keys};
use crate::level;
use crate::primitives::{Failure, Primitives, shared_timer_lease};
use crate::reads::{Freshness, Reads, range_request};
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

/// Returns the value of a stop that waits for the end of a host's drain.
fn postponed(host: &str) -> String {
    format!("drained {host}")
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
        if is_intended {
            step.delete(keys::stop(service));
            return Ok(());
        }
        self.put_stop(step, service, self.now_unix_ms().to_string()).await
    }

    /// Does [`Registry::record_stop`] for an instance that the kept drain of `host` takes out.
    pub(super) async fn postpone_stop(
        &self,
        step: &mut Step,
        service: &str,
        host: &str,
    ) -> Result<(), Failure> {
        self.put_stop(step, service, postponed(host)).await
    }

    /// Lets the stops that the drain of `host` has postponed count from now. An empty `service` selects all.
    pub(super) async fn resume_stops(&self, host: &str, service: &str) -> Result<(), Failure> {
        let request = match service {
            "" => range_request(keys::all_stops()),
            service => RangeRequest { key: keys::stop(service).into(), ..RangeRequest::default() },
        };
        let stops = self.primitives.range(request).await?.kvs;

        for stop in stops.iter().filter(|stop| stop.value == postponed(host)) {
            // A conflict means that a later end has replaced this one.
            let mut step = Step::default();
            step.require_as_read(stop.key.to_vec(), Some(stop));
            step.put_bytes(
                stop.key.to_vec(),
                self.now_unix_ms().to_string().into(),
                self.stop_lease().await?,
            );
            step.commit(&self.primitives).await?;
        }
        Ok(())
    }

    async fn put_stop(&self, step: &mut Step, service: &str, value: String) -> Result<(), Failure> {
        if self.primitives.feature_level() < level::STOPS {
            return Ok(());
        }

        let key = keys::stop(service);
        let reads = Reads::default().key(key.clone()).count(keys::all_stops());
        let mut found = reads.run(&self.primitives, Freshness::Serializable).await?;
        if found.counts.last().is_some_and(|count| *count >= STOPS_MAX) && found.take_one().is_none() {
            return Ok(());
        }
        step.put_bytes(key, value.into(), self.stop_lease().await?);
        Ok(())
    }

    async fn stop_lease(&self) -> Result<i64, Failure> {
        let period = self.now_unix_ms() / (PERIOD_S * 1_000);
        let parts: [&[u8]; 2] = [&keys::all_stops().0, &period.to_be_bytes()];
        shared_timer_lease(&self.primitives, &parts, STOP_RETENTION_S + PERIOD_S).await
    }
}
