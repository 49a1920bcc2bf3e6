//! Raises the cluster's feature level once every started member knows the next one, and keeps
//! commands above that level out of the log. The state crate's `level` module describes the levels.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::feature_level_client::FeatureLevelClient;
use tenure_grpc::internal::feature_level_server::{FeatureLevel, FeatureLevelServer};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{KnownLevelRequest, KnownLevelResponse, LevelRaise};
use tenure_state::level::{AUTH, LATEST};
use tenure_state::{Member, Refusal};
use tonic::{Code, Request, Response, Status};

use super::leases::command;
use super::{Error, ReadIndex, Writer};
use crate::peers::{Lane, Peers};
use crate::raft::{Consensus, View};

/// The delay between two rounds of requests doubles from the first value to the second.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The writer's check of commands against the cluster's level.
pub struct Gate {
    pub view: Arc<View>,
    pub read_index: ReadIndex,
}

impl Gate {
    /// Fails if the cluster is below the `required` level. The level never falls, so a success
    /// still holds when the command is applied.
    pub async fn check(&self, required: u32) -> Result<(), Error> {
        let is_reached = || required == 0 || self.view.machine().level() >= required;
        if is_reached() {
            return Ok(());
        }

        // Catch up and check again, in case this member has not applied the raise yet. Boxed, to
        // keep the future of every write small.
        Box::pin(self.read_index.confirm()).await?;
        match required {
            _ if is_reached() => Ok(()),
            AUTH => Err(Refusal::AuthUnsupported.into()),
            _ => Err(Refusal::UnknownCommand.into()),
        }
    }
}

/// Task that raises the level while this member leads, and logs the members of earlier versions.
pub struct Raiser {
    pub view: Arc<View>,
    pub writer: Writer,
    pub peers: Peers,
    pub consensus: Consensus,
    pub read_index: ReadIndex,
}

/// A member and the highest level that it knows, if it responded.
type Reported = (Member, Option<u32>);

impl Raiser {
    /// While this member is the leader, polls the members' feature levels to raise the cluster's.
    pub async fn run(self) {
        let mut leadership = self.consensus.leadership();
        while leadership.wait_for(|state| state.is_leader).await.is_ok() {
            let mut backoff = BACKOFF_MIN;
            let mut logged = BTreeSet::new();
            while leadership.borrow().is_leader {
                let reported = self.poll_members().await;
                for (member, level) in &reported {
                    // A member that is silent in the first rounds is probably starting.
                    let is_due = level.is_some() || backoff >= BACKOFF_MAX;
                    if is_due && logged.insert((member.id, *level)) {
                        self.log_member_level(member, *level);
                    }
                }

                tokio::time::sleep(backoff).await;
                backoff = (2 * backoff).min(BACKOFF_MAX);
            }
        }
    }

    /// Fetches the members' supported feature levels, and raises the cluster level if possible.
    /// Once the cluster is at the latest level, only non-voters and unstarted members are polled.
    async fn poll_members(&self) -> Vec<Reported> {
        let is_latest = self.view.machine().level() >= LATEST;
        // A new leader may not have applied the entries that tell which members have started.
        if !is_latest && self.read_index.confirm_as_leader().await.is_err() {
            return Vec::new();
        }

        let voters = self.consensus.voters();
        let mut members: Vec<Member> = self.view.machine().members().iter().cloned().collect();
        // A member has no name until it has started.
        members.retain(|member| !is_latest || member.name.is_empty() || !voters.contains(&member.id));
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        let levels = join_all(ids.iter().map(|id| fetch_supported_level(&self.peers, *id))).await;

        let reported: Vec<Reported> = members.into_iter().zip(levels).collect();
        if let Some(level) = common_level(&reported, &voters) {
            self.raise(level, ids).await;
        }
        reported
    }

    /// Logs that `member` runs an older version, or is unreachable and blocks a level upgrade.
    fn log_member_level(&self, member: &Member, known: Option<u32>) {
        let current = self.view.machine().level();
        let has_started = !member.name.is_empty();
        let member = MemberId(member.id);

        match known {
            Some(known) if known < current => tracing::warn!(
                %member, known, required = current,
                "a member's version is below the cluster's feature level; it cannot join until it is upgraded"
            ),
            Some(known) if known < LATEST => tracing::info!(
                %member, "a member runs an earlier version; new behaviour waits until all members are upgraded"
            ),
            None if has_started && current < LATEST => tracing::info!(
                %member, "a member is unreachable; new features stay disabled until it returns or is removed"
            ),
            Some(_) | None => {}
        }
    }

    async fn raise(&self, level: u32, members: Vec<u64>) {
        if level <= self.view.machine().level() {
            return;
        }

        match self.writer.write_internal(command(Operation::LevelRaise(LevelRaise { level, members }))).await
        {
            // The entry had no effect, because the membership changed after the poll.
            Ok(_) if self.view.machine().level() < level => {}
            Ok(_) => tracing::info!(
                level = self.view.machine().level(),
                "feature level of the cluster; members of earlier versions can no longer join it"
            ),
            Err(error) => tracing::debug!(?error, "cannot raise the feature level; retrying"),
        }
    }
}

/// Returns the highest level that the cluster may use, or `None` if responses are missing.
///
/// A member that has never started need not respond, as long as a quorum does. If it later starts
/// with an earlier version, it stops at the entry that raised the level.
fn common_level(reported: &[Reported], voters: &[u64]) -> Option<u32> {
    if reported.iter().any(|(member, level)| level.is_none() && !member.name.is_empty()) {
        return None;
    }

    let responding = reported.iter().filter(|(member, level)| level.is_some() && voters.contains(&member.id));
    let has_quorum = 2 * responding.count() > voters.len();
    reported.iter().filter_map(|(_, level)| *level).min().filter(|_| has_quorum)
}

/// Fetches the highest feature level that `member` supports, capped at [`LATEST`]. Returns `None`
/// if the member does not respond.
pub async fn fetch_supported_level(peers: &Peers, member: u64) -> Option<u32> {
    if member == peers.local_id().0 {
        return Some(LATEST);
    }

    let mut client = FeatureLevelClient::new(peers.channel(member, Lane::Forwarding)?);
    let call = client.known_level(peers.request_to(member, KnownLevelRequest {}));
    match tokio::time::timeout(peers.response_timeout(), call).await.ok()? {
        Ok(response) => Some(response.into_inner().level.min(LATEST)),
        // Versions from before feature levels lack this service.
        Err(status) => (status.code() == Code::Unimplemented).then_some(0),
    }
}

/// gRPC service that reports the highest level known to this member.
pub struct Service {
    peers: Peers,
}

impl Service {
    pub fn new(peers: Peers) -> FeatureLevelServer<Service> {
        FeatureLevelServer::new(Service { peers })
    }
}

#[tonic::async_trait]
impl FeatureLevel for Service {
    async fn known_level(
        &self,
        request: Request<KnownLevelRequest>,
    ) -> Result<Response<KnownLevelResponse>, Status> {
        self.peers.caller(request.metadata())?;
        Ok(Response::new(KnownLevelResponse { level: LATEST }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_level_needs_all_started_members_and_a_quorum() {
        // Each member is a name, empty if it never started, and the level that it reported.
        let level = |second: (&str, Option<u32>), third| {
            let member = |(id, (name, level)): (u64, (&str, _))| {
                (Member { id, name: name.to_owned(), ..Member::default() }, level)
            };
            common_level(&[(1, ("a", Some(5))), (2, second), (3, third)].map(member), &[1, 2, 3])
        };

        assert_eq!(level(("b", Some(5)), ("", None)), Some(5));
        assert_eq!(level(("b", Some(5)), ("", Some(4))), Some(4));
        assert_eq!(level(("b", Some(5)), ("c", None)), None);
        assert_eq!(level(("", None), ("", None)), None);
    }
}
