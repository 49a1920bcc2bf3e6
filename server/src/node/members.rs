//! The list of members and its changes, which any member accepts. The leader checks and makes the
//! changes, one at a time. Other members forward them to the leader, and respond once they have
//! applied the result. Also transfers leadership.

mod incarnations;
mod priority;
mod probe;
mod rules;
mod service;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_data::ids::MemberId;
use tenure_data::urls::{Address, Url};
use tenure_grpc::internal::reconfiguration_client::ReconfigurationClient;
use tenure_proto::internal::membership_change::Operation;
use tenure_proto::internal::{AddMember, MembershipChange, ReplacedCluster, UpdateMember};
use tenure_state::Member;
use tokio::sync::watch;

use super::error::Error;
use super::level;
use crate::peers::{Peers, Purpose};
use crate::raft::{ChangeError, Consensus, Follower, Leadership, Unavailable, View};
use crate::runtime::clock::Clock;
pub use probe::Probed;
use rules::{ClusterStatus, MemberStatus, Step};
pub use rules::{Refused, Rules};
pub use service::{joining, reconfiguration};

/// Poll interval while waiting for another change, a response, or the log to be applied.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between two checks for members that have caught up.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of entries that a member may lack when it becomes a voter: about a tenth of a
/// second's at full load.
const PROMOTION_LAG: u64 = 1_000;
/// Maximum number of entries that the next leader may lack before a transfer. Writes are blocked
/// until it has them.
const TRANSFER_LAG: u64 = 100;
/// Interval at which a member asks whether it has been removed or replaced.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that a leader waits to hand over before it stops, after its removal or on request.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Part of that time in which only the voters with the highest priority are considered.
const PREFERRED_VOTER_TIMEOUT: Duration = Duration::from_millis(500);
const _: () = assert!(PREFERRED_VOTER_TIMEOUT.as_millis() < HANDOVER_TIMEOUT.as_millis());

#[derive(Clone)]
pub struct Members {
    membership: MembershipTracker,
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    settings: ChangeSettings,
    /// Held while this member makes a change, so that there is one at a time.
    change_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Settings for membership changes.
#[derive(Clone)]
pub struct ChangeSettings {
    pub rules: Rules,
    /// The cluster's token.
    pub token: String,
    /// Peer URLs of the first members, if this member is one of them.
    pub founders: BTreeMap<u64, Vec<String>>,
    /// `None` if this member serves no DNS.
    pub dns_names: Option<crate::config::Names>,
    /// A member that does not respond for this long counts as disconnected: one election timeout.
    pub election_timeout: Duration,
    /// Timeout of a change.
    pub timeout: Duration,
}

/// Result of a change: the index of its entry, and the members after it.
type ChangeResult = (u64, Vec<Member>);

impl Members {
    pub fn new(
        membership: MembershipTracker,
        consensus: Consensus,
        clock: Arc<dyn Clock>,
        settings: ChangeSettings,
    ) -> Members {
        Members { membership, consensus, clock, settings, change_lock: Arc::default() }
    }

    /// Returns a flag that is set while this member is a learner as etcd defines it. Learners
    /// refuse most requests.
    pub fn learner_flag(&self) -> Arc<AtomicBool> {
        self.membership.is_learner.clone()
    }

    /// Returns the cluster's members according to the local state, ordered by ID.
    pub fn list(&self) -> Vec<Member> {
        self.membership.view.machine().members().iter().cloned().collect()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.membership.view.machine().members().iter().map(|member| member.id).collect()
    }

    /// Returns the address at which the cluster lists this member, once that is applied here.
    pub fn local_address(&self) -> Option<Address> {
        let machine = self.membership.view.machine();
        machine.members().get(self.membership.local_id.0).map(|local| Address::parse(&local.peer_urls))
    }

    /// Returns the clusters that this one has replaced in recoveries.
    pub fn replaced_clusters(&self) -> Vec<ReplacedCluster> {
        self.membership.peers.timeline().map(|timeline| timeline.replaced.clone()).unwrap_or_default()
    }

    /// Adds a member with a new ID. Returns the new member and the updated member list.
    pub async fn add(&self, peer_urls: &[String], is_learner: bool) -> Result<(Member, Vec<Member>), Error> {
        let peer_urls = normalize_peer_urls(peer_urls)?;
        let id = self.unused_id(&peer_urls);
        self.check_no_successor(id, &peer_urls).await?;
        let add = AddMember { id, peer_urls: peer_urls.clone(), is_learner };
        let members = self.change(Operation::Add(add)).await?;
        Ok((Member { id, peer_urls, is_learner, ..Member::default() }, members))
    }

    pub async fn remove(&self, id: u64) -> Result<Vec<Member>, Error> {
        self.change(Operation::Remove(id)).await
    }

    pub async fn update(&self, id: u64, peer_urls: &[String]) -> Result<Vec<Member>, Error> {
        let peer_urls = normalize_peer_urls(peer_urls)?;
        self.check_no_successor(id, &peer_urls).await?;
        self.change(Operation::Update(UpdateMember { id, peer_urls })).await
    }

    /// Turns a learner into a voter.
    pub async fn promote(&self, id: u64) -> Result<Vec<Member>, Error> {
        self.change(Operation::Promote(id)).await
    }

    /// Transfers leadership to the voter `to`, and waits until it leads. Fails if this member does
    /// not lead, if another member is elected, or on a timeout.
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), Error> {
        let Members { membership, consensus, .. } = self;
        let mut leadership = consensus.leadership();
        if !leadership.borrow().is_leader {
            return Err(Error::NotLeader);
        }
        if to == membership.local_id.0 {
            return Ok(());
        }
        if !consensus.roster().voters().any(|voter| voter == to) {
            return Err(Error::BadTransferee);
        }

        let transfer = async {
            self.wait_until_caught_up(to).await?;
            let has_new_leader = |state: &Leadership| state.leader.is_some() && !state.is_leader;
            loop {
                consensus.transfer(to).await?;
                // The request can be lost, or arrive before the last entries are on the other
                // member's disk. No one can write until a leader is elected, so the request is
                // repeated. A member that has already started its election ignores it.
                let elected = leadership.wait_for(has_new_leader);
                if let Ok(state) = tokio::time::timeout(self.settings.election_timeout / 2, elected).await {
                    let state = *state.map_err(|_| Unavailable::Stopped)?;
                    return if state.leader == Some(to) { Ok(()) } else { Err(Error::TransferFailed) };
                }
            }
        };

        tokio::time::timeout(self.settings.timeout, transfer).await.unwrap_or(Err(Error::TransferFailed))
    }

    /// Transfers leadership to an up-to-date voter before shutdown, so that the cluster need not
    /// wait for an election timeout. From then on, this member does not campaign.
    pub async fn hand_over_leadership(&self) {
        self.consensus.stop_campaigning();

        let transfer = async {
            let Some(to) = self.transfer_target().await else { return Ok(()) };
            self.transfer_leadership(to).await?;
            tracing::info!(to = %MemberId(to), "transferred leadership");
            Ok::<(), Error>(())
        };

        let result = tokio::time::timeout(HANDOVER_TIMEOUT, transfer).await;
        if !matches!(result, Ok(Ok(()))) {
            tracing::warn!(
                "cannot transfer leadership within {} s; the other members will hold an election",
                HANDOVER_TIMEOUT.as_secs()
            );
        }
    }

    /// Returns a voter that has responded since this call and is nearly up to date, preferably one
    /// with the highest priority. Older responses do not count, because a member that has just
    /// stopped still appears connected. Returns `None` if this member does not lead or there is no
    /// other voter.
    async fn transfer_target(&self) -> Option<u64> {
        let Members { membership, consensus, clock, .. } = self;
        let started_ms = clock.now_ms();
        loop {
            let mut followers = consensus.followers()?;
            let roster = consensus.roster();
            let others: Vec<u64> = roster.voters().filter(|voter| *voter != membership.local_id.0).collect();
            if others.is_empty() {
                return None;
            }

            followers.retain(|id, _| others.contains(id));
            let last_index = consensus.progress().last;
            let waited = Duration::from_millis(clock.now_ms() - started_ms);

            // A preferred voter may be further away than the one that responds first.
            if waited < PREFERRED_VOTER_TIMEOUT {
                followers.retain(|_, follower| is_connected(follower, self.settings.election_timeout));
                let highest = followers.values().map(|follower| follower.priority).max();
                followers.retain(|_, follower| Some(follower.priority) == highest);
            }

            let ready = followers.iter().filter(|(_, follower)| can_take_over(follower, waited, last_index));
            if let Some((id, _)) = ready.min_by_key(|(_, follower)| Reverse(follower.priority)) {
                return Some(*id);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// While this member is the leader, promotes newly added voters once they have caught up.
    pub async fn promote_pending_voters(self) {
        let mut leadership = self.consensus.leadership();
        while leadership.wait_for(|state| state.is_leader).await.is_ok() {
            tokio::time::sleep(PROMOTION_INTERVAL).await;

            let _guard = self.change_lock.lock().await;
            let Some(status) = self.cluster_status(self.settings.election_timeout / 2) else { continue };
            let Some(id) = status.ready_to_vote(PROMOTION_LAG) else { continue };
            let roster = self.consensus.roster();
            if !self.supports_level(id).await {
                continue;
            }

            let promoted = self.consensus.change(&roster, crate::raft::Change::Promote { id }).await;
            match promoted {
                Ok(_) => {
                    tracing::info!(member = %MemberId(id), "promoted a new member to voter after it caught up")
                }
                Err(error) => {
                    tracing::debug!(?error, member = %MemberId(id), "cannot promote a new member to voter; retrying")
                }
            }
        }
    }

    /// Returns whether `member` supports the cluster's feature level. Replication progress does not
    /// show this, because an older version can store entries that it cannot apply.
    async fn supports_level(&self, member: u64) -> bool {
        let support = level::fetch_support(&self.membership.peers, member).await;
        support.is_some_and(|support| support.supported >= self.membership.view.machine().level())
    }

    /// Periodically asks the peers whether this member has been removed or replaced. A voter finds out
    /// when it requests votes, and so asks only the peers to which it has no connection, unless its
    /// cluster is a recovery that a later one could supersede.
    pub async fn watch_for_removal(self) {
        let Members { membership: MembershipTracker { local_id, peers, .. }, consensus, .. } = &self;
        loop {
            tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
            let is_recovery = peers.timeline().is_some_and(|timeline| timeline.source_cluster != 0);
            let asks_all = is_recovery || consensus.roster().voters().all(|voter| voter != local_id.0);

            let is_asked =
                |other: &Member| other.id != local_id.0 && (asks_all || !peers.is_connected(other.id));
            let others = self.list().into_iter().filter(is_asked);
            let checks =
                futures::future::join_all(others.map(|other| service::check_removal(peers, other.id)));
            let _ = tokio::time::timeout(REMOVAL_CHECK_INTERVAL, checks).await;
        }
    }

    /// Waits until this member has been removed from the cluster and is no longer the leader.
    pub async fn removed(&self) {
        if self.membership.peers.removal().wait_for(|removed| *removed).await.is_err() {
            std::future::pending::<()>().await;
        }

        // A cluster that was replaced needs no next leader.
        if self.membership.peers.successor().is_some() {
            return;
        }

        let mut leadership = self.consensus.leadership();
        // The member stops even if the transfer takes too long.
        let _ = tokio::time::timeout(HANDOVER_TIMEOUT, leadership.wait_for(|state| !state.is_leader)).await;
    }

    /// Makes a change through the leader, and returns the members once it is applied here. If this
    /// member removes itself, does not wait for apply.
    async fn change(&self, operation: Operation) -> Result<Vec<Member>, Error> {
        let removes_self = matches!(operation, Operation::Remove(id) if id == self.membership.local_id.0);
        let change = MembershipChange { operation: Some(operation), repeated_wish: false };

        let change_and_apply = async {
            let (index, members) = self.change_with_retry(change).await?;
            // A removed member does not receive the log after its removal.
            while !removes_self && self.consensus.progress().applied < index {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(members)
        };

        tokio::time::timeout(self.settings.timeout, change_and_apply)
            .await
            .unwrap_or(Err(Unavailable::TimedOut.into()))
    }

    /// Performs a membership change on the current leader, retrying until the outcome is known.
    async fn change_with_retry(&self, mut change: MembershipChange) -> Result<ChangeResult, Error> {
        let mut leadership = self.consensus.leadership();
        loop {
            let state = *leadership.borrow_and_update();
            let result = match state.leader {
                _ if state.is_leader => self.change_as_leader(&change).await,
                Some(leader) if leader != self.membership.local_id.0 => {
                    self.forward(leader, change.clone(), &mut leadership).await
                }
                _ => Err(Unavailable::NoLeader.into()),
            };
            match result {
                Err(Error::Unavailable(Unavailable::NoLeader)) => {}
                // The change may have been made already, so mark the next attempt as a retry.
                Err(Error::Unavailable(Unavailable::LeaderChanged)) => change.repeated_wish = true,
                outcome => return outcome,
            }

            // Wait before the next attempt, but only until the leadership changes.
            let changed =
                tokio::time::timeout(self.settings.election_timeout / 4, leadership.changed()).await;
            let is_stopping = matches!(changed, Ok(Err(_)));
            if is_stopping {
                return Err(Unavailable::Stopped.into());
            }
        }
    }

    /// Sends a change to the leader. Fails with `LeaderChanged` if its outcome is unknown.
    async fn forward(
        &self,
        leader: u64,
        change: MembershipChange,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Result<ChangeResult, Error> {
        let peers = &self.membership.peers;
        let channel = peers.channel(leader, Purpose::Forwarding).ok_or(Unavailable::NoLeader)?;
        let mut client = ReconfigurationClient::new(channel);

        let response = tokio::select! {
            biased;
            response = client.change(peers.request_to(leader, change)) => response,
            _ = leadership.changed() => return Err(Unavailable::LeaderChanged.into()),
        };

        match response {
            Ok(outcome) => service::decode_outcome(outcome.into_inner()),
            Err(status) => {
                peers.detect_removal(&status);
                tracing::debug!(%status, "cannot forward a membership change to the leader; retrying");
                Err(Unavailable::LeaderChanged.into())
            }
        }
    }

    /// Validates and commits a membership change as the leader. A change may take several steps.
    /// Waits up to one election timeout for silent members before it judges the cluster's health.
    /// Returns the log index of the resulting membership, and its members.
    async fn change_as_leader(&self, change: &MembershipChange) -> Result<ChangeResult, Error> {
        let Some(operation) = &change.operation else { return Err(Refused::NotFound.into()) };
        let Members { consensus, clock, settings: ChangeSettings { rules, election_timeout, .. }, .. } = self;
        let _guard = self.change_lock.lock().await;
        let started_ms = clock.now_ms();

        loop {
            let roster = consensus.roster();
            // Only responses since the request count. A member that has just died must not count
            // towards a quorum.
            let waited = Duration::from_millis(clock.now_ms() - started_ms);
            let status = self.cluster_status(waited).ok_or(Unavailable::NoLeader)?;
            let may_wait = waited < *election_timeout;
            if may_wait && !status.all_started_are_connected() {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            // Take one step, then evaluate the rules again on the new membership.
            let (step, is_last) = match status.step(*rules, operation, change.repeated_wish) {
                Ok(Step::Last(step)) => (step, true),
                Ok(Step::First(step)) => (step, false),
                Ok(Step::Done) => return Ok((roster.index(), self.list_at(roster.index()).await)),
                Err(Refused::Unhealthy) if may_wait => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(refused) => return Err(refused.into()),
            };
            // A member may vote only if its version supports the cluster's feature level.
            if let crate::raft::Change::Promote { id } = step
                && !self.supports_level(id).await
            {
                return Err(Refused::LearnerNotReady.into());
            }

            match consensus.change(&roster, step).await {
                Ok(index) if is_last => return Ok((index, self.list_at(index).await)),
                Ok(_) => {}
                // An earlier change, or this leader's first entry, is not committed yet.
                Err(ChangeError::Retry) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(ChangeError::Unavailable(unavailable)) => return Err(unavailable.into()),
                Err(ChangeError::Rejected(reason)) => {
                    tracing::warn!(why = reason, "Raft rejected the membership change");
                    return Err(Refused::NotEnoughStarted.into());
                }
            }
        }
    }

    /// Returns the members once this member has applied the log up to `index`.
    async fn list_at(&self, index: u64) -> Vec<Member> {
        while self.consensus.progress().applied < index {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.list()
    }

    /// Returns the state of the membership as the leader knows it, or `None` if this member does
    /// not lead. Members that have responded within `max_silence` count as connected.
    fn cluster_status(&self, max_silence: Duration) -> Option<ClusterStatus> {
        let Members { membership: MembershipTracker { local_id, view, .. }, consensus, .. } = self;
        let followers = consensus.followers()?;
        let roster = consensus.roster();
        let membership_index = roster.index();
        let last_index = consensus.progress().last;
        let machine = view.machine();

        let member_status = |(id, participant): (u64, crate::raft::Participant)| {
            let is_local = id == local_id.0;
            let follower = followers.get(&id).copied().unwrap_or_default();
            MemberStatus {
                id,
                learner: !participant.is_voter && !participant.voter_wanted,
                peer_urls: participant.peer_urls,
                is_voter: participant.is_voter,
                started: machine.members().get(id).is_some_and(|member| !member.name.is_empty()),
                connected: is_local || is_connected(&follower, max_silence),
                is_local,
                matched: if is_local { last_index } else { follower.matched },
            }
        };

        let members = roster.participants.into_iter().map(member_status).collect();
        Some(ClusterStatus {
            members,
            removed: machine.members().removed().collect(),
            membership_index,
            last_index,
        })
    }

    /// Waits until the member `to` has responded since this call and is nearly up to date.
    async fn wait_until_caught_up(&self, to: u64) -> Result<(), Error> {
        let Members { consensus, clock, .. } = self;
        let started_ms = clock.now_ms();
        loop {
            let followers = consensus.followers().ok_or(Error::NotLeader)?;
            let follower = followers.get(&to).ok_or(Error::BadTransferee)?;
            let last_index = consensus.progress().last;
            let waited = Duration::from_millis(clock.now_ms() - started_ms);
            if can_take_over(follower, waited, last_index) {
                return Ok(());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Derives a member ID from `peer_urls` and the current time, as etcd does. On a collision,
    /// advances the timestamp by one second and tries again.
    fn unused_id(&self, peer_urls: &[String]) -> u64 {
        let machine = self.membership.view.machine();
        let is_used = |id: &u64| machine.members().get(*id).is_some() || machine.members().is_removed(*id);
        let mut ids = (self.clock.unix_seconds()..).map(|second| MemberId::at_addition(peer_urls, second).0);
        ids.find(|id| !is_used(id)).expect("the ID sequence is unbounded")
    }
}

fn is_connected(follower: &Follower, max_silence: Duration) -> bool {
    follower.last_contact.is_some_and(|ago| ago < max_silence)
}

/// Returns true if `follower` has responded within `max_silence`, and its log is at most
/// [`TRANSFER_LAG`] entries behind `last_index`.
fn can_take_over(follower: &Follower, max_silence: Duration, last_index: u64) -> bool {
    is_connected(follower, max_silence) && follower.matched + TRANSFER_LAG >= last_index
}

/// Checks peer URLs from a client. Returns them sorted and without duplicates.
fn normalize_peer_urls(peer_urls: &[String]) -> Result<Vec<String>, Refused> {
    const URLS_MAX: usize = 32;
    const URL_BYTES_MAX: usize = 512;
    if peer_urls.len() > URLS_MAX || peer_urls.iter().any(|url| url.len() > URL_BYTES_MAX) {
        return Err(Refused::BadPeerUrls);
    }

    let mut urls = peer_urls
        .iter()
        .map(|url| Url::parse_peer(url).map(|url| url.to_string()))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| Refused::BadPeerUrls)?;

    urls.sort();
    urls.dedup();
    if urls.is_empty() { Err(Refused::BadPeerUrls) } else { Ok(urls) }
}

/// Keeps the peers' addresses, and this member's learner flag, up to date with the applied members.
#[derive(Clone)]
pub struct MembershipTracker {
    pub local_id: MemberId,
    pub view: Arc<View>,
    pub peers: Peers,
    is_learner: Arc<AtomicBool>,
}

impl MembershipTracker {
    pub fn new(local_id: MemberId, view: Arc<View>, peers: Peers) -> MembershipTracker {
        let membership = MembershipTracker { local_id, view, peers, is_learner: Arc::default() };
        membership.refresh();
        membership
    }

    /// Updates the learner flag and the peer table. Call this after every membership change.
    pub fn refresh(&self) {
        let members = self.view.machine().members().clone();
        let is_learner = members.get(self.local_id.0).is_some_and(|member| member.is_learner);
        self.is_learner.store(is_learner, Ordering::Relaxed);

        for member in members.iter() {
            self.peers.set_addresses(member.id, &member.peer_urls);
        }
        self.peers.retain(|id| members.get(id).is_some());
        self.peers.set_removed(members.removed());
        self.peers.incarnations().prune(|id| members.is_removed(id));
    }
}
