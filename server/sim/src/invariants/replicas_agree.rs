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

    fn look(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        if scene.now_ms.is_multiple_of(OFTEN_MS) { self.compare(scene) } else { Ok(()) }
    }

    fn conclude(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.compare(scene)
    }
}

impl ReplicasAgree {
    fn compare(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        for sight in scene.living() {
            let index = sight.applied();
            if index == 0 || self.looked.insert((sight.member, sight.life), index) == Some(index) {
                continue;
            }
            let state = state(sight)?;
            let (known, whose) = self.states.entry(index).or_insert_with(|| (state.clone(), sight.member));
            if *known != state {
                let one = *whose + 1;
                let other = sight.member + 1;
                return Err(format!(
                    "after entry {index} member {one} has {known}, member {other} has {state}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns a summary of a member's state: hashes of the readable history and of all other state.
fn state(sight: &Sight) -> Result<String, String> {
    let history = hash::history(sight.desk.view.clone(), Revision(0)).now_or_never();
    let history = history.ok_or("a hash was not done in place")?.map_err(|error| format!("{error:?}"))?;
    let mut small = Hash::default();
    for (key, value) in sight.desk.view.store().meta(b"").map_err(|fatal| fatal.0)? {
        if *key != *b"applied" {
            small.fold(&key);
            small.fold(&value);
        }
    }
    let at = history.at;
    let compacted = history.compacted;
    Ok(format!("history {:08x} to {at} from {compacted}, small state {:016x}", history.hash, small.0))
}
