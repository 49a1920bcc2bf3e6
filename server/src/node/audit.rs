//! Checks that all members have the same history, users and roles. The leader asks each member for
//! a checksum of the changes since the two last agreed, up to a revision that both have reached, and
//! compares it with its own. Applying entries is deterministic and the disks are checksummed, so a difference means
//! a bug or a faulty disk. The leader then raises the CORRUPT alarm, which names the member and
//! makes the cluster refuse all requests, before wrong data reaches more clients.
//!
//! After a change of leader, and from time to time, the whole history is compared and not only what
//! is new.
//!
//! Checksums are comparable only over the same window. Before raising an alarm the leader asks all
//! members again, and the majority of those that answer decides which are wrong. The audit never
//! waits for a member that is away; it is compared once it is back.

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
use tenure_state::level::{AUTH, INTERNAL_HISTORY};
use tenure_state::{Fatal, Machine, Revision};

pub use service::Service;
use sum::{Outcome, Window};

use super::leases::command;
use super::writer::Writer;
use crate::peers::{Lane, Peers};
use crate::raft::{Consensus, View};

/// A new leader's first audit starts after this fraction of the interval, so that a difference
/// revealed by the election is found early.
const FIRST_PART: u32 = 10;
/// Number of rounds after which the whole history is compared again, because old data may have
/// decayed on disk.
const ROUNDS_UNTIL_ALL: u32 = 36;
/// Maximum number of attempts for a window when a compaction interferes or a member lags behind,
/// and the delay between attempts with such a member.
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum time that a member may take for a checksum of its whole history.
const ANSWER_MAX: Duration = Duration::from_secs(120);

/// Task that runs on every member, but works only on the leader.
pub struct Audit {
    pub view: Arc<View>,
    pub writer: Writer,
    pub consensus: Consensus,
    pub peers: Peers,
}

/// Revision up to which each member agreed with this one. Discarded when the leadership ends.
type Agreed = BTreeMap<u64, Revision>;

impl Audit {
    /// Compares the members every `interval`. Zero disables the audit.
    pub async fn run(self, interval: Duration) {
        if interval.is_zero() {
            return;
        }
        let mut leadership = self.consensus.leadership();
        loop {
            if leadership.wait_for(|now| now.here).await.is_err() {
                return;
            }
            let mut agreed = Agreed::new();
            let mut pause = interval / FIRST_PART;
            for round in 0u32.. {
                tokio::time::sleep(pause).await;
                if !leadership.borrow().here {
                    break;
                }
                if round % ROUNDS_UNTIL_ALL == 0 {
                    agreed.clear();
                }
                if let Err(fatal) = self.round(&mut agreed).await {
                    tracing::error!(%fatal, "could not sum up this member's own history");
                }
                pause = interval;
            }
        }
    }

    /// Compares this member with each of the others once.
    async fn round(&self, agreed: &mut Agreed) -> Result<(), Fatal> {
        let (floor, internal_values, auth_revision, others) = {
            let machine = self.view.machine();
            // The alarm is raised already, and another comparison would add nothing.
            if machine.alarms().is_raised(AlarmType::Corrupt) {
                return Ok(());
            }
            let own = self.peers.own().0;
            let others: Vec<u64> =
                machine.members().iter().map(|member| member.id).filter(|id| *id != own).collect();
            (machine.compacted(), machine.level() >= INTERNAL_HISTORY, auth_revision(&machine), others)
        };
        agreed.retain(|member, _| others.contains(member));
        let mut compared = 0;
        let mut reached = Revision(0);
        for member in others {
            // No member can have compacted the history at the newest revision yet. The pin keeps
            // this member's own until its checksum is complete.
            let upto = self.view.machine().revision();
            let _pin = self.view.pin(upto);
            let after = agreed.get(&member).copied().unwrap_or(Revision(0));
            if after >= upto {
                continue;
            }
            let window = Window { after, upto, floor, internal_values, auth_revision };
            match self.sums(&[member], window).await? {
                Some(sums) if sums.len() < 2 => {
                    tracing::debug!(member = %MemberId(member), "did not answer the audit")
                }
                Some(sums) if agree(&sums) => {
                    agreed.insert(member, upto);
                    (compared, reached) = (compared + 1, upto);
                }
                Some(_) => return self.judge(window).await,
                None => tracing::debug!("a compaction overtook the audit; it goes on the next time"),
            }
        }
        if compared > 0 {
            tracing::info!(
                revision = reached.0,
                members = compared,
                "members hold the same history as this one"
            );
        }
        Ok(())
    }

    /// Asks all members after two of them differed, and raises the alarm for those that are wrong.
    async fn judge(&self, window: Window) -> Result<(), Fatal> {
        let own = self.peers.own().0;
        let (others, window): (Vec<u64>, _) = {
            let machine = self.view.machine();
            let others = machine.members().iter().map(|member| member.id).filter(|id| *id != own).collect();
            // Every member still has all relevant history at the newest revision.
            let upto = machine.revision();
            let auth_revision = auth_revision(&machine);
            (others, Window { upto, auth_revision, ..window })
        };
        let _pin = self.view.pin(window.upto);
        let Some(sums) = self.sums(&others, window).await? else { return Ok(()) };
        if agree(&sums) {
            tracing::warn!(?sums, "members differed in their history, and then did not");
            return Ok(());
        }
        let verdict = Verdict::of(own, &sums);
        let told: Vec<String> = sums
            .iter()
            .map(|(member, sum)| {
                format!("{}: {:08x} of {} records", MemberId(*member), sum.hash, sum.records)
            })
            .collect();
        let by = if verdict.by_majority {
            "most members agree against it"
        } else {
            "there is no majority; the leader is taken to be right"
        };
        for member in verdict.wrong {
            tracing::error!(
                member = %MemberId(member), after = window.after.0, upto = window.upto.0, sums = told.join(", "),
                "history differs between members ({by}): raising the CORRUPT alarm; take a backup from a member that is right, \
                 remove the one that is wrong and add it anew, then etcdctl alarm disarm"
            );
            let alarm = AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id: member,
                alarm: AlarmType::Corrupt as i32,
            };
            if let Err(error) = self.writer.write_own(command(Operation::Alarm(alarm))).await {
                tracing::error!(?error, "could not raise the CORRUPT alarm; trying again at the next audit");
            }
        }
        Ok(())
    }

    /// Returns the checksums of this member and of those `members` that answer, all over the same
    /// window. The window's floor rises to the highest floor of any member. Returns `None` if a
    /// compaction went beyond the window.
    async fn sums(
        &self,
        members: &[u64],
        mut window: Window,
    ) -> Result<Option<BTreeMap<u64, HistorySum>>, Fatal> {
        let own = self.peers.own().0;
        let mut silent = BTreeSet::new();
        'window: for _ in 0..TRIES {
            let mut sums = BTreeMap::new();
            for member in members.iter().copied().chain([own]) {
                if silent.contains(&member) {
                    continue;
                }
                let outcome = match member == own {
                    true => Some(sum::of(&self.view, window).await?),
                    false => self.ask(member, window).await,
                };
                match outcome {
                    Some(Outcome::Sum(sum)) => drop(sums.insert(member, sum)),
                    Some(Outcome::Compacted(floor)) if floor > window.upto => return Ok(None),
                    Some(Outcome::Compacted(floor)) => {
                        window.floor = window.floor.max(floor);
                        continue 'window;
                    }
                    Some(Outcome::Behind(_)) | None => drop(silent.insert(member)),
                }
            }
            // Users have changed since the window was chosen if this member's own sum is missing.
            return Ok(sums.contains_key(&own).then_some(sums));
        }
        Ok(None)
    }

    /// Returns `None` if the member does not answer, or its answer is invalid.
    async fn ask(&self, member: u64, window: Window) -> Option<Outcome> {
        let mut client = AuditClient::new(self.peers.channel(member, Lane::Forwarding)?);
        for _ in 0..TRIES {
            let asked = client.sum_history(self.peers.address(member, window.request()));
            match tokio::time::timeout(ANSWER_MAX, asked).await {
                Ok(Ok(response)) => match Outcome::from_response(response.into_inner())? {
                    Outcome::Behind(_) => tokio::time::sleep(PAUSE).await,
                    outcome => return Some(outcome),
                },
                Ok(Err(status)) => {
                    tracing::debug!(member = %MemberId(member), %status, "no sum from a member");
                    return None;
                }
                Err(_) => return None,
            }
        }
        Some(Outcome::Behind(window.after))
    }
}

/// Returns the revision of users and roles, or 0 while a member may not know them.
fn auth_revision(machine: &Machine) -> u64 {
    if machine.level() < AUTH { 0 } else { machine.auth().revision() }
}

fn agree(sums: &BTreeMap<u64, HistorySum>) -> bool {
    let mut all = sums.values();
    let first = all.next();
    all.all(|sum| Some(sum) == first)
}

/// Result of comparing all members that answered.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    wrong: Vec<u64>,
    /// More than half of the members that answered agree. Otherwise the leader is assumed to be
    /// right.
    by_majority: bool,
}

impl Verdict {
    fn of(leader: u64, sums: &BTreeMap<u64, HistorySum>) -> Verdict {
        let votes = |sum: &HistorySum| sums.values().filter(|other| *other == sum).count();
        let majority = sums.values().find(|sum| 2 * votes(sum) > sums.len());
        let right = majority.or(sums.get(&leader));
        let wrong = sums.iter().filter(|(_, sum)| Some(*sum) != right).map(|(member, _)| *member).collect();
        Verdict { wrong, by_majority: majority.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(sums: &[(u64, u32)]) -> (Vec<u64>, bool) {
        let sums =
            sums.iter().map(|(member, hash)| (*member, HistorySum { hash: *hash, records: 1 })).collect();
        let Verdict { wrong, by_majority } = Verdict::of(1, &sums);
        (wrong, by_majority)
    }

    #[test]
    fn the_majority_decides_who_is_wrong_even_against_the_leader() {
        assert_eq!(verdict(&[(1, 7), (2, 7), (3, 8)]), (vec![3], true));
        assert_eq!(verdict(&[(1, 8), (2, 7), (3, 7)]), (vec![1], true));
        assert_eq!(verdict(&[(1, 1), (2, 7), (3, 7), (4, 7), (5, 9)]), (vec![1, 5], true));
    }

    #[test]
    fn without_a_majority_all_that_differ_from_the_leader_are_named() {
        assert_eq!(verdict(&[(1, 7), (2, 8)]), (vec![2], false));
        assert_eq!(verdict(&[(1, 7), (2, 8), (3, 9)]), (vec![2, 3], false));
        assert_eq!(verdict(&[(1, 7), (2, 8), (3, 7), (4, 8)]), (vec![2, 4], false));
    }
}
