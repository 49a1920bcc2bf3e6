//! The invariants of locks, elections, jobs and the registry. They compare what the applications did
//! with the stored revisions, and parse those by docs/reference/key-layout.md instead of the server's code.
//!
//! The files for safety implement [`Invariant`]. `progress` and `problems` describe the state that must
//! be reached once the faults have ended.

mod best_candidate;
mod commits;
mod event_history;
mod exclusion;
mod guards;
mod moves;
mod problems;
pub mod progress;
mod queue_order;
mod replay;
mod slots;
mod tokens;

use super::{CheckContext, Invariant};

pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(exclusion::Exclusion),
        Box::new(tokens::Tokens::default()),
        Box::new(guards::Guards::default()),
        Box::new(queue_order::QueueOrder::default()),
        Box::new(best_candidate::BestCandidate::default()),
        Box::new(moves::Moves::default()),
        Box::new(commits::Commits),
        Box::new(slots::Slots::default()),
        Box::new(event_history::EventHistory),
        Box::new(NoRefusals),
    ]
}

/// Returns whether the checks that compare all holdings are due.
fn is_due(context: &CheckContext<'_>) -> bool {
    context.now_ms.is_multiple_of(4_000)
}

/// A fault may make a call fail, but never as if the caller had made a mistake.
struct NoRefusals;

impl Invariant for NoRefusals {
    fn name(&self) -> &'static str {
        "valid calls are not refused"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        context.applications.refusals.first().cloned().map_or(Ok(()), Err)
    }
}
