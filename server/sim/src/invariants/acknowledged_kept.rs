//! Acknowledged changes happened exactly once, at the reported revision. Refused ones did not
//! happen. No change happened without a request.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Invariant, Scene};
use crate::journal::{Ask, Exchange, Told};

pub struct AcknowledgedKept;

impl Invariant for AcknowledgedKept {
    fn law(&self) -> &'static str {
        "acknowledged writes are durable"
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        let mut puts: BTreeMap<Bytes, Vec<i64>> = BTreeMap::new();
        for (revision, commit) in context.truth.revisions() {
            for event in commit.events.iter().filter(|event| !event.place.tombstone) {
                puts.entry(event.kv.value.clone()).or_default().push(revision);
            }
        }

        // Each request removes its own put, so any that remain had no request.
        context.journal.read(0, |exchanges| {
            exchanges.iter().try_for_each(|exchange| check(context, &mut puts, exchange))
        })?;

        match puts.first_key_value() {
            None => Ok(()),
            Some((value, revisions)) => {
                Err(format!("{value:?} was put at revisions {revisions:?} without a request"))
            }
        }
    }
}

fn check(
    context: &Scene<'_>,
    puts: &mut BTreeMap<Bytes, Vec<i64>>,
    exchange: &Exchange,
) -> Result<(), String> {
    let reply = exchange.told.as_ref().map(|(_, reply)| reply);
    match &exchange.ask {
        Ask::Put { value, .. } | Ask::Swap { value, .. } => {
            let revisions = puts.remove(value).unwrap_or_default();
            let consistent = match reply {
                Some(Told::Put { at: revision } | Told::Swapped { at: revision, done: true, .. }) => {
                    revisions == [*revision]
                }
                Some(Told::Refused(_) | Told::Swapped { done: false, .. }) => revisions.is_empty(),
                _ => revisions.len() <= 1,
            };
            if consistent {
                Ok(())
            } else {
                Err(format!("{exchange}; but it was applied at revisions {revisions:?}"))
            }
        }
        Ask::Delete { key } => {
            let Some(Told::Deleted { at: revision, count: 1 }) = reply else { return Ok(()) };
            let deleted = context.truth.at(*revision).is_some_and(|commit| {
                commit.events.iter().any(|event| event.place.tombstone && event.kv.key == *key)
            });
            if deleted { Ok(()) } else { Err(format!("{exchange}; but the key was not deleted")) }
        }
        _ => Ok(()),
    }
}
