//! Each proposal is applied at most once. Every value belongs to a single request, so a value that
//! was put at two revisions comes from a proposal that was applied twice.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CheckContext, Invariant};

#[derive(Default)]
pub struct AppliedOnce {
    /// Revision at which each value was put.
    puts: BTreeMap<Bytes, i64>,
    checked_revision: i64,
}

impl Invariant for AppliedOnce {
    fn name(&self) -> &'static str {
        "each proposal is applied at most once"
    }

    /// Checks that no new revision repeats the value of an earlier put. Clients write unique
    /// values, so a repetition means that a request was applied twice.
    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for revision in self.checked_revision + 1..=context.history.last() {
            let events = context.history.at(revision).map_or(&[][..], |commit| &commit.events);
            for event in events.iter().filter(|event| !event.record_id.tombstone) {
                let earlier_put = self.puts.insert(event.kv.value.clone(), revision);
                if let Some(first) = earlier_put {
                    return Err(format!(
                        "{:?} was put to {:?} at revision {first}, and again at {revision}",
                        event.kv.value, event.kv.key
                    ));
                }
            }
        }

        self.checked_revision = context.history.last();
        Ok(())
    }
}
