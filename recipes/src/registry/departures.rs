//! Remembers the instances that left by failure. Their records soon expire, and a dead service would
//! then look like one that was stopped on purpose.
//!
//! The key only feeds the list of problems, so it is written without a compare: simultaneous
//! departures may overwrite each other's entries, but never conflict.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::service_losses::Loss;
use tenure_proto::tenure::v1::{InstanceRecord, ServiceLosses};

use super::Registry;
use super::hosts::host_names;
use super::transition::{Freshness, Transition, read};
use crate::primitives::{Failure, Primitives, grant_timer_lease};
use crate::problems::LOSS_RETENTION_S;

/// Number of losses that a service remembers.
const LOSSES_MAX: usize = 16;
/// The services whose latest losses fall into one such period share a lease.
const PERIOD_S: i64 = 3_600;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    Failed,
    Stopped,
}

pub(super) fn decode(kv: &KeyValue) -> ServiceLosses {
    ServiceLosses::decode(kv.value.clone()).unwrap_or_default()
}

/// Adds the write of a service's losses, or the key's deletion if none is left.
pub(super) fn store(transition: Transition, kv: &KeyValue, value: &ServiceLosses) -> Transition {
    if value.losses.is_empty() {
        transition.delete(&kv.key)
    } else {
        transition.put(&kv.key, value, kv.lease)
    }
}

/// Returns the number of the period of a service's latest loss.
fn period(value: &ServiceLosses) -> i64 {
    value.losses.last().map_or(0, |loss| loss.unix_ms / (PERIOD_S * 1_000))
}

impl<P: Primitives> Registry<P> {
    /// Adds the departure of `records`, which the caller has just read, to a transition. If that
    /// fails with [`Failure::LeaseUnknown`], the caller must retry.
    pub(super) async fn record_departures(
        &self,
        transition: Transition,
        service: &str,
        records: &[&InstanceRecord],
        departure: Departure,
    ) -> Result<Transition, Failure> {
        if !self.primitives.remembers_losses() {
            return Ok(transition);
        }
        let key = self.keys.losses(service);
        let found = read(&self.primitives, std::slice::from_ref(&key), Freshness::Serializable).await?;
        let stored = found.kvs.into_iter().flatten().next();
        let before = stored.as_ref().map(decode).unwrap_or_default();

        let mut value = ServiceLosses { stopped: !records.is_empty() || before.stopped, ..before.clone() };
        for record in records {
            let Some(registration) = &record.registration else { continue };
            let hosts = host_names(registration);
            value.losses.retain(|loss| loss.id != registration.id);
            if departure == Departure::Failed && record.drain.is_none() && !record.maintenance {
                value.losses.push(Loss { id: registration.id.clone(), hosts, unix_ms: self.now_unix_ms() });
                value.stopped = false;
            } else if departure == Departure::Stopped {
                // The host has returned since its losses, or an operator knows of them.
                value.losses.retain(|loss| loss.hosts.first() != hosts.first());
            }
        }
        value.losses.drain(..value.losses.len().saturating_sub(LOSSES_MAX));

        match stored {
            None if value.losses.is_empty() => Ok(transition),
            Some(_) if value == before => Ok(transition),
            // Only a new loss extends the retention.
            Some(kv) if value.stopped || period(&value) == period(&before) => {
                Ok(store(transition, &kv, &value))
            }
            _ => Ok(transition.put(&key, &value, self.lease_for_losses(period(&value)).await?)),
        }
    }

    /// Returns the lease of a period, which outlasts the retention of all its losses.
    async fn lease_for_losses(&self, period: i64) -> Result<i64, Failure> {
        let (prefix, _) = self.keys.all_losses();
        let parts: [&[u8]; 2] = [&prefix, &period.to_be_bytes()];

        match grant_timer_lease(&self.primitives, &parts, LOSS_RETENTION_S + PERIOD_S).await {
            (lease, Ok(_) | Err(Failure::LeaseExists)) => Ok(lease),
            (_, Err(failure)) => Err(failure),
        }
    }
}
