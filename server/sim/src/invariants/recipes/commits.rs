//! The leader of an election with a quorum has every commit that its predecessors acknowledged.

use super::{CheckContext, Invariant, is_due};

pub struct Commits;

impl Invariant for Commits {
    fn name(&self) -> &'static str {
        "no elected leader lacks an acknowledged commit"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        if is_due(context) { self.check_final(context) } else { Ok(()) }
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let mut elections = context.applications.replicas.iter();
        elections
            .try_for_each(|(name, replicas)| replicas.check().map_err(|error| format!("in {name}, {error}")))
    }
}
