//! When a lease ends, all its keys are deleted in one revision. No key outlives its lease, and none
//! is deleted before it.

use bytes::Bytes;
use tenure_state::{Interval, prefix_end};

use super::{Invariant, Scene, Sight};
use crate::clients::LEASED;
use crate::journal::Held;
use crate::truth::State;

/// Interval between two checks of the members, in milliseconds.
const OFTEN_MS: u64 = 50;

#[derive(Default)]
pub struct LeaseKeysTogether {
    /// All keys at the revision `looked`.
    state: State,
    looked: i64,
}

impl Invariant for LeaseKeysTogether {
    fn law(&self) -> &'static str {
        "the keys of a lease are deleted atomically"
    }

    fn look(&mut self, context: &Scene<'_>) -> Result<(), String> {
        if context.now_ms.is_multiple_of(OFTEN_MS) {
            self.follow(context)?;
            context.living().try_for_each(leases_are_there)?;
        }
        Ok(())
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        self.follow(context)
    }
}

impl LeaseKeysTogether {
    fn follow(&mut self, context: &Scene<'_>) -> Result<(), String> {
        while let Some(commit) = context.truth.at(self.looked.max(1) + 1) {
            self.looked = self.looked.max(1) + 1;
            let deleted: Vec<&Bytes> = commit
                .events
                .iter()
                .filter(|event| event.place.tombstone && event.kv.key.starts_with(LEASED))
                .map(|event| &event.kv.key)
                .collect();
            let ended_leases: Vec<i64> =
                deleted.iter().filter_map(|key| Some(self.state.get(*key)?.lease)).collect();

            let survives = |(key, entry): &(&Bytes, &Held)| {
                ended_leases.contains(&entry.lease) && !deleted.contains(key)
            };
            if let Some((key, entry)) = self.state.iter().find(survives) {
                let revision = self.looked;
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

fn leases_are_there(probe: &Sight) -> Result<(), String> {
    let machine = probe.desk.view.machine();
    let keys = machine.leases().iter().flat_map(|(_, lease)| &lease.keys);
    let attached = keys.filter(|key| key.starts_with(LEASED)).count();

    let leased = Interval::new(LEASED, &prefix_end(LEASED));
    let total = machine.index().range(&leased).filter(|(_, history)| history.live().is_some()).count();

    if attached == total {
        return Ok(());
    }
    Err(format!("member {} has {total} leased keys, but {attached} are attached to leases", probe.member + 1))
}
