//! Each proposal is applied at most once. Every value belongs to a single request, so a value that
//! was put at two revisions comes from a proposal that was applied twice.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Invariant, Scene};

#[derive(Default)]
pub struct AppliedOnce {
    /// Revision at which each value was put.
    put: BTreeMap<Bytes, i64>,
    looked: i64,
}

impl Invariant for AppliedOnce {
    fn law(&self) -> &'static str {
        "each proposal is applied at most once"
    }

    fn look(&mut self, context: &Scene<'_>) -> Result<(), String> {
        for revision in self.looked + 1..=context.truth.last() {
            let events = context.truth.at(revision).map_or(&[][..], |commit| &commit.events);
            for event in events.iter().filter(|event| !event.place.tombstone) {
                if let Some(first) = self.put.insert(event.kv.value.clone(), revision) {
                    return Err(format!(
                        "{:?} was put to {:?} at revision {first}, and again at {revision}",
                        event.kv.value, event.kv.key
                    ));
                }
            }
        }

        self.looked = context.truth.last();
        Ok(())
    }
}
