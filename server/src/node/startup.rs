//! The steps between the start of a node and its first client.

use std::sync::Arc;
use std::time::Duration;

use tenure_data::data_dir::{Identity, Origin};
use tenure_data::ids::MemberId;
use tenure_state::level::OLDEST;

use super::level::Support;
use super::{Node, StartError};
use crate::joining::{self, Admission, Inquiry};
use crate::peers::incarnations::Stage;
use crate::transport::net::Net;

/// Interval between two checks whether this member can serve.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time that a member waits for the cluster's feature level before it serves.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between two searches for the reason why this member cannot serve yet.
const EXPLANATION_INTERVAL: Duration = Duration::from_millis(250);

impl Node {
    /// Waits until the cluster admits this member, then enables Raft. Does nothing if the member is
    /// already admitted. The peer services must be running. `claim` persists the member's identity.
    /// `grace` is the time to wait for silent members before founding a cluster without them.
    pub async fn join_cluster<E: From<joining::Error>>(
        &self,
        identity: &Identity,
        net: &Arc<dyn Net>,
        grace: Duration,
        claim: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        if self.peers.incarnations().stage() == Stage::Admitted {
            return Ok(());
        }
        Admission::new(identity, &self.peers, net, &*self.clock).run(grace, claim).await?;

        // Bootstrap before accepting Raft calls, because openraft cannot bootstrap after a vote.
        if identity.origin == Origin::Founded {
            let founded = self.consensus.bootstrap(identity.first_members.clone()).await;
            founded.map_err(|error| joining::Error::Founding(error.to_string()))?;
        }
        self.peers.incarnations().set_stage(Stage::Admitted);
        Ok(())
    }

    /// Waits until this member can serve clients, which requires all of the following:
    ///
    /// - There is a leader.
    /// - All entries acknowledged earlier are applied here, so that clients never see an older
    ///   state than before.
    /// - If this member leads, it tracks lease deadlines.
    /// - The log contains this member's name and addresses.
    /// - The cluster is at the highest feature level that this member allows. After a short timeout
    ///   [`OLDEST`] suffices, because another member may run an older version.
    ///
    /// Fails if a member keeps the cluster below [`OLDEST`].
    pub async fn ready(&self, member: MemberId) -> Result<(), StartError> {
        while self.read_index.confirm().await.is_err() {
            if let Some(failure) = self.consensus.failure() {
                return Err(StartError::new(failure));
            }
        }

        let outdated = async {
            if self.levels.current() >= OLDEST {
                std::future::pending::<()>().await;
            }
            self.levels.find_outdated_member().await
        };
        tokio::select! {
            biased;
            result = self.wait_until_serviceable(member) => result,
            (peer, Support { allowed, supported }) = outdated => {
                let member = if peer.name.is_empty() { MemberId(peer.id).to_string() } else { peer.name };
                Err(if supported >= OLDEST {
                    StartError::HeldLevel { member, level: allowed }
                } else {
                    StartError::OutdatedMember { member, level: supported }
                })
            }
        }
    }

    /// Waits for the conditions of [`Node::ready`] that remain once this member has caught up.
    async fn wait_until_serviceable(&self, member: MemberId) -> Result<(), StartError> {
        let leadership = self.consensus.leadership();
        let mut waited_ms = 0;
        let mut has_logged_level = false;
        loop {
            let state = *leadership.borrow();
            let is_published =
                self.view.machine().members().get(member.0).is_some_and(|local| !local.name.is_empty());
            let leases_ready = !state.is_leader || self.leases.wait_until_promoted().await.is_ok();
            let has_waited = waited_ms >= self.level_timeout().as_millis();
            let level_ready = self.levels.current() >= if has_waited { OLDEST } else { self.levels.limit() };
            if state.leader.is_some() && is_published && leases_ready && level_ready {
                self.levels.log_limit();
                return Ok(());
            }
            if let Some(failure) = self.consensus.failure() {
                return Err(StartError::new(failure));
            }

            if has_waited && !level_ready && !has_logged_level {
                has_logged_level = true;
                tracing::info!(
                    current = self.levels.current(),
                    required = OLDEST,
                    "waiting for the leader to raise the feature level; if it runs an earlier version, start or \
                     remove the members that are down"
                );
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            waited_ms += POLL_INTERVAL.as_millis();
        }
    }

    /// Keeps the reason why this member does not serve up to date, until it is dropped.
    pub async fn explain_wait(&self, identity: &Identity, inquiry: Inquiry<'_>) -> ! {
        loop {
            let is_admitted = self.peers.incarnations().stage() == Stage::Admitted;
            let has_leader = self.consensus.leadership().borrow().leader.is_some();
            let impairment = self.consensus.health().borrow().impairment;

            if is_admitted && has_leader && impairment.is_none() {
                self.readiness.set_working("catching up with the leader");
            } else {
                let headline = match impairment.filter(|_| has_leader) {
                    _ if !is_admitted => {
                        "this member is starting for the first time and is waiting for a quorum".into()
                    }
                    Some(impairment) => impairment.to_string(),
                    None => "there is no leader, which needs a majority of the voters".to_owned(),
                };
                let mut causes = inquiry.absentees(identity.cluster, &self.other_voters(identity)).await;
                causes.insert(0, headline);
                self.readiness.set_waiting(causes.join("; "));
            }

            tokio::time::sleep(EXPLANATION_INTERVAL).await;
        }
    }

    /// Returns the other voters with their peer URLs. Before the first entry, these are the first
    /// members.
    fn other_voters(&self, identity: &Identity) -> Vec<(MemberId, Vec<String>)> {
        let voters = self.members.list().into_iter().filter(|member| !member.is_learner);
        let mut voters: Vec<_> = voters.map(|voter| (MemberId(voter.id), voter.peer_urls)).collect();
        if voters.is_empty() {
            voters.extend(identity.first_members.iter().map(|(id, urls)| (MemberId(*id), urls.clone())));
        }

        voters.retain(|(id, _)| *id != identity.member);
        voters
    }

    /// Returns how long to wait for the feature level. If a member has never started, the leader's
    /// request to it may have to time out first.
    fn level_timeout(&self) -> Duration {
        let all_started = self.view.machine().members().iter().all(|member| !member.name.is_empty());
        if all_started { LEVEL_TIMEOUT } else { LEVEL_TIMEOUT + 2 * self.peers.response_timeout() }
    }
}
