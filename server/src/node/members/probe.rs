//! Checks which members respond to this one, and reads their progress and their wall clocks.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tenure_data::ids::MemberId;
use tenure_data::recovery::replaces;
use tenure_data::urls::Address;
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_problems::clocks::{Reading, SKEW_MAX_MS};
use tenure_proto::internal::{ClusterDescription, DescribeRequest, DnsNames};

use super::{Members, Refused};
use crate::peers::Purpose;

/// The state of a member that responds.
#[derive(Clone)]
pub struct Probed {
    pub applied: u64,
    pub clock: Reading,
    /// `None` if its version does not tell them.
    pub dns_names: Option<DnsNames>,
}

impl Members {
    /// Queries a member. Returns `None` if it does not respond within an election timeout. Needs no
    /// quorum.
    pub async fn probe(&self, member: u64) -> Option<Probed> {
        if member == self.membership.local_id.0 {
            let applied = self.consensus.progress().applied;
            return Some(Probed { applied, clock: Reading::default(), dns_names: Some(self.dns_names()) });
        }

        let mut client = JoiningClient::new(self.membership.peers.channel(member, Purpose::Forwarding)?);
        let sent_ms = self.clock.now_ms();
        let sent_unix_ms = self.clock.unix_ms();
        let call = client.describe(DescribeRequest::default());
        let response = tokio::time::timeout(self.settings.election_timeout, call).await;
        let description = response.ok()?.ok()?.into_inner();
        // Ignore a response from another cluster, which may have taken over the address.
        if description.cluster != self.membership.peers.cluster().0 {
            return None;
        }

        // Assume that the remote clock was read halfway through the round trip.
        let round_trip_ms = self.clock.now_ms() - sent_ms;
        let ahead_ms = description.unix_ms.wrapping_sub(sent_unix_ms + round_trip_ms / 2).cast_signed();
        let ClusterDescription { applied, dns_names, .. } = description;
        Some(Probed { applied, clock: Reading { ahead_ms, round_trip_ms }, dns_names })
    }

    /// Returns the names that this member's DNS exposes.
    pub(super) fn dns_names(&self) -> DnsNames {
        let auth_enabled = self.membership.view.auth_enabled();
        let prefixes = self.settings.dns_names.as_ref().map(|names| names.prefixes(auth_enabled));
        DnsNames { prefixes: prefixes.unwrap_or_default().to_vec() }
    }

    /// Fails if a recovered cluster runs at `peer_urls`, and would stop the members of this one when they
    /// call `member` there.
    pub(super) async fn check_no_successor(&self, member: u64, peer_urls: &[String]) -> Result<(), Refused> {
        let peers = &self.membership.peers;
        let mut client = JoiningClient::new(peers.channel_to(peer_urls));
        let call = client.describe(DescribeRequest::default());
        let Ok(Ok(response)) = tokio::time::timeout(self.settings.election_timeout, call).await else {
            return Ok(());
        };

        let ClusterDescription { cluster, member: receiver, timeline, .. } = response.into_inner();
        let called = Address::parse(peer_urls);
        let stops = timeline.is_some_and(|timeline| {
            replaces(&timeline, MemberId(receiver), peers.cluster(), MemberId(member), Some(&called))
        });
        if stops && cluster != peers.cluster().0 { Err(Refused::HostRunsCopy) } else { Ok(()) }
    }

    /// Returns the median wall-clock time of the voters that respond, and the lower one on a tie,
    /// because a raise of the revision cannot be undone.
    ///
    /// A majority that agrees includes the median, so a silent member delays the result only if the
    /// clocks differ.
    pub async fn median_unix_ms(&self) -> u64 {
        let voters = self.consensus.voters();
        let majority = tenure_proto::majority(voters.len());
        let mut probes: FuturesUnordered<_> = voters.iter().map(|voter| self.probe(*voter)).collect();

        // Offsets are relative to this member's clock.
        let mut ahead_ms: Vec<i64> = Vec::new();
        while let Some(probed) = probes.next().await {
            ahead_ms.extend(probed.map(|probed| probed.clock.ahead_ms));
            ahead_ms.sort_unstable();
            if ahead_ms
                .windows(majority)
                .any(|clocks| clocks[0].abs_diff(clocks[majority - 1]) <= SKEW_MAX_MS)
            {
                break;
            }
        }

        let median_ms = ahead_ms.get(ahead_ms.len().saturating_sub(1) / 2);
        self.clock.unix_ms().saturating_add_signed(median_ms.copied().unwrap_or(0))
    }
}
