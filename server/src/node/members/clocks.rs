//! Compares the members' wall clocks and logs those that are far off. Log lines, IDs,
//! certificates and the revision after a recovery depend on the wall clock.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_data::ids::MemberId;
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::DescribeRequest;

use super::Members;
use crate::peers::Lane;

/// Interval between two comparisons.
const INTERVAL: Duration = Duration::from_secs(30);
/// Difference that causes a warning, as in etcd.
const SKEW_MAX_MS: u64 = 1_000;

/// A member's clock compared with this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reading {
    member: u64,
    /// Milliseconds by which it is ahead.
    ahead_ms: i64,
    /// Round-trip time in milliseconds. The clock was read at an unknown moment during it.
    round_trip_ms: u64,
}

impl Members {
    /// Compares the clocks until this member stops. Logs a wrong clock once, and once more when it
    /// is in sync again.
    pub async fn compare_clocks(self) {
        let mut reported = BTreeSet::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut readings =
                vec![Reading { member: self.membership.local_id.0, ahead_ms: 0, round_trip_ms: 0 }];
            for other in self.list() {
                readings.extend(self.read_clock(other.id).await);
            }

            let skewed = skewed_clocks(&readings);
            for reading in &readings {
                let skew = skewed.iter().find(|(member, _)| *member == reading.member);
                let member = MemberId(reading.member);
                let name = self.name(reading.member);
                if let Some((_, ahead_ms)) = skew {
                    let is_newly_skewed = reported.insert(reading.member);
                    if is_newly_skewed {
                        tracing::warn!(
                            %member, name, ahead_ms,
                            "the clock of a member differs from those of the other members by more than a second; check its time synchronisation (NTP)"
                        );
                    }
                } else if reported.remove(&reading.member) {
                    tracing::info!(%member, name, "the clock of a member is in sync again");
                }
            }
        }
    }

    /// Returns the median wall-clock time of the reachable members (the upper median on a tie).
    pub async fn median_unix_ms(&self) -> u64 {
        // Offsets are relative to this member's clock, so its own is 0.
        let mut ahead_ms = vec![0];
        for other in self.list() {
            ahead_ms.extend(self.read_clock(other.id).await.map(|reading| reading.ahead_ms));
        }

        ahead_ms.sort_unstable();
        self.clock.unix_ms().saturating_add_signed(ahead_ms[ahead_ms.len() / 2])
    }

    fn name(&self, id: u64) -> String {
        let machine = self.membership.view.machine();
        machine.members().get(id).map(|member| member.name.clone()).unwrap_or_default()
    }

    /// Measures the clock offset of `member`. Returns `None` if `member` is the local member, does
    /// not respond, or is too old to report its time.
    async fn read_clock(&self, member: u64) -> Option<Reading> {
        if member == self.membership.local_id.0 {
            return None;
        }

        let mut client = JoiningClient::new(self.membership.peers.channel(member, Lane::Forwarding)?);
        let sent_ms = self.clock.now_ms();
        let sent_unix_ms = self.clock.unix_ms();
        let response =
            tokio::time::timeout(self.settings.election_timeout, client.describe(DescribeRequest::default()))
                .await;
        let description = response.ok()?.ok()?.into_inner();

        let round_trip_ms = self.clock.now_ms() - sent_ms;
        // Assume that the remote clock was read halfway through the round trip.
        let local_ms = i64::try_from(sent_unix_ms + round_trip_ms / 2).ok()?;
        let remote_ms = i64::try_from(description.unix_ms).ok().filter(|remote_ms| *remote_ms > 0)?;
        Some(Reading { member, ahead_ms: remote_ms - local_ms, round_trip_ms })
    }
}

/// Returns the members with skewed clocks, and each skew in milliseconds. Skew is measured against
/// the median clock, or against the local clock if there are fewer than three readings.
fn skewed_clocks(readings: &[Reading]) -> Vec<(u64, i64)> {
    let mut offsets: Vec<i64> = readings.iter().map(|reading| reading.ahead_ms).collect();
    offsets.sort_unstable();
    // With fewer than three clocks, the median cannot tell which is wrong, so use the local one.
    let reference = if offsets.len() < 3 { 0 } else { offsets[offsets.len() / 2] };

    // A reading is uncertain by half of its round trip.
    let is_skewed = |reading: &&Reading| {
        (reading.ahead_ms - reference).unsigned_abs() > SKEW_MAX_MS + reading.round_trip_ms.div_ceil(2)
    };
    readings.iter().filter(is_skewed).map(|reading| (reading.member, reading.ahead_ms - reference)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readings(ahead_ms: &[i64]) -> Vec<Reading> {
        let reading = |(member, ahead_ms): (usize, &i64)| Reading {
            member: member as u64,
            ahead_ms: *ahead_ms,
            round_trip_ms: 100,
        };
        ahead_ms.iter().enumerate().map(reading).collect()
    }

    #[test]
    fn every_member_identifies_the_skewed_clock() {
        const HOURS: i64 = 3 * 3_600_000;
        assert_eq!(skewed_clocks(&readings(&[0, 30, -900])), []);
        assert_eq!(skewed_clocks(&readings(&[0, 30, HOURS])), [(2, HOURS - 30)]);

        // Seen from the member whose own clock is wrong: both others are behind.
        assert_eq!(skewed_clocks(&readings(&[0, -HOURS, -HOURS])), [(0, HOURS)]);
        assert_eq!(skewed_clocks(&readings(&[0, -2_000])), [(1, -2_000)]);
        assert_eq!(skewed_clocks(&readings(&[0])), []);
    }

    #[test]
    fn round_trip_time_is_not_reported_as_skew() {
        let slow = Reading { member: 1, ahead_ms: 1_400, round_trip_ms: 1_000 };
        assert_eq!(skewed_clocks(&[Reading { member: 0, ahead_ms: 0, round_trip_ms: 0 }, slow]), []);
    }
}
