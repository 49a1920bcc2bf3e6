//! No lease ends early from its holder's point of view. The holder counts the TTL that it received,
//! from the time at which it sent the request for the grant or the last acknowledged renewal.
//! Revoked leases are exempt.

use std::collections::BTreeMap;

use tenure_harness::history::{Moment, Operation, Request, Response};

use super::{CheckContext, Invariant};
use crate::history::History;

pub struct NoEarlyExpiry;

/// Returns the time at which each lease's keys were deleted: when the first member applied the
/// deletion.
pub fn lease_end_times(history: &History) -> BTreeMap<i64, Moment> {
    let mut lease_by_key = BTreeMap::new();
    let mut ends = BTreeMap::new();

    for (_, commit) in history.revisions() {
        for event in &commit.events {
            let previous_lease = lease_by_key.insert(&event.kv.key, event.kv.lease).unwrap_or(0);
            if event.record_id.tombstone && previous_lease != 0 {
                ends.entry(previous_lease).or_insert(commit.applied_at);
            }
        }
    }
    ends
}

impl Invariant for NoEarlyExpiry {
    fn name(&self) -> &'static str {
        "no lease expires early"
    }

    /// Checks that each lease outlasted every confirmed TTL, counted from the time of the request,
    /// unless a client tried to revoke it.
    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let ends = lease_end_times(context.history);
        context.journal.recorder.read(|operations| {
            let revoked = |lease: i64| {
                operations.iter().any(|operation| operation.request == Request::Revoke { lease })
            };

            for operation in operations {
                let Some((lease, ttl_s)) = confirmed_ttl(operation) else { continue };
                // `NoLateAcknowledgement` checks the requests that were sent after the lease ended.
                let Some(end) = ends.get(&lease).filter(|end| **end > operation.sent_at) else { continue };
                let due_ms = operation.sent_at.ms + ttl_s.unsigned_abs() * 1_000;
                if end.ms < due_ms && !revoked(lease) {
                    return Err(format!(
                        "{operation}; but the lease expired at {} ms, before {due_ms} ms",
                        end.ms
                    ));
                }
            }
            Ok(())
        })
    }
}

/// Returns the lease id and the TTL in seconds if the operation is a successful grant or renewal.
pub fn confirmed_ttl(operation: &Operation) -> Option<(i64, i64)> {
    match (&operation.request, operation.response()?) {
        (_, Response::Granted { lease, ttl_s }) => Some((*lease, *ttl_s)),
        (Request::Renew { lease }, Response::Renewed { ttl_s }) if *ttl_s > 0 => Some((*lease, *ttl_s)),
        _ => None,
    }
}
