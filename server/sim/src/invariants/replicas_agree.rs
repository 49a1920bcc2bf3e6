//! Two members that have applied the same log entry last have exactly the same state. `Truth`
//! already compares their revisions while it collects them.

use std::collections::BTreeMap;

use futures::FutureExt;
use tenure_state::Revision;
use tenured::node::hash;

use super::{Invariant, Scene, Sight};
use crate::journal::Hash;

/// Interval between two comparisons, in milliseconds.
const OFTEN_MS: u64 = 50;

#[derive(Default)]
pub struct ReplicasAgree {
    /// State after each log index, and the first member that reached it.
    states: BTreeMap<u64, (String, usize)>,
    looked: BTreeMap<(usize, u64), u64>,
}

impl Invariant for ReplicasAgree {
    fn law(&self) -> &'static str {
        "replicas agree"
    }

    fn look(&mut self, context: &Scene<'_>) -> Result<(), String> {
        if context.now_ms.is_multiple_of(OFTEN_MS) { self.compare(context) } else { Ok(()) }
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        self.compare(context)
    }
}

impl ReplicasAgree {
    fn compare(&mut self, context: &Scene<'_>) -> Result<(), String> {
        for probe in context.living() {
            let index = probe.applied();
            if index == 0 || self.looked.insert((probe.member, probe.life), index) == Some(index) {
                continue;
            }

            let state = state(probe)?;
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
fn state(probe: &Sight) -> Result<String, String> {
    let history = hash::history(probe.desk.view.clone(), Revision(0)).now_or_never();
    let history = history
        .ok_or("the history hash was not computed synchronously")?
        .map_err(|error| format!("{error:?}"))?;

    let mut metadata = Hash::default();
    for (key, value) in probe.desk.view.store().meta(b"").map_err(|fatal| fatal.0)? {
        if *key != *b"applied" {
            metadata.fold(&key);
            metadata.fold(&value);
        }
    }

    let revision = history.at;
    let compacted = history.compacted;
    Ok(format!("history {:08x} to {revision} from {compacted}, metadata {:016x}", history.hash, metadata.0))
}
