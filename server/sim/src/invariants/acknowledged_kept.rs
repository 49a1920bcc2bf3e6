//! Acknowledged changes happened exactly once, at the reported revision. Refused ones did not
//! happen. No change happened without a request.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CheckContext, Invariant};
use crate::journal::{ClientRequest, Exchange, Reply};

pub struct AcknowledgedKept;

impl Invariant for AcknowledgedKept {
    fn name(&self) -> &'static str {
        "acknowledged writes are durable"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        // Clients write unique values, so a value identifies the request that put it.
        let mut puts: BTreeMap<Bytes, Vec<i64>> = BTreeMap::new();
        for (revision, commit) in context.history.revisions() {
            for event in commit.events.iter().filter(|event| !event.record_id.tombstone) {
                puts.entry(event.kv.value.clone()).or_default().push(revision);
            }
        }

        // Each request removes its own put, so any that remain had no request.
        context.journal.read(|exchanges| {
            exchanges.iter().try_for_each(|exchange| check_write(context, &mut puts, exchange))
        })?;

        match puts.first_key_value() {
            None => Ok(()),
            Some((value, revisions)) => {
                Err(format!("{value:?} was put at revisions {revisions:?} without a request"))
            }
        }
    }
}

/// Checks a write's response against the history. `puts` maps each value to the revisions at which
/// it was written. Removes this request's value from `puts`.
fn check_write(
    context: &CheckContext<'_>,
    puts: &mut BTreeMap<Bytes, Vec<i64>>,
    exchange: &Exchange,
) -> Result<(), String> {
    let reply = exchange.reply.as_ref().map(|(_, reply)| reply);
    match &exchange.request {
        ClientRequest::Put { value, .. } | ClientRequest::Swap { value, .. } => {
            let revisions = puts.remove(value).unwrap_or_default();
            let consistent = match reply {
                Some(Reply::Put { revision } | Reply::Swapped { revision, succeeded: true, .. }) => {
                    revisions == [*revision]
                }
                Some(Reply::Refused(_) | Reply::Swapped { succeeded: false, .. }) => revisions.is_empty(),
                // A request with an unknown result may or may not have been applied.
                _ => revisions.len() <= 1,
            };

            if consistent {
                Ok(())
            } else {
                Err(format!("{exchange}; but it was applied at revisions {revisions:?}"))
            }
        }
        ClientRequest::Delete { key } => {
            let Some(Reply::Deleted { revision, count: 1 }) = reply else { return Ok(()) };
            let deleted = context.history.at(*revision).is_some_and(|commit| {
                commit.events.iter().any(|event| event.record_id.tombstone && event.kv.key == *key)
            });
            if deleted { Ok(()) } else { Err(format!("{exchange}; but the key was not deleted")) }
        }
        _ => Ok(()),
    }
}
