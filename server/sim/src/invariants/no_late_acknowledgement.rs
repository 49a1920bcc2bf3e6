//! A request sent after the end of a lease never returns that the lease still exists.

use super::no_early_expiry::{confirmed_ttl, lease_end_times};
use super::{CheckContext, Invariant};
use crate::journal::{ClientRequest, Exchange, Reply};

pub struct NoLateAcknowledgement;

impl Invariant for NoLateAcknowledgement {
    fn name(&self) -> &'static str {
        "no lease is renewed after it expired"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let ends = lease_end_times(context.history);
        context.journal.read(|exchanges| {
            for exchange in exchanges {
                let end = lease_reported_alive(exchange).and_then(|lease| ends.get(&lease));
                if let Some(end) = end.filter(|end| **end < exchange.sent) {
                    return Err(format!("{exchange}; but the lease had ended at {} ms", end.ms));
                }
            }
            Ok(())
        })
    }
}

/// Returns the lease whose existence the response confirms, if any.
fn lease_reported_alive(exchange: &Exchange) -> Option<i64> {
    let (_, reply) = exchange.reply.as_ref()?;
    match (&exchange.request, reply) {
        (ClientRequest::TimeToLive { lease }, Reply::TimeToLive { granted_s: Some(_), .. }) => Some(*lease),
        _ => confirmed_ttl(exchange).map(|(lease, _)| lease),
    }
}
