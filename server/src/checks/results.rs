//! Serves the latest health check results. The leader holds them, and followers query the leader.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tenure_grpc::internal::health_checks_client::HealthChecksClient;
use tenure_proto::tenure::v1::{InspectChecksRequest, LatestCheck};
use tenure_recipes::{Cause, Failure};
use tokio::sync::watch;

use super::schedule::Schedule;
use crate::peers::{Peers, Purpose};
use crate::raft::Leadership;
use crate::runtime::bulk;
use crate::runtime::clock::Clock;

#[derive(Clone)]
pub struct CheckResults {
    /// Empty unless this member leads.
    schedule: Arc<Mutex<Schedule>>,
    peers: Peers,
    clock: Arc<dyn Clock>,
    leadership: watch::Receiver<Leadership>,
}

impl CheckResults {
    pub fn new(peers: Peers, clock: Arc<dyn Clock>, leadership: watch::Receiver<Leadership>) -> CheckResults {
        CheckResults { schedule: Arc::default(), peers, clock, leadership }
    }

    /// Locks the health check schedule.
    pub(super) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Returns the latest results of a service's instances. A follower gets them from the leader.
    pub async fn latest(&self, request: InspectChecksRequest) -> Result<Vec<LatestCheck>, Failure> {
        let leadership = *self.leadership.borrow();
        if leadership.is_leader {
            return self.latest_local(request).await;
        }

        let no_leader = || Failure::Unavailable(Cause::NoLeader.into());
        let leader =
            leadership.leader.filter(|leader| *leader != self.peers.local_id().0).ok_or_else(no_leader)?;
        let channel = self.peers.channel(leader, Purpose::Forwarding).ok_or_else(no_leader)?;

        let mut client = HealthChecksClient::new(channel).max_decoding_message_size(usize::MAX);
        match client.latest(self.peers.request_to(leader, request)).await {
            Ok(response) => Ok(response.into_inner().checks),
            Err(_) => Err(Failure::Unavailable(Cause::LeaderChanged.into())),
        }
    }

    /// Reads the latest check results from the local schedule. Fails unless this member is the
    /// leader.
    pub(super) async fn latest_local(
        &self,
        request: InspectChecksRequest,
    ) -> Result<Vec<LatestCheck>, Failure> {
        if !self.leadership.borrow().is_leader {
            return Err(Failure::Unavailable(Cause::NoLeader.into()));
        }

        let now_ms = self.clock.now_ms();
        let unix_ms = self.clock.unix_ms();

        // Use a blocking thread: the scheduler may hold the lock while it iterates over all
        // instances.
        let schedule = self.schedule.clone();
        let latest =
            bulk::run(move || schedule.lock().latest(&request.service, &request.ids, now_ms, unix_ms));
        latest.await.map_err(|_| Failure::Unavailable(Cause::Stopping.into()))
    }
}
