//! Tracked acquisitions. Locks and elections follow the same contract, so most tests run on both.

mod contract;
mod interleavings;

use tenure_proto::tenure::v1::{CampaignRequest, DeposeRequest, Ended};
use tenure_recipes::acquisitions::{self, LeaseKeys};
use tenure_recipes::election::{self, Elections};
use tenure_recipes::lock::{self, Acquired, BreakRequest, LockRequest};
use tenure_recipes::{Error, Failure, SessionId, Token};

use crate::lock::fixture::{exclusive, permits, request};

const NAME: &str = "x";
const KINDS: [Kind; 3] = [Kind::Mutex, Kind::Semaphore, Kind::Election];

/// A way to be the only holder of [`NAME`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Mutex,
    Semaphore,
    Election,
}

impl Kind {
    /// Starts or continues an acquisition. Returns its token if it is granted.
    async fn acquire(
        self,
        store: impl LeaseKeys,
        session: i64,
        acquisition_id: i64,
    ) -> Result<Option<i64>, Error> {
        if self == Kind::Election {
            let request = CampaignRequest {
                name: NAME.into(),
                session_id: session,
                candidate_id: format!("c{session}"),
                acquisition_id,
                ..Default::default()
            };
            return Ok(Elections::new(store).stand(&request).await?.guard.map(|guard| guard.token));
        }

        let spec = if self == Kind::Mutex { exclusive(NAME) } else { permits(NAME, 2, 3) };
        let request = LockRequest { acquisition_id, notify: true, ..request(session, "o", &[spec]) };
        match lock::acquire(&store, request, true).await? {
            Acquired::Granted { grants, .. } => Ok(Some(grants[0].token)),
            Acquired::Queued(_) | Acquired::Busy { .. } => Ok(None),
        }
    }

    /// Breaks the lock or deposes the leader.
    async fn revoke(self, store: impl LeaseKeys, token: i64, skip_delay: bool) -> Result<(), Error> {
        if self == Kind::Election {
            let request = DeposeRequest { name: NAME.into(), token, note: "stuck".into(), skip_delay };
            return Elections::new(store).depose(&request).await.map(|_| ());
        }

        let request = BreakRequest { reason: "stuck".into(), skip_delay, ..Default::default() };
        lock::break_grant(&store, NAME, Token(token), None, &request).await.map(|_| ())
    }
}

async fn kill(store: impl LeaseKeys, lease_id: i64, session: i64, skip_delay: bool) -> Result<(), Error> {
    let ended = Ended { session, reason: "stuck".into(), skip_delay, ..Default::default() };
    acquisitions::kill(&store, lease_id, &ended).await.map(|_| ())
}

async fn end(store: impl LeaseKeys, session: i64, id: i64) -> Result<(), Error> {
    acquisitions::end(&store, SessionId(session), &[id], 0).await
}

async fn reconcile(store: impl LeaseKeys) -> Result<(), Failure> {
    lock::reconcile(&store, NAME, 0).await?;
    election::reconcile(&store, NAME).await
}
