//! Hashes of history, with which members and etcd's own tools compare data.

pub(super) mod walk;

use std::sync::Arc;

use tenure_data::checksum::{Checksum, Internal, Selection};
use tenure_state::{Fatal, Refusal, Revision};

use super::error::Error;
use crate::raft::{Unavailable, View};
use walk::{Users, Walk};

/// Maximum number of attempts when compactions interfere.
const ATTEMPTS_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHash {
    pub hash: u32,
    pub at: Revision,
    /// Compaction floor for which the hash was computed.
    pub compacted: Revision,
    /// Store's revision at the time of the request.
    pub current: Revision,
}

/// Returns the CRC-32C over all records up to `revision` (0 = the latest) that a read can still
/// need. It uses etcd's layout, so that etcd returns the same number for the same history. Reads
/// the whole store, concurrently with other work.
pub async fn history(view: Arc<View>, revision: Revision) -> Result<HistoryHash, Error> {
    for _ in 0..ATTEMPTS_MAX {
        let (current, compacted) = {
            let machine = view.machine();
            (machine.revision(), machine.compacted())
        };
        let at = if revision.0 == 0 { current } else { revision };
        if at > current {
            return Err(Refusal::FutureRevision.into());
        }
        if at < compacted {
            return Err(Refusal::Compacted.into());
        }

        let hash = compute_above(view.clone(), compacted, at).await?;
        // Retry after a concurrent compaction, which may have removed records before they were
        // read.
        if view.machine().compacted() == compacted {
            return Ok(HistoryHash { hash, at, compacted, current });
        }
    }

    Err(Unavailable::Busy.into())
}

/// Hashes the history up to `upto`, as if it were compacted at `floor`. The result is valid only
/// if no record above `floor` is removed during the call.
pub(super) async fn compute_above(view: Arc<View>, floor: Revision, upto: Revision) -> Result<u32, Fatal> {
    let newest = Internal::newest(&view.machine());
    let pin = view.pin(upto);
    // Without a pin, the internal keys' values at `upto` may be gone, so these keys are left out.
    let internal = if newest == Internal::Values && pin.is_none() { Internal::Nothing } else { newest };
    let selection = Selection { floor, upto, internal };

    let walk = Walk::open(view, Revision(0), selection, Checksum::start()).await?;
    let (hash, _) = walk.finish(Users::Omitted).await?;
    drop(pin);
    Ok(hash)
}
