//! On every member, the keys that were put with a lease exist exactly as long as they are attached
//! to it.

use tenure_proto::range::prefix_end;
use tenure_state::Interval;

use super::{CheckContext, Invariant, MemberProbe};
use crate::clients::LEASED;

/// Interval between two checks of the members, in milliseconds.
const INTERVAL_MS: u64 = 50;

pub struct LeaseKeysTogether;

impl Invariant for LeaseKeysTogether {
    fn name(&self) -> &'static str {
        "the keys of a lease are deleted atomically"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        if context.now_ms.is_multiple_of(INTERVAL_MS) {
            context.running().try_for_each(check_keys_attached)?;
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
