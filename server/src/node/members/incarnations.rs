//! Spreads incarnations to members that were down when they were registered. Calls carry them too,
//! but followers do not call each other, and a leader's streams stay open. The same calls invite the
//! members that have not started yet, whose flags may not lead to this cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_state::Member;

use super::Members;
use crate::joining;
use crate::peers::Purpose;
use crate::peers::incarnations::Stage;

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Members {
    /// Sends the table of member incarnations to every peer, and again whenever the table changes.
    pub async fn spread_incarnations(self) {
        let incarnations = self.membership.peers.incarnations();
        incarnations.reached(Stage::Admitted).await;

        let mut known = incarnations.known();
        // The table that each member has last confirmed.
        let mut delivered = BTreeMap::new();
        loop {
            let table = known.borrow_and_update().clone();
            // A changed table must be sent to every member again.
            delivered.retain(|_, sent| *sent == table);

            let mut recipients = self.list();
            recipients.retain(|member| {
                member.id != self.membership.local_id.0 && !delivered.contains_key(&member.id)
            });
            let exchanges = recipients.into_iter().map(|member| self.exchange(member));
            let outcomes = join_all(exchanges).await;
            for confirmed_id in outcomes.into_iter().flatten() {
                delivered.insert(confirmed_id, table.clone());
            }

            // Wake up periodically too, for new members and those that did not respond.
            let _ = tokio::time::timeout(RETRY_DELAY, known.changed()).await;
        }
    }

    /// Exchanges incarnation tables with `member`. Returns its ID, or `None` on error or conflict.
    async fn exchange(&self, member: Member) -> Option<u64> {
        let peers = &self.membership.peers;
        let mut request = joining::registration_request(peers);
        if member.name.is_empty() {
            request.inviter = self.local_address().map(|address| address.to_strings()).unwrap_or_default();
        }

        let member = member.id;
        let mut client = JoiningClient::new(peers.channel(member, Purpose::Forwarding)?);
        let call = client.describe(peers.request_to(member, request));
        let response = tokio::time::timeout(self.settings.election_timeout, call).await;
        let response = response.ok()?.ok()?.into_inner();

        if response.cluster != peers.cluster().0 {
            return None;
        }
        peers.incarnations().merge(MemberId(member), &response.incarnations).ok()?;
        Some(member)
    }

    /// Waits until a peer reports a different incarnation for this member's ID. The caller must
    /// then shut this member down.
    pub async fn wait_for_incarnation_conflict(&self) {
        self.membership.peers.incarnations().reached(Stage::Refused).await;
    }
}
