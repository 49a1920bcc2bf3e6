//! A request sent after the end of a lease never returns that the lease still exists.

use super::no_early_expiry::{ends, promised};
use super::{Invariant, Scene};
use crate::journal::{Ask, Told};

pub struct NoLateAcknowledgement;

impl Invariant for NoLateAcknowledgement {
    fn law(&self) -> &'static str {
        "no lease is renewed after it expired"
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        let ends = ends(context.truth);
        context.journal.read(0, |exchanges| {
            for exchange in exchanges {
                let reported_alive = match (&exchange.ask, exchange.told.as_ref().map(|(_, reply)| reply)) {
                    (Ask::Left { lease }, Some(Told::Left { granted_s: Some(_), .. })) => Some(*lease),
                    _ => promised(exchange).map(|(lease, _)| lease),
                };

                let end = reported_alive.and_then(|lease| ends.get(&lease));
                if let Some(end) = end.filter(|end| **end < exchange.asked) {
                    return Err(format!("{exchange}; but the lease had ended at {} ms", end.ms));
                }
            }
            Ok(())
        })
    }
}
