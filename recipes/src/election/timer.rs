//! Grants the leases of an election's periods. A lease's id is derived from its purpose, so that
//! concurrent callers share one lease, and a caller that crashes before its transaction leaves
//! nothing permanent behind.

use tenure_proto::etcdserverpb::PutRequest;

use super::keys::{Keys, Timer};
use crate::primitives::{Failure, Primitives, grant_timer_lease};

/// Number of ids to try for one purpose if another lease uses one of them.
const LEASE_IDS_MAX: u8 = 8;
/// Maximum number of requests per id.
const ATTEMPTS_PER_ID: usize = 4;

/// Returns the write that keeps an election vacant after a recovery, while `lease` lasts.
pub(crate) fn recovery_delay(name: &str, lease: i64) -> PutRequest {
    PutRequest { key: Keys::new(name).timer(Timer::Recovery).into(), lease, ..PutRequest::default() }
}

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
        let parts: [&[u8]; 3] = [&keys.timer(timer), purpose.as_bytes(), &[number]];
        if let Some(lease) = grant_or_renew(primitives, &parts, ttl_s).await? {
            return Ok(lease);
        }
    }

    Err(Failure::contended(format!(
        "cannot obtain a lease for the {} timer of election {:?}; retry",
        timer.as_str(),
        keys.name()
    )))
}

/// Grants the timer's lease, or renews it if another caller already granted it. Returns its id, or
/// `None` if that belongs to another lease. Also returns `None` after [`ATTEMPTS_PER_ID`] attempts
/// that neither granted nor renewed it.
async fn grant_or_renew<P: Primitives>(
    primitives: &P,
    parts: &[&[u8]],
    ttl_s: i64,
) -> Result<Option<i64>, Failure> {
    for _ in 0..ATTEMPTS_PER_ID {
        let (lease, granted) = grant_timer_lease(primitives, parts, ttl_s).await;
        match granted {
            Ok(_) => return Ok(Some(lease)),
            Err(Failure::LeaseExists | Failure::Unknown(_)) => {}
            Err(failure) => return Err(failure),
        }

        // If the lease was never granted or has just expired, grant it again.
        let Some(ttl) = primitives.time_to_live(lease).await? else { continue };
        // The store may raise a TTL slightly. A very different TTL means that the id collides with
        // an unrelated lease.
        if ttl.granted_s < ttl_s || ttl.granted_s > 2 * ttl_s + 60 {
            return Ok(None);
        }

        let is_renewed = primitives.keep_alive(lease).await?.is_some();
        if is_renewed {
            return Ok(Some(lease));
        }
    }
    Ok(None)
}
