//! The revision of a serving member never decreases, neither in its state nor in response headers,
//! even after restarts.

use std::collections::BTreeMap;

use super::{CheckContext, Invariant};

#[derive(Default)]
pub struct MonotonicRevisions {
    /// Highest revision of each member's state while it was serving.
    applied: BTreeMap<usize, i64>,
    /// Highest revision that each member has reported to a client.
    reported: BTreeMap<usize, i64>,
}

/// The start or the end of an exchange.
enum ExchangeEvent {
    Sent,
    Completed { revision: i64 },
}

impl Invariant for MonotonicRevisions {
    fn name(&self) -> &'static str {
        "revisions never decrease"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for probe in context.running().filter(|probe| probe.serving) {
            let revision = probe.handles.view.machine().revision().0;
            let highest = self.applied.entry(probe.member).or_insert(revision);
            if revision < *highest {
                return Err(format!(
                    "member {} serves revision {revision} after {highest}",
                    probe.member + 1
                ));
            }
            *highest = revision;
        }
        Ok(())
    }

    /// Checks that no response has a revision below one that the same member had reported before
    /// the request was sent.
    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        // Order the requests and responses by time. `number` is an index into `exchanges`.
        let exchanges = context.journal.exchanges();
        let mut timeline = Vec::new();
        for (number, exchange) in exchanges.iter().enumerate() {
            timeline.push((exchange.sent, number, ExchangeEvent::Sent));
            if let Some((moment, reply)) = &exchange.reply
                && let Some(revision) = reply.revision()
            {
                timeline.push((*moment, number, ExchangeEvent::Completed { revision }));
            }
        }
        timeline.sort_unstable_by_key(|(moment, ..)| *moment);

        // A request's floor is the highest revision that its member had reported when it was sent.
        let mut floors = vec![0; exchanges.len()];
        for (_, number, event) in timeline {
            let exchange = &exchanges[number];
            let reported = self.reported.entry(exchange.member).or_insert(0);
            match event {
                ExchangeEvent::Sent => floors[number] = *reported,
                ExchangeEvent::Completed { revision } if revision < floors[number] => {
                    return Err(format!(
                        "{exchange}; but the member had already reported revision {}",
                        floors[number]
                    ));
                }
                ExchangeEvent::Completed { revision } => *reported = revision.max(*reported),
            }
        }
        Ok(())
    }
}
