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
use crate::primitives::{Failure, Primitives};
use crate::problems::LOSS_RETENTION_S;

/// Number of losses that a service remembers.
const LOSSES_MAX: usize = 16;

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

impl<P: Primitives> Registry<P> {
    /// Adds the departure of `records`, which the caller has just read, to a transition. Also returns
    /// the lease if one was granted; the caller discards it after a conflict.
    pub(super) async fn record_departures(
        &self,
        transition: Transition,
        service: &str,
        records: &[&InstanceRecord],
        departure: Departure,
    ) -> Result<(Transition, Option<i64>), Failure> {
        if !self.primitives.remembers_losses() {
            return Ok((transition, None));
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
            None if value.losses.is_empty() => Ok((transition, None)),
            Some(_) if value == before => Ok((transition, None)),
            // Only a new loss extends the lease.
            Some(kv) if value.stopped || self.primitives.keep_alive(kv.lease).await?.is_some() => {
                Ok((store(transition, &kv, &value), None))
            }
            _ => {
                let (lease, _) = self.grant_lease(LOSS_RETENTION_S).await?;
                Ok((transition.put(&key, &value, lease), Some(lease)))
            }
        }
    }
}
