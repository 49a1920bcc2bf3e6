//! Checks which members respond to this one, and reads their progress and their wall clocks.

use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::DescribeRequest;
use tenure_recipes::problems::clocks::Reading;

use super::Members;
use crate::peers::Lane;

/// The state of a member that responds.
#[derive(Clone, Copy)]
pub struct Probed {
    pub applied: u64,
    /// `None` if the member is too old to report its time.
    pub clock: Option<Reading>,
}

impl Members {
    /// Queries a member. Returns `None` if it does not respond within an election timeout. Needs no
    /// quorum.
    pub async fn probe(&self, member: u64) -> Option<Probed> {
        if member == self.membership.local_id.0 {
            return Some(Probed {
                applied: self.consensus.progress().applied,
                clock: Some(Reading::default()),
            });
        }

        // Another cluster may have taken over the address.
        let (cluster, probed) = self.probe_address(member).await?;
        (cluster == self.membership.peers.cluster().0).then_some(probed)
    }

    /// Returns the cluster ID and the state of the process at another member's address.
    async fn probe_address(&self, member: u64) -> Option<(u64, Probed)> {
        let mut client = JoiningClient::new(self.membership.peers.channel(member, Lane::Forwarding)?);
        let sent_ms = self.clock.now_ms();
        let sent_unix_ms = self.clock.unix_ms();
        let call = client.describe(DescribeRequest::default());
        let response = tokio::time::timeout(self.settings.election_timeout, call).await;
        let description = response.ok()?.ok()?.into_inner();

        // Assume that the remote clock was read halfway through the round trip.
        let round_trip_ms = self.clock.now_ms() - sent_ms;
        let ahead_ms = description.unix_ms.wrapping_sub(sent_unix_ms + round_trip_ms / 2).cast_signed();
        let clock = (description.unix_ms > 0).then_some(Reading { ahead_ms, round_trip_ms });
        Some((description.cluster, Probed { applied: description.applied, clock }))
    }

    /// Returns the median wall-clock time of the reachable members (the upper median on a tie).
    pub async fn median_unix_ms(&self) -> u64 {
        // Offsets are relative to this member's clock, so its own is 0.
        let mut ahead_ms = vec![0];
        for other in self.ids().into_iter().filter(|id| *id != self.membership.local_id.0) {
            ahead_ms
                .extend(self.probe_address(other).await.and_then(|(_, probed)| Some(probed.clock?.ahead_ms)));
        }

        ahead_ms.sort_unstable();
        self.clock.unix_ms().saturating_add_signed(ahead_ms[ahead_ms.len() / 2])
    }
}
