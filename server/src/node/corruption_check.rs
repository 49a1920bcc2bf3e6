//! Checks that all members have the same history, users and roles. The leader asks each member for
//! a checksum of the changes since the two last agreed, up to a revision that both have reached,
//! and compares it with its own. Applying entries is deterministic and the disks are checksummed,
//! so a difference means a bug or a faulty disk. The leader then raises the CORRUPT alarm, which
//! names the member and makes the cluster refuse all requests, before wrong data reaches more
//! clients.
//!
//! After a change of leader, and from time to time, the whole history is compared and not only what
//! is new.
//!
//! Checksums are comparable only over the same window. Before raising an alarm the leader asks all
//! members again, and the majority of those that respond decides which are wrong. The check never
//! waits for a member that is down; it is compared once it is back.

mod service;
mod sum;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::MemberId;
use tenure_grpc::internal::audit_client::AuditClient;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tenure_proto::internal::HistorySum;
use tenure_proto::internal::command::Operation;
use tenure_proto::majority;
use tenure_state::level::OLDEST;
use tenure_state::{Fatal, Revision};

pub use service::Service;
use sum::{Outcome, Window};

use super::leases::command;
use super::writer::Writer;
use crate::metrics::Duties;
use crate::peers::{Peers, Purpose};
use crate::raft::{Consensus, View};

/// A new leader's first check starts after this fraction of the interval, so that a difference
/// revealed by the election is found early.
const FIRST_DELAY_DIVISOR: u32 = 10;
/// Number of rounds after which the whole history is compared again, because old data may have
/// decayed on disk.
const ROUNDS_PER_FULL_CHECK: u32 = 36;
/// Maximum number of attempts for a window when a compaction interferes or a member lags behind,
/// and the delay between attempts with such a member.
const ATTEMPTS_MAX: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum time that a member may take for a checksum of its whole history.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(2);

/// Task that runs on every member, but works only on the leader.
pub struct CorruptionCheck {
    pub view: Arc<View>,
    pub writer: Writer,
    pub consensus: Consensus,
    pub peers: Peers,
    pub duties: Duties,
}

/// Revision up to which each member agreed with this one. Discarded when the leadership ends.
type VerifiedRevisions = BTreeMap<u64, Revision>;

impl CorruptionCheck {
    /// Compares the members every `interval` while this member leads. Zero disables the check.
    pub async fn run(self, interval: Duration) {
        if interval.is_zero() {
            return;
        }

        let mut leadership = self.consensus.leadership();
        loop {
            if leadership.wait_for(|state| state.is_leader).await.is_err() {
                return;
            }

            let mut verified = VerifiedRevisions::new();
            let mut delay = interval / FIRST_DELAY_DIVISOR;
            for round in 0u32.. {
                tokio::time::sleep(delay).await;
                if !leadership.borrow().is_leader {
                    break;
                }

                if round % ROUNDS_PER_FULL_CHECK == 0 {
                    verified.clear();
                }
                let result = self.compare_members(&mut verified).await;
                self.duties.record("compare the members' data", &result, interval);
                if let Err(fatal) = result {
                    tracing::error!(%fatal, "cannot compute the checksum of the local history");
                }
                delay = interval;
            }
        }
    }

    /// Compares each peer's history with the local one, starting after the peer's revision in
    /// `verified`. Advances `verified` on a match, and investigates the first mismatch.
    async fn compare_members(&self, verified: &mut VerifiedRevisions) -> Result<(), Fatal> {
        // Below this level, the alarm could not be proposed, and older members may hash other records.
        if self.view.machine().level() < OLDEST {
            return Ok(());
        }
        // Once the alarm is raised, another comparison would add nothing.
        if self.view.machine().alarms().is_raised(AlarmType::Corrupt) {
            return Ok(());
        }

        let full_window = self.full_window();
        let others = self.other_members();
        verified.retain(|member, _| others.contains(member));

        let mut matching_members = 0;
        let mut verified_revision = Revision(0);
        for member in others {
            // Compare up to the newest revision, which no member can have compacted yet. The pin
            // keeps the local records from being deleted during the comparison.
            let upto = self.view.machine().revision();
            let _pin = self.view.pin(upto);
            let after = verified.get(&member).copied().unwrap_or(full_window.after);
            if after >= upto {
                continue;
            }

            let window = Window { after, upto, ..full_window };
            match self.collect_checksums(&[member], window).await? {
                // Only the local checksum was computed.
                Some(checksums) if checksums.len() < 2 => {
                    tracing::debug!(member = %MemberId(member), "member did not respond to the corruption check")
                }
                Some(checksums) if all_equal(&checksums) => {
                    verified.insert(member, upto);
                    matching_members += 1;
                    verified_revision = upto;
                }
                Some(_) => return self.raise_alarms(window).await,
                None => tracing::debug!("corruption check interrupted by a compaction; retrying later"),
            }
        }

        if matching_members > 0 {
            tracing::info!(
                revision = verified_revision.0,
                members = matching_members,
                "corruption check passed: the history checksums match"
            );
        }
        Ok(())
    }

    /// Returns the window that covers the whole history up to the current revision.
    fn full_window(&self) -> Window {
        let machine = self.view.machine();
        Window {
            after: Revision(0),
            upto: machine.revision(),
            floor: machine.compacted(),
            auth_revision: machine.auth().revision(),
        }
    }

    fn other_members(&self) -> Vec<u64> {
        let local_id = self.peers.local_id().0;
        let machine = self.view.machine();
        machine.members().iter().map(|member| member.id).filter(|id| *id != local_id).collect()
    }

    /// Compares the checksums of all members after a mismatch, and raises the CORRUPT alarm for
    /// each member that differs from the majority (or from the leader, if there is no majority).
    /// Raises none if the checksums now match or cannot be collected.
    async fn raise_alarms(&self, window: Window) -> Result<(), Fatal> {
        let local_id = self.peers.local_id().0;
        let others = self.other_members();

        // Extend the window to the newest revision, at which every member still has the history.
        let latest = self.full_window();
        let window = Window { upto: latest.upto, auth_revision: latest.auth_revision, ..window };

        let _pin = self.view.pin(window.upto);
        let Some(checksums) = self.collect_checksums(&others, window).await? else { return Ok(()) };
        if all_equal(&checksums) {
            tracing::warn!(sums = ?checksums, "history checksums differed between members, but matched on a second check");
            return Ok(());
        }

        let verdict = Verdict::new(local_id, &checksums);
        let summaries: Vec<String> = checksums
            .iter()
            .map(|(member, sum)| {
                format!("{}: {:08x} of {} records", MemberId(*member), sum.hash, sum.records)
            })
            .collect();
        let basis = if verdict.by_majority {
            "this member differs from the majority"
        } else {
            "no majority agrees; the leader is assumed to be correct"
        };

        for member in verdict.corrupt {
            tracing::error!(
                member = %MemberId(member), after = window.after.0, upto = window.upto.0, sums = summaries.join(", "),
                "history differs between members ({basis}): raising the CORRUPT alarm; take a backup from a healthy member, \
                 replace the corrupt member (tenure member replace), then run etcdctl alarm disarm"
            );
            self.activate_alarm(member).await;
        }
        Ok(())
    }

    /// Proposes the CORRUPT alarm for `member`. A failure is only logged.
    async fn activate_alarm(&self, member: u64) {
        let alarm = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: member,
            alarm: AlarmType::Corrupt as i32,
        };
        if let Err(error) = self.writer.write_internal(command(Operation::Alarm(alarm))).await {
            tracing::error!(?error, "cannot raise the CORRUPT alarm; retrying at the next check");
        }
    }

    /// Returns the checksums of this member and of those `members` that respond, all over the same
    /// window. The window's floor rises to the highest floor of any member. Returns `None` if a
    /// compaction went beyond the window, the local checksum is unavailable, or the attempts run
    /// out.
    async fn collect_checksums(
        &self,
        members: &[u64],
        mut window: Window,
    ) -> Result<Option<BTreeMap<u64, HistorySum>>, Fatal> {
        let local_id = self.peers.local_id().0;
        let mut unresponsive = BTreeSet::new();

        'window: for _ in 0..ATTEMPTS_MAX {
            let mut checksums = BTreeMap::new();
            for member in members.iter().copied().chain([local_id]) {
                if unresponsive.contains(&member) {
                    continue;
                }

                let outcome = if member == local_id {
                    Some(sum::compute(&self.view, window).await?)
                } else {
                    self.request_checksum(member, window).await
                };
                match outcome {
                    Some(Outcome::Sum(sum)) => {
                        checksums.insert(member, sum);
                    }
                    Some(Outcome::Compacted(floor)) if floor > window.upto => return Ok(None),
                    Some(Outcome::Compacted(floor)) => {
                        // The checksums so far cover another window, so start over.
                        window.floor = window.floor.max(floor);
                        continue 'window;
                    }
                    Some(Outcome::Behind(_)) | None => {
                        unresponsive.insert(member);
                    }
                }
            }

            // The local checksum is missing if users or roles changed after the window was chosen.
            return Ok(checksums.contains_key(&local_id).then_some(checksums));
        }
        Ok(None)
    }

    /// Requests a member's checksum, and retries while the member lags behind the window. Returns
    /// `None` if the member does not respond, or its response is invalid. Returns `Behind` if it
    /// still lags after the last attempt.
    async fn request_checksum(&self, member: u64, window: Window) -> Option<Outcome> {
        let mut client = AuditClient::new(self.peers.channel(member, Purpose::Forwarding)?);
        for _ in 0..ATTEMPTS_MAX {
            let call = client.sum_history(self.peers.request_to(member, window.to_request()));
            match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
                Ok(Ok(response)) => match Outcome::from_response(response.into_inner())? {
                    Outcome::Behind(_) => tokio::time::sleep(RETRY_DELAY).await,
                    outcome => return Some(outcome),
                },
                Ok(Err(status)) => {
                    tracing::debug!(member = %MemberId(member), %status, "checksum request failed");
                    return None;
                }
                Err(_) => return None,
            }
        }
        Some(Outcome::Behind(window.after))
    }
}

fn all_equal(checksums: &BTreeMap<u64, HistorySum>) -> bool {
    let mut values = checksums.values();
    let first = values.next();
    values.all(|sum| Some(sum) == first)
}

/// Result of comparing all members that responded.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    corrupt: Vec<u64>,
    /// More than half of the members that responded agree. Otherwise the leader is assumed to be
    /// right.
    by_majority: bool,
}

impl Verdict {
    /// Marks as corrupt each member whose checksum differs from the majority's, or else the leader's.
    fn new(leader: u64, checksums: &BTreeMap<u64, HistorySum>) -> Verdict {
        let votes = |sum: &HistorySum| checksums.values().filter(|other| *other == sum).count();
        let agreed = checksums.values().find(|sum| votes(sum) >= majority(checksums.len()));
        let reference = agreed.or(checksums.get(&leader));

        let corrupt =
            checksums.iter().filter(|(_, sum)| Some(*sum) != reference).map(|(member, _)| *member).collect();
        Verdict { corrupt, by_majority: agreed.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(checksums: &[(u64, u32)]) -> (Vec<u64>, bool) {
        let checksums = checksums
            .iter()
            .map(|(member, hash)| (*member, HistorySum { hash: *hash, records: 1 }))
            .collect();
        let Verdict { corrupt, by_majority } = Verdict::new(1, &checksums);
        (corrupt, by_majority)
    }

    #[test]
    fn majority_overrules_the_leader() {
        assert_eq!(verdict(&[(1, 7), (2, 7), (3, 8)]), (vec![3], true));
        assert_eq!(verdict(&[(1, 8), (2, 7), (3, 7)]), (vec![1], true));
        assert_eq!(verdict(&[(1, 1), (2, 7), (3, 7), (4, 7), (5, 9)]), (vec![1, 5], true));
    }

    #[test]
    fn leader_checksum_is_the_reference_when_none_has_a_majority() {
        assert_eq!(verdict(&[(1, 7), (2, 8)]), (vec![2], false));
        assert_eq!(verdict(&[(1, 7), (2, 8), (3, 9)]), (vec![2, 3], false));
        assert_eq!(verdict(&[(1, 7), (2, 8), (3, 7), (4, 8)]), (vec![2, 4], false));
    }
}
