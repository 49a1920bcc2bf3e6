//! No lease ends early from its holder's point of view. The holder counts the TTL that it received,
//! from the time at which it sent the request for the grant or the last acknowledged renewal.
//! Revoked leases are exempt.

use std::collections::BTreeMap;

use super::{Invariant, Scene};
use crate::journal::{Ask, Exchange, Told};
use crate::truth::{State, Truth};

pub struct NoEarlyExpiry;

/// Returns the time at which each lease's keys were deleted: when the first member applied the
/// deletion.
pub fn ends(truth: &Truth) -> BTreeMap<i64, crate::journal::Moment> {
    let mut state = State::new();
    let mut ends = BTreeMap::new();
    for (_, happened) in truth.revisions() {
        for event in happened.events.iter().filter(|event| event.place.tombstone) {
            if let Some(held) = state.get(&event.kv.key).filter(|held| held.lease != 0) {
                ends.entry(held.lease).or_insert(happened.seen);
            }
        }
        happened.apply(&mut state);
    }
    ends
}

impl Invariant for NoEarlyExpiry {
    fn law(&self) -> &'static str {
        "no lease ends early"
    }

    fn conclude(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        let ends = ends(scene.truth);
        scene.journal.read(0, |exchanges| {
            let revoked = |lease: i64| exchanges.iter().any(|exchange| exchange.ask == Ask::Revoke { lease });
            for exchange in exchanges {
                let Some((lease, ttl_s)) = promised(exchange) else { continue };
                let Some(end) = ends.get(&lease).filter(|end| **end > exchange.asked) else { continue };
                let due_ms = exchange.asked.ms + ttl_s.unsigned_abs() * 1_000;
                if end.ms < due_ms && !revoked(lease) {
                    return Err(format!("{exchange}; but it ended at {} ms, before {due_ms} ms", end.ms));
                }
            }
            Ok(())
        })
    }
}

/// Returns the lease and the TTL in seconds that its holder can rely on.
pub fn promised(exchange: &Exchange) -> Option<(i64, i64)> {
    match (&exchange.ask, &exchange.told.as_ref()?.1) {
        (Ask::Grant { .. }, Told::Granted { lease, ttl_s, .. }) => Some((*lease, *ttl_s)),
        (Ask::Renew { lease }, Told::Renewed { ttl_s }) if *ttl_s > 0 => Some((*lease, *ttl_s)),
        _ => None,
    }
}
