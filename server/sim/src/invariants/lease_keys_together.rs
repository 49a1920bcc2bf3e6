//! When a lease ends, all its keys are deleted in one revision. No key outlives its lease, and none
//! is deleted before it.

use bytes::Bytes;
use tenure_state::{Interval, prefix_end};

use super::{CheckContext, Invariant, MemberProbe};
use crate::clients::LEASED;
use crate::history::State;
use crate::journal::KeyState;

/// Interval between two checks of the members, in milliseconds.
const INTERVAL_MS: u64 = 50;

#[derive(Default)]
pub struct LeaseKeysTogether {
    /// All keys at the revision `checked_revision`.
    state: State,
    checked_revision: i64,
}

impl Invariant for LeaseKeysTogether {
    fn name(&self) -> &'static str {
        "the keys of a lease are deleted atomically"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        if context.now_ms.is_multiple_of(INTERVAL_MS) {
            self.check_new_revisions(context)?;
            context.running().try_for_each(check_keys_attached)?;
        }
        Ok(())
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.check_new_revisions(context)
    }
}

impl LeaseKeysTogether {
    /// Checks that each new revision deletes either all keys of a lease or none.
    fn check_new_revisions(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        // An empty store is at revision 1, so the first commit has revision 2.
        self.checked_revision = self.checked_revision.max(1);

        while let Some(commit) = context.history.at(self.checked_revision + 1) {
            self.checked_revision += 1;
            let deleted: Vec<&Bytes> = commit
                .events
                .iter()
                .filter(|event| event.record_id.tombstone && event.kv.key.starts_with(LEASED))
                .map(|event| &event.kv.key)
                .collect();
            let ended_leases: Vec<i64> =
                deleted.iter().filter_map(|key| Some(self.state.get(*key)?.lease)).collect();

            let survives = |(key, entry): &(&Bytes, &KeyState)| {
                ended_leases.contains(&entry.lease) && !deleted.contains(key)
            };
            if let Some((key, entry)) = self.state.iter().find(survives) {
                let revision = self.checked_revision;
                return Err(format!(
                    "{key:?} of lease {:x} survived the deletion of its other keys at revision {revision}",
                    entry.lease
                ));
            }

            commit.apply(&mut self.state);
        }
        Ok(())
    }
}

/// Checks that a member has as many live keys under [`LEASED`] as its leases have attached.
fn check_keys_attached(probe: &MemberProbe) -> Result<(), String> {
    let machine = probe.handles.view.machine();
    let keys = machine.leases().iter().flat_map(|(_, lease)| &lease.keys);
    let attached = keys.filter(|key| key.starts_with(LEASED)).count();

    let leased = Interval::new(LEASED, &prefix_end(LEASED));
    let total = machine.index().range(&leased).filter(|(_, history)| history.live().is_some()).count();

    if attached == total {
        return Ok(());
    }
    Err(format!("member {} has {total} leased keys, but {attached} are attached to leases", probe.member + 1))
}
