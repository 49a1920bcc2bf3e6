//! Notices calls from members of another cluster. They prove that two clusters claim this member's
//! address, as when lost members return after a recovery.

use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::{ClusterId, MemberId};
use tokio::sync::{Notify, watch};

/// Number of election timeouts without a call after which the other cluster counts as gone. Leaders
/// and candidates call far more often.
const QUIET_TIMEOUTS: u32 = 10;

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ForeignCalls {
    latest: watch::Sender<Option<ClusterId>>,
    called: Arc<Notify>,
}

impl ForeignCalls {
    /// Records a call, and logs it if it is the first one after a quiet period.
    pub(super) fn record(&self, cluster: ClusterId, member: MemberId) {
        self.called.notify_one();
        if self.latest.send_replace(Some(cluster)).is_none() {
            tracing::warn!(
                %cluster, %member,
                "a member of another cluster calls this one; if both clusters serve, they can grant the same \
                 locks; run `tenure doctor` with the addresses of all current and former hosts"
            );
        }
    }

    /// Returns the cluster that has called recently.
    pub fn caller(&self) -> Option<ClusterId> {
        *self.latest.borrow()
    }

    /// Forgets the caller whenever the calls have ended. Never returns.
    pub async fn expire(self, election_timeout: Duration) {
        loop {
            if tokio::time::timeout(QUIET_TIMEOUTS * election_timeout, self.called.notified()).await.is_err()
            {
                self.latest.send_replace(None);
            }
        }
    }
}
