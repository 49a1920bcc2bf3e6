//! Raises the cluster's feature level once every started member knows the next one, and keeps
//! commands above that level out of the log. The state crate's `level` module describes the levels.
//!
//! `--max-feature-level` lowers the level that a member reports. The cluster then behaves as if the
//! member still ran the earlier version, so that version can return.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::feature_level_client::FeatureLevelClient;
use tenure_grpc::internal::feature_level_server::{FeatureLevel, FeatureLevelServer};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{KnownLevelRequest, KnownLevelResponse, LevelRaise};
use tenure_proto::majority;
use tenure_state::level::{LATEST, OLDEST};
use tenure_state::{Member, Refusal};
use tonic::{Code, Request, Response, Status};

use super::leases::command;
use super::{Error, ReadIndex, Writer};
use crate::peers::{Peers, Purpose};
use crate::raft::{Consensus, View};

/// The delay between two rounds of requests doubles from the first value to the second.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Response metadata with the highest level of a member's version, regardless of its limit.
const SUPPORTED_LEVEL: &str = "tenure-supported-level";

/// The cluster's feature level and this member's limit for it.
#[derive(Clone)]
pub struct Levels {
    view: Arc<View>,
    peers: Peers,
    limit: u32,
}

/// The feature levels that a member reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Support {
    /// Highest level that the member lets the cluster reach.
    pub allowed: u32,
    /// Highest level that the member's version can apply.
    pub supported: u32,
}

impl Levels {
    pub fn new(view: Arc<View>, peers: Peers, limit: u32) -> Levels {
        Levels { view, peers, limit }
    }

    /// Returns the cluster's level, as far as this member has applied the log.
    pub fn current(&self) -> u32 {
        self.view.machine().level()
    }

    /// Returns the value of `--max-feature-level`, or [`LATEST`] if that flag is not set.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Returns the gRPC service that reports this member's levels to the others.
    pub fn service(&self) -> FeatureLevelServer<Levels> {
        FeatureLevelServer::new(self.clone())
    }

    /// Logs the effect of `--max-feature-level`. Call it once this member has caught up.
    pub(super) fn log_limit(&self) {
        let current = self.current();
        let limit = self.limit;
        if limit < current {
            tracing::warn!(
                current,
                limit,
                "the cluster's feature level is above --max-feature-level and is never lowered, so a rollback \
                 needs a backup; remove the flag"
            );
        } else if limit < LATEST {
            tracing::info!(
                limit,
                supported = LATEST,
                "--max-feature-level keeps new features disabled; remove it from all members to complete the upgrade"
            );
        }
    }

    /// Returns the levels of `member`, which may be this one, or `None` if it does not respond.
    pub(super) async fn fetch(&self, member: u64) -> Option<Support> {
        if member == self.peers.local_id().0 {
            return Some(self.local_support());
        }
        fetch_support(&self.peers, member).await
    }

    /// Polls the members until one allows only a level below [`OLDEST`], and returns it with its levels.
    pub(super) async fn find_outdated_member(&self) -> (Member, Support) {
        loop {
            let members: Vec<Member> = self.view.machine().members().iter().cloned().collect();
            let levels = join_all(members.iter().map(|member| self.fetch(member.id))).await;
            for (member, support) in members.into_iter().zip(levels) {
                if let Some(support @ Support { allowed: ..OLDEST, .. }) = support {
                    return (member, support);
                }
            }
            tokio::time::sleep(BACKOFF_MIN).await;
        }
    }

    /// Returns this member's levels. A limit below the cluster's level only prevents further raises.
    fn local_support(&self) -> Support {
        Support { allowed: self.limit.max(self.current()), supported: LATEST }
    }
}

/// The writer's check of commands against the cluster's level.
pub struct LevelCheck {
    pub view: Arc<View>,
    pub read_index: ReadIndex,
}

impl LevelCheck {
    /// Fails if the cluster is below the `required` level. The level never falls, so a success
    /// still holds when the command is applied.
    pub async fn check(&self, required: u32) -> Result<(), Error> {
        let is_reached = || self.view.machine().level() >= required;
        if is_reached() {
            return Ok(());
        }

        // Catch up and check again, in case this member has not applied the raise yet. Boxed, to
        // keep the future of every write small.
        Box::pin(self.read_index.confirm()).await?;
        if is_reached() { Ok(()) } else { Err(Refusal::UnknownCommand.into()) }
    }
}

/// Task that raises the level while this member leads, and logs the members of earlier versions.
pub struct Raiser {
    pub view: Arc<View>,
    pub writer: Writer,
    pub levels: Levels,
    pub consensus: Consensus,
    pub read_index: ReadIndex,
}

/// A member and its levels, if it responded.
type Reported = (Member, Option<Support>);

impl Raiser {
    /// While this member is the leader, polls the members' feature levels to raise the cluster's.
    /// Logs each member that holds the level back, once per leadership and reported level.
    pub async fn run(self) {
        let mut leadership = self.consensus.leadership();
        while leadership.wait_for(|state| state.is_leader).await.is_ok() {
            let mut backoff = BACKOFF_MIN;
            let mut logged = BTreeSet::new();
            while leadership.borrow().is_leader {
                let reported = self.poll_members().await;
                for (member, support) in &reported {
                    // A member that is silent in the first rounds is probably starting.
                    let is_due = support.is_some() || backoff >= BACKOFF_MAX;
                    let key = (member.id, *support);
                    if is_due && !logged.contains(&key) {
                        logged.insert(key);
                        self.log_member_level(member, *support);
                    }
                }

                tokio::time::sleep(backoff).await;
                backoff = (2 * backoff).min(BACKOFF_MAX);
            }
        }
    }

    /// Fetches the members' supported feature levels, and raises the cluster level if possible.
    /// Once this member allows no higher level, only non-voters and unstarted members are polled.
    /// Returns the responses, or nothing if leadership cannot be confirmed.
    async fn poll_members(&self) -> Vec<Reported> {
        let is_at_limit = self.levels.current() >= self.levels.limit();
        // A new leader may not have applied the entries that tell which members have started.
        if !is_at_limit && self.read_index.confirm_as_leader().await.is_err() {
            return Vec::new();
        }

        let voters = self.consensus.voters();
        let mut members: Vec<Member> = self.view.machine().members().iter().cloned().collect();
        if is_at_limit {
            // A member has no name until it has started.
            members.retain(|member| member.name.is_empty() || !voters.contains(&member.id));
        }
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        let levels = join_all(ids.iter().map(|id| self.levels.fetch(*id))).await;

        let reported: Vec<Reported> = members.into_iter().zip(levels).collect();
        if let Some(level) = common_level(&reported, &voters) {
            // A leader that was just removed is not among the members that reported.
            self.raise(level.min(self.levels.limit()), ids).await;
        }
        reported
    }

    /// Logs that `member` runs an earlier version, has a limit, or is unreachable and blocks a raise.
    fn log_member_level(&self, member: &Member, support: Option<Support>) {
        let current = self.view.machine().level();
        let has_started = !member.name.is_empty();
        let member = MemberId(member.id);

        match support {
            Some(Support { supported, .. }) if supported < current => tracing::warn!(
                %member, known = supported, required = current,
                "a member's version is below the cluster's feature level; it cannot join until it is upgraded"
            ),
            Some(Support { supported, .. }) if supported < LATEST => tracing::info!(
                %member, "a member runs an earlier version; new features stay disabled until all members are upgraded"
            ),
            Some(Support { allowed, .. }) if allowed < LATEST && current < LATEST => tracing::info!(
                %member, limit = allowed,
                "a member has --max-feature-level set; new features stay disabled until the flag is removed"
            ),
            None if has_started && current < LATEST => tracing::info!(
                %member, "a member is unreachable; new features stay disabled until it is reachable again \
                 or is removed"
            ),
            Some(_) | None => {}
        }
    }

    /// Proposes `level` unless the cluster has reached it. `members` are the IDs that were polled.
    async fn raise(&self, level: u32, members: Vec<u64>) {
        if level <= self.view.machine().level() {
            return;
        }

        let operation = Operation::LevelRaise(LevelRaise { level, members });
        let written = self.writer.write_internal(command(operation)).await;
        match written {
            // The entry had no effect, because the membership changed after the poll.
            Ok(_) if self.view.machine().level() < level => {}
            Ok(_) => tracing::info!(
                feature_level = self.view.machine().level(),
                "feature level of the cluster; members of earlier versions can no longer join it"
            ),
            Err(error) => tracing::debug!(?error, "cannot raise the feature level; retrying"),
        }
    }
}

/// Returns the highest level that the cluster may use, or `None` if no quorum has responded or a
/// member allows only a level below [`OLDEST`].
///
/// A member that has never started need not respond. Neither does any other for [`OLDEST`], because
/// a cluster below it could not even remove a dead member. If such a member later starts with an
/// earlier version, it stops at the entry that raised the level.
fn common_level(reported: &[Reported], voters: &[u64]) -> Option<u32> {
    let responding =
        reported.iter().filter(|(member, support)| support.is_some() && voters.contains(&member.id));
    let has_quorum = responding.count() >= majority(voters.len());
    let lowest = reported.iter().filter_map(|(_, support)| Some(support.as_ref()?.allowed)).min();
    let lowest = lowest.filter(|lowest| has_quorum && *lowest >= OLDEST)?;

    let is_any_silent = reported.iter().any(|(member, support)| support.is_none() && !member.name.is_empty());
    Some(if is_any_silent { OLDEST } else { lowest })
}

/// Fetches the levels of another member. Returns `None` if it does not respond.
pub async fn fetch_support(peers: &Peers, member: u64) -> Option<Support> {
    let mut client = FeatureLevelClient::new(peers.channel(member, Purpose::Forwarding)?);
    let call = client.known_level(peers.request_to(member, KnownLevelRequest {}));

    match tokio::time::timeout(peers.response_timeout(), call).await.ok()? {
        Ok(response) => {
            let allowed = response.get_ref().level;
            // Versions without a limit send no metadata.
            let metadata = response.metadata().get(SUPPORTED_LEVEL);
            let supported = metadata.and_then(|value| value.to_str().ok()?.parse().ok());
            Some(Support { allowed, supported: supported.unwrap_or(allowed) })
        }
        // Versions from before feature levels lack this service.
        Err(status) if status.code() == Code::Unimplemented => Some(Support { allowed: 0, supported: 0 }),
        Err(_) => None,
    }
}

#[tonic::async_trait]
impl FeatureLevel for Levels {
    async fn known_level(
        &self,
        request: Request<KnownLevelRequest>,
    ) -> Result<Response<KnownLevelResponse>, Status> {
        self.peers.caller(request.metadata())?;

        // Leaders of all versions raise the cluster to `level`, so that field carries the limit.
        let Support { allowed, supported } = self.local_support();
        let mut response = Response::new(KnownLevelResponse { level: allowed });
        response.metadata_mut().insert(SUPPORTED_LEVEL, supported.into());
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_level_needs_a_quorum_and_above_the_oldest_all_started_members() {
        const NEXT: u32 = OLDEST + 1;

        // Each member is a name, empty if it never started, and the level that it reported.
        let level = |second: (&str, Option<u32>), third| {
            let member = |(id, (name, level)): (u64, (&str, _))| {
                let support = Option::map(level, |allowed| Support { allowed, supported: NEXT });
                (Member { id, name: name.to_owned(), ..Member::default() }, support)
            };
            common_level(&[(1, ("a", Some(NEXT))), (2, second), (3, third)].map(member), &[1, 2, 3])
        };

        assert_eq!(level(("b", Some(NEXT)), ("", None)), Some(NEXT));
        assert_eq!(level(("b", Some(NEXT)), ("", Some(OLDEST))), Some(OLDEST));
        assert_eq!(level(("b", Some(NEXT)), ("c", None)), Some(OLDEST));
        assert_eq!(level(("b", Some(NEXT)), ("c", Some(OLDEST - 1))), None);
        assert_eq!(level(("", None), ("", None)), None);
    }
}
