//! A request sent after the end of a lease never returns that the lease still exists.

use super::no_early_expiry::{confirmed_ttl, lease_end_times};
use super::{CheckContext, Invariant};
use crate::journal::{ClientRequest, Reply};

pub struct NoLateAcknowledgement;

impl Invariant for NoLateAcknowledgement {
    fn name(&self) -> &'static str {
        "no lease is renewed after it expired"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let ends = lease_end_times(context.history);
        context.journal.read(0, |exchanges| {
            for exchange in exchanges {
                let reported_alive =
                    match (&exchange.request, exchange.reply.as_ref().map(|(_, reply)| reply)) {
                        (
                            ClientRequest::TimeToLive { lease },
                            Some(Reply::TimeToLive { granted_s: Some(_), .. }),
                        ) => Some(*lease),
                        _ => confirmed_ttl(exchange).map(|(lease, _)| lease),
                    };

                let end = reported_alive.and_then(|lease| ends.get(&lease));
                if let Some(end) = end.filter(|end| **end < exchange.sent) {
                    return Err(format!("{exchange}; but the lease had ended at {} ms", end.ms));
                }
            }
            Ok(())
        })
    }
}
