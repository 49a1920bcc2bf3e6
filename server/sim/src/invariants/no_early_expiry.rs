//! No lease ends early from its holder's point of view. The holder counts the TTL that it received,
//! from the time at which it sent the request for the grant or the last acknowledged renewal.
//! Revoked leases are exempt.

use std::collections::BTreeMap;

use super::{CheckContext, Invariant};
use crate::history::{History, State};
use crate::journal::{ClientRequest, Exchange, Reply};

pub struct NoEarlyExpiry;

/// Returns the time at which each lease's keys were deleted: when the first member applied the
/// deletion.
pub fn lease_end_times(history: &History) -> BTreeMap<i64, crate::journal::Moment> {
    let mut state = State::new();
    let mut ends = BTreeMap::new();

    for (_, commit) in history.revisions() {
        for event in commit.events.iter().filter(|event| event.record_id.tombstone) {
            if let Some(entry) = state.get(&event.kv.key).filter(|entry| entry.lease != 0) {
                ends.entry(entry.lease).or_insert(commit.applied_at);
            }
        }
        commit.apply(&mut state);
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
        context.journal.read(|exchanges| {
            let revoked = |lease: i64| {
                exchanges.iter().any(|exchange| exchange.request == ClientRequest::Revoke { lease })
            };

            for exchange in exchanges {
                let Some((lease, ttl_s)) = confirmed_ttl(exchange) else { continue };
                // `NoLateAcknowledgement` checks the requests that were sent after the lease ended.
                let Some(end) = ends.get(&lease).filter(|end| **end > exchange.sent) else { continue };
                let due_ms = exchange.sent.ms + ttl_s.unsigned_abs() * 1_000;
                if end.ms < due_ms && !revoked(lease) {
                    return Err(format!(
                        "{exchange}; but the lease expired at {} ms, before {due_ms} ms",
                        end.ms
                    ));
                }
            }
            Ok(())
        })
    }
}

/// Returns the lease id and the TTL in seconds if the exchange is a successful grant or renewal.
pub fn confirmed_ttl(exchange: &Exchange) -> Option<(i64, i64)> {
    match (&exchange.request, &exchange.reply.as_ref()?.1) {
        (ClientRequest::Grant { .. }, Reply::Granted { lease, ttl_s, .. }) => Some((*lease, *ttl_s)),
        (ClientRequest::Renew { lease }, Reply::Renewed { ttl_s }) if *ttl_s > 0 => Some((*lease, *ttl_s)),
        _ => None,
    }
}
