//! The revision of a serving member's state never decreases, even after restarts.

use std::collections::BTreeMap;

use super::{CheckContext, Invariant};

#[derive(Default)]
pub struct MonotonicRevisions {
    /// Highest revision of each member's state while it was serving.
    applied: BTreeMap<usize, i64>,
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
}
