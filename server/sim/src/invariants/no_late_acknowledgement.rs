//! A request sent after the end of a lease never returns that the lease still exists.

use tenure_harness::history::{Operation, Request, Response};

use super::no_early_expiry::{confirmed_ttl, lease_end_times};
use super::{CheckContext, Invariant};

pub struct NoLateAcknowledgement;

impl Invariant for NoLateAcknowledgement {
    fn name(&self) -> &'static str {
        "no lease is renewed after it expired"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let ends = lease_end_times(context.history);
        context.journal.recorder.read(|operations| {
            for operation in operations {
                let end = lease_reported_alive(operation).and_then(|lease| ends.get(&lease));
                if let Some(end) = end.filter(|end| **end < operation.sent_at) {
                    return Err(format!("{operation}; but the lease had ended at {} ms", end.ms));
                }
            }
            Ok(())
        })
    }
}

/// Returns the lease whose existence the response confirms, if any.
fn lease_reported_alive(operation: &Operation) -> Option<i64> {
    match (&operation.request, operation.response()?) {
        (Request::TimeToLive { lease }, Response::TimeToLive { exists: true }) => Some(*lease),
        _ => confirmed_ttl(operation).map(|(lease, _)| lease),
    }
}
