//! Two members that have applied the same log entry last have exactly the same state. `History`
//! already compares their revisions while it collects them.

use std::collections::BTreeMap;

use futures::FutureExt;
use tenure_state::Revision;
use tenured::node::hash;

use super::{CheckContext, Invariant, MemberProbe};
use crate::journal::Hash;

/// Interval between two comparisons, in milliseconds. Each hashes the whole history, and a difference
/// lasts until a compaction or a snapshot removes it.
const INTERVAL_MS: u64 = 250;

#[derive(Default)]
pub struct ReplicasAgree {
    /// State after each log index, and the first member that reached it.
    states: BTreeMap<u64, (String, usize)>,
    checked: BTreeMap<(usize, u64), u64>,
}

impl Invariant for ReplicasAgree {
    fn name(&self) -> &'static str {
        "replicas agree"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        if context.now_ms.is_multiple_of(INTERVAL_MS) { self.compare(context) } else { Ok(()) }
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.compare(context)
    }
}

impl ReplicasAgree {
    /// Compares each member's state with the first one that was recorded at the same applied index.
    fn compare(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for probe in context.running() {
            let index = probe.applied;
            let process = (probe.member, probe.run);
            // Skips members that have applied nothing since the last comparison.
            if index == 0 || self.checked.get(&process) == Some(&index) {
                continue;
            }
            self.checked.insert(process, index);

            let state = state_summary(probe)?;
            let (known, first_member) =
                self.states.entry(index).or_insert_with(|| (state.clone(), probe.member));
            if *known != state {
                let one = *first_member + 1;
                let other = probe.member + 1;
                return Err(format!(
                    "after entry {index} member {one} has {known}, member {other} has {state}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns a summary of a member's state: hashes of the readable history and of all other state.
fn state_summary(probe: &MemberProbe) -> Result<String, String> {
    // Revision 0 selects the current revision.
    let history = hash::history(probe.handles.view.clone(), Revision(0)).now_or_never();
    let history = history
        .ok_or("the history hash was not computed synchronously")?
        .map_err(|error| format!("{error:?}"))?;

    let mut metadata = Hash::default();
    for (key, value) in probe.handles.view.store().meta(b"").map_err(|fatal| fatal.0)? {
        if *key != *b"applied" {
            metadata.update(&key);
            metadata.update(&value);
        }
    }

    let revision = history.at;
    let compacted = history.compacted;
    Ok(format!("history {:08x} to {revision} from {compacted}, metadata {:016x}", history.hash, metadata.0))
}
