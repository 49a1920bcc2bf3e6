//! Grants the leases of an election's periods. A lease's id is derived from its purpose, so that
//! concurrent callers share one lease, and a caller that crashes before its transaction leaves
//! nothing permanent behind.

use super::keys::{Keys, Timer};
use crate::key::derived_lease;
use crate::primitives::{Failure, Primitives};

/// Number of ids to try for one purpose if another lease uses one of them.
const LEASE_IDS_MAX: u8 = 8;
/// Maximum number of requests per id.
const ATTEMPTS_PER_ID: usize = 4;

/// Grants or renews the lease of an election timer, and returns the lease id. The id is derived
/// from the timer and `purpose`, so concurrent callers share one lease.
pub(super) async fn obtain_lease<P: Primitives>(
    primitives: &P,
    keys: &Keys,
    timer: Timer,
    purpose: &str,
    ttl_s: i64,
) -> Result<i64, Failure> {
    for number in 0..LEASE_IDS_MAX {
        let lease = derived_lease(&[&keys.timer(timer), purpose.as_bytes(), &[number]]);
        let is_obtained = grant_or_renew(primitives, lease, ttl_s).await?;
        if is_obtained {
            return Ok(lease);
        }
    }

    Err(Failure::contended(format!(
        "cannot obtain a lease for the {} timer of election {:?}; retry",
        timer.as_str(),
        keys.name()
    )))
}

/// Grants the timer's lease, or renews it if another caller already granted it. Returns false if
/// the id belongs to another lease. Also returns false after [`ATTEMPTS_PER_ID`] attempts that
/// neither granted nor renewed it.
async fn grant_or_renew<P: Primitives>(primitives: &P, lease: i64, ttl_s: i64) -> Result<bool, Failure> {
    for _ in 0..ATTEMPTS_PER_ID {
        match primitives.grant(lease, ttl_s).await {
            Ok(_) => return Ok(true),
            Err(Failure::LeaseExists | Failure::Unknown(_)) => {}
            Err(failure) => return Err(failure),
        }

        // If the lease was never granted or has just expired, grant it again.
        let Some(ttl) = primitives.time_to_live(lease).await? else { continue };
        // The store may raise a TTL slightly. A very different TTL means that the id collides with
        // an unrelated lease.
        if ttl.granted_s < ttl_s || ttl.granted_s > 2 * ttl_s + 60 {
            return Ok(false);
        }

        let is_renewed = primitives.keep_alive(lease).await?.is_some();
        if is_renewed {
            return Ok(true);
        }
    }
    Ok(false)
}
