//! Tracks how long each lease has left, so that a renewal needs no log entry. The leader counts
//! deadlines. Every member records the renewals that leaders announce. The lessor follows the
//! effects of applied commands and reports which leases have expired. It knows neither keys nor the
//! log and reads no clock: every `now` comes from the caller, from one monotonic clock of this
//! process.
//!
//! docs/internals/leases.md has an introduction with diagrams.
//!
//! # No lease ends early
//!
//! A client that receives a TTL counts the seconds from the sending of its request. The lease is
//! not removed before they have passed, whichever member leads. Three rules ensure this:
//!
//! - **Request, then ReadIndex, then deadline.** The caller confirms its leadership in a round that
//!   starts after the renewal arrived (`received_at`) and ends before it calls [`Lessor::renew`]
//!   (`now`). Deadlines count from `now`, the client counts from before `received_at`, so the
//!   client's time ends first. A newer leader can only have been elected after the round began, and
//!   counts the lease from then.
//! - **Removal excludes renewal.** A lease returned by [`Lessor::expired`] is never renewed again
//!   in this term. Its removal may already be in the log, and a proposal with an unknown outcome
//!   may still be applied. Nothing is lost, because its time had run out.
//! - **A checkpoint never undercuts a promise.** A checkpoint tells the next leader to count less
//!   than the full TTL. Once one has been returned, a renewal is confirmed only after the log has
//!   recorded the full TTL again ([`Renewal::ResetCheckpoint`]). Conversely, a checkpoint that
//!   still stands proves that the lease was not renewed since.
//!
//! # An abandoned lease ends in time
//!
//! Renewals are not in the log, but each is confirmed only after a majority was notified of it
//! ([`Lessor::renewal_announced`]). Every member records, by its own clock, until when a lease may
//! last. A new leader first gives each lease its full TTL. Then it asks the members and takes the
//! latest time that a majority knows ([`Lessor::apply_report`]); every majority includes a member
//! that was notified of the last renewal. With *election* for one election timeout:
//!
//! - Under one leader, a lease ends its TTL after the last renewal.
//! - After changes of leader it ends at that time, or at the last change if that is later, plus one
//!   *election*, however often the leader changed. Time added by a change of leader is never
//!   reported to others (`base_deadline`), so it does not accumulate.
//! - A member that was restarted, received a snapshot or sees other voters has lost its records. It
//!   assumes the full TTL from that moment, until the leader has sent it the current times
//!   ([`Lessor::lease_sync`]). This costs time only if a majority is in that state when a leader is
//!   elected, and no more than since the last checkpoint. Only long leases have checkpoints
//!   ([`LessorLimits`]). They are written when a lease has not been renewed for two fifths of its
//!   TTL ([`Countdown::checkpoint_due`]), and again each time half of the rest has passed.
//! - When very many leases end together, they are spread out ([`LessorLimits`]).
//!
//! The caller must ensure two things. A member accepts renewals, times and report requests only
//! from the leader of its persisted vote, so that it rejects an earlier leader's messages once it
//! has reported. And it reports only after it has applied everything that the leader found in the
//! log.
//!
//! # Cost
//!
//! A renewal is one lookup and one store. The queues are lazy: an entry is never later than its
//! lease's deadline or checkpoint, and is moved when its turn comes.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::change::{Effect, LeaseId};
use crate::lease::Lease;

mod countdown;
mod queue;
mod quorum_report;
mod renewal;
mod replica;
mod spread;
mod timers;

pub use quorum_report::QuorumReport;
pub use timers::LeaseTimers;

use countdown::Countdown;
use replica::LeaseReplica;
use timers::{VISITS_MAX, queue_checkpoint};

/// Milliseconds of a monotonic clock with an arbitrary origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Millis(pub u64);

impl Millis {
    pub fn plus(self, ms: u64) -> Millis {
        Millis(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds since `earlier`, or 0 if it is later.
    pub fn since(self, earlier: Millis) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Limits on the log entries that the lessor causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LessorLimits {
    /// Maximum number of expiries per second after a change of leader. All leases with one TTL
    /// would otherwise end together and crowd out clients.
    pub expiries_per_second: u32,
    /// Maximum extra time that spreading may give a lease. With too many leases, the rate rises
    /// instead.
    pub spread_ms_max: u64,
    /// Maximum interval at which the remaining time of idle leases is replicated; `None` disables
    /// it.
    pub checkpoint_interval_ms: Option<u64>,
    /// Longest TTL of an ordinary lease. Such a lease gets no checkpoints, so that none of its
    /// renewals waits for the log.
    pub ordinary_ttl_max_s: i64,
}

impl LessorLimits {
    /// Returns the maximum interval between the checkpoints of a lease, or `None` if it gets none.
    fn checkpoint_interval_s(&self, ttl_s: i64) -> Option<i64> {
        let interval_ms = self.checkpoint_interval_ms.filter(|_| ttl_s > self.ordinary_ttl_max_s)?;
        Some(i64::try_from(interval_ms / 1_000).unwrap_or(i64::MAX).max(1))
    }
}

impl Default for LessorLimits {
    fn default() -> LessorLimits {
        LessorLimits {
            expiries_per_second: 2_000,
            spread_ms_max: 10_000,
            checkpoint_interval_ms: Some(300_000),
            ordinary_ttl_max_s: 300,
        }
    }
}

/// Result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// Renewed. Report this TTL to the client.
    Renewed { ttl_s: i64 },
    /// The lease does not exist. Report a TTL of 0.
    Unknown,
    /// The lease has expired. Wait for [`Effect::LeaseGone`] and report a TTL of 0, or retry at the
    /// next leader if the leadership is lost.
    Expiring,
    /// Propose a `LeaseCheckpoint` with this epoch and the full TTL, and call again with the same
    /// `received_at` once it is applied. Happens about once per checkpoint of the lease.
    ResetCheckpoint { epoch: u64, ttl_s: i64 },
    /// Send the renewal to the leader.
    NotLeader,
}

/// Remaining time of a lease in whole seconds, rounded down as in etcd. Can exceed the granted TTL
/// just after a change of leader. 0 while the lease is being removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    pub granted_s: i64,
    pub remaining_s: i64,
}

/// A remaining time to replicate, rounded up to seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub id: LeaseId,
    pub epoch: u64,
    pub remaining_s: i64,
}

/// Maximum remaining time of a lease, in milliseconds from the moment of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaxRemaining {
    pub id: LeaseId,
    pub left_ms: u64,
}

/// Completeness of a member's records of renewals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordStatus {
    /// Number of times that the records were lost. Times sent by the leader apply to one period
    /// only; what it knew before is outdated.
    pub resets: u64,
    /// The member has received all of the leader's times since then.
    pub complete: bool,
}

/// The lease times of this member: the deadlines that it tracks as leader, and those replicated
/// to it.
#[derive(Debug)]
pub struct Lessor {
    limits: LessorLimits,
    replica: LeaseReplica,
    timers: Option<LeaseTimers>,
}

impl Lessor {
    pub fn new(limits: LessorLimits) -> Lessor {
        Lessor { limits, replica: LeaseReplica::default(), timers: None }
    }

    /// Returns the term in which this member was promoted, or `None` if it is not the leader.
    pub fn term(&self) -> Option<u64> {
        self.timers.as_ref().map(|timers| timers.term)
    }

    pub fn limits(&self) -> LessorLimits {
        self.limits
    }

    /// Returns the number of lease timers, which is 0 on a follower.
    pub fn len(&self) -> usize {
        self.timers.as_ref().map_or(0, |timers| timers.leases.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Rebuilds the replicated deadlines from `leases`, at startup or after installing a snapshot.
    /// Must be called before any later entry is applied.
    pub fn restored<'a>(&mut self, now: Millis, leases: impl IntoIterator<Item = (LeaseId, &'a Lease)>) {
        self.replica.restored(now, leases);
    }

    /// Starts the lease timers after this member has become the leader. Each lease gets its last
    /// checkpointed TTL plus `extension_ms` (one election timeout), to cover the time without a
    /// leader.
    ///
    /// Call this once an entry of `term` has been applied, with the leases at that point. All
    /// effects up to `applied_index` must already have been passed to [`Lessor::apply_effect`].
    pub fn promote<'a>(
        &mut self,
        term: u64,
        applied_index: u64,
        now: Millis,
        leases: impl IntoIterator<Item = (LeaseId, &'a Lease)>,
        extension_ms: u64,
    ) {
        self.promote_with(LeaseTimers::new(term, applied_index, now, leases, extension_ms, &self.limits));
    }

    /// Installs the lease timers of a new leader, built with [`LeaseTimers::new`].
    pub fn promote_with(&mut self, timers: LeaseTimers) {
        self.timers = Some(timers);
    }

    /// Shortens a new leader's provisional lease deadlines to those reported by a quorum.
    ///
    /// Processes up to `limit` leases with ids above `after`, and returns the id to resume after if
    /// more may remain. Does nothing if the term has changed or a report was already applied.
    pub fn apply_report(
        &mut self,
        term: u64,
        report: &QuorumReport,
        after: Option<LeaseId>,
        limit: usize,
        now: Millis,
    ) -> Option<LeaseId> {
        let timers = self.timers.as_mut().filter(|timers| timers.term == term && !timers.has_report)?;

        let ids: Vec<LeaseId> = leases_after(&timers.leases, after).take(limit).map(|(id, _)| *id).collect();
        for id in &ids {
            if let Some(deadline) = report.deadline(*id, self.replica.deadline(*id)) {
                timers.apply_report(*id, deadline, now);
            }
        }

        // A short page is the last one.
        let next = ids.last().filter(|_| ids.len() == limit).copied();
        timers.has_report = next.is_none();
        next
    }

    /// Returns whether this leader has applied a quorum's report of lease deadlines. It must not
    /// sync deadlines to followers before that.
    pub fn has_report(&self) -> bool {
        self.timers.as_ref().is_some_and(|timers| timers.has_report)
    }

    /// Records that the leader (possibly this member) is about to renew these leases, so that a
    /// future leader lets them live for a full TTL from `now`.
    pub fn renewal_announced(&mut self, ids: impl IntoIterator<Item = LeaseId>, now: Millis) {
        for id in ids {
            self.replica.renewal_announced(id, now);
            if let Some(lease) = self.timers.as_mut().and_then(|timers| timers.leases.get_mut(&id)) {
                lease.renewal_announced(now);
            }
        }
    }

    pub fn record_status(&self) -> RecordStatus {
        self.replica.status()
    }

    /// Returns the remaining lease times that this member reports to a new leader, for up to
    /// `limit` leases with ids above `after`.
    pub fn report(&self, after: Option<LeaseId>, limit: usize, now: Millis) -> Vec<MaxRemaining> {
        self.replica.report(after, limit, now)
    }

    /// Returns the remaining lease times that the leader syncs to a follower, for up to `limit`
    /// leases with ids above `after`. Returns `None` until [`Lessor::apply_report`] has finished.
    pub fn lease_sync(&self, after: Option<LeaseId>, limit: usize, now: Millis) -> Option<Vec<MaxRemaining>> {
        let timers = self.timers.as_ref().filter(|timers| timers.has_report)?;
        let max_remaining = |(id, lease): (&LeaseId, &Countdown)| MaxRemaining {
            id: *id,
            left_ms: lease.base_deadline.max(lease.announced_deadline).since(now),
        };
        Some(leases_after(&timers.leases, after).take(limit).map(max_remaining).collect())
    }

    /// Applies one page of remaining lease times sent by the leader.
    ///
    /// `resets` is this member's [`RecordStatus::resets`] at the start of the sync, and `applied`
    /// is the leader's applied index. `is_last` marks the final page.
    ///
    /// Pages and renewals must be applied in the order in which the leader sent them. This member
    /// must first catch up with the log, or an old grant applied later would restart a lease's TTL.
    pub fn apply_sync(
        &mut self,
        resets: u64,
        applied: u64,
        times: &[MaxRemaining],
        is_last: bool,
        now: Millis,
    ) {
        self.replica.apply_sync(resets, applied, times, is_last, now);
    }

    /// Stops the lease timers after this member has lost the leadership. Returns the timers for the
    /// caller to drop, because dropping many of them is slow.
    pub fn demote(&mut self) -> Option<LeaseTimers> {
        self.timers.take()
    }

    /// Updates the lease deadlines for one effect of an applied command. Leaders and followers must
    /// call this for every effect, in log order.
    pub fn apply_effect(&mut self, effect: &Effect, now: Millis) {
        let replica = &mut self.replica;
        let timers = self.timers.as_mut();

        match *effect {
            Effect::LeaseGranted { id, ttl_s, epoch } => {
                replica.granted(id, ttl_s, epoch, now);
                if let Some(timers) = timers {
                    timers.remove(id);
                    timers.insert(id, Countdown::granted(ttl_s, epoch, now, &self.limits));
                }
            }
            Effect::LeaseCheckpointed { id, remaining_s, epoch } => {
                replica.checkpoint(id, remaining_s, epoch, now);
                if let Some(lease) = timers.and_then(|timers| timers.leases.get_mut(&id)) {
                    lease.epoch = epoch;
                    lease.checkpoint_pending = false;
                    // A checkpoint with the full TTL resets the earlier ones.
                    lease.checkpointed = remaining_s < lease.ttl_s;
                }
            }
            Effect::LeaseGone { id } => {
                replica.remove(id);
                if let Some(timers) = timers {
                    timers.remove(id);
                }
            }
            Effect::ExpiryDropped { id } => {
                if let Some(timers) = timers {
                    timers.retry_expiry(id, now);
                }
            }
            Effect::MembersChanged { voters: true } => replica.voters_changed(now),
            Effect::MembersChanged { voters: false }
            | Effect::Changed(_)
            | Effect::Compacted { .. }
            | Effect::RevisionRaised { .. }
            | Effect::InternalCompacted { .. }
            | Effect::AlarmRaised(_)
            | Effect::AlarmCleared(_)
            | Effect::AuthChanged
            | Effect::MemberPublished { .. } => {}
        }
    }

    /// Returns up to `limit` expired leases with their epochs, to be proposed for removal in
    /// [`Lessor::term`]. They can no longer be renewed. Each is returned once, unless
    /// [`Lessor::expiry_failed`] or [`Effect::ExpiryDropped`] requires another attempt.
    pub fn expired(&mut self, now: Millis, limit: usize) -> Vec<(LeaseId, u64)> {
        let mut expired = Vec::new();
        let Some(timers) = &mut self.timers else { return expired };

        // Entries of renewed leases yield nothing, so the number of visits needs its own bound.
        for _ in 0..VISITS_MAX.max(limit) {
            if expired.len() == limit {
                break;
            }

            let Some(id) = timers.deadlines.pop_due(now) else { break };
            let lease = timers.leases.get_mut(&id).expect("a queued lease has a timer");
            debug_assert!(lease.queued.is_some_and(|queued| queued <= now));
            if lease.deadline > now {
                // The lease was renewed since it was queued.
                timers.deadlines.push(lease.deadline, id);
                lease.queued = Some(lease.deadline);
                continue;
            }

            lease.queued = None;
            lease.expiring = true;
            expired.push((id, lease.epoch));
        }

        expired
    }

    /// Returns for how long an expiring lease has been overdue, in milliseconds; `None` for other
    /// leases.
    pub fn overdue_ms(&self, id: LeaseId, now: Millis) -> Option<u64> {
        let lease = self.timers.as_ref()?.leases.get(&id)?;
        lease.expiring.then(|| now.since(lease.deadline))
    }

    /// Schedules another expiry attempt for leases whose removal failed or has an unknown outcome.
    /// The leases still cannot be renewed. A duplicate removal is harmless, because apply checks
    /// the lease's epoch.
    pub fn expiry_failed(&mut self, ids: impl IntoIterator<Item = LeaseId>, now: Millis) {
        let Some(timers) = &mut self.timers else { return };
        for id in ids {
            timers.retry_expiry(id, now);
        }
    }

    /// Returns up to `limit` lease checkpoints that are due to be proposed. The caller need not
    /// report a failed proposal: assuming that a checkpoint was written is safe, and the next one
    /// supersedes it.
    pub fn checkpoints_due(&mut self, now: Millis, limit: usize) -> Vec<Checkpoint> {
        let mut due = Vec::new();
        let Some(timers) = &mut self.timers else { return due };

        for _ in 0..VISITS_MAX.max(limit) {
            if due.len() == limit {
                break;
            }

            let Some(id) = timers.checkpoints.pop_due(now) else { break };
            let lease = timers.leases.get_mut(&id).expect("a queued lease has a timer");
            debug_assert!(lease.checkpoint_queued.is_some_and(|queued| queued <= now));
            lease.checkpoint_queued = None;
            // A renewal may have postponed the checkpoint since it was queued.
            if lease.checkpoint_due().is_some_and(|due_at| due_at <= now) {
                let remaining_s = lease.checkpoint(now, &self.limits);
                due.extend(remaining_s.map(|remaining_s| Checkpoint { id, epoch: lease.epoch, remaining_s }));
            }
            queue_checkpoint(&mut timers.checkpoints, id, lease);
        }

        due
    }

    /// Returns the next time to call [`Lessor::expired`] and [`Lessor::checkpoints_due`]. It may be
    /// too early, but never too late. Call this again after each effect, because a new lease can be
    /// due sooner.
    pub fn next_due(&mut self) -> Option<Millis> {
        let timers = self.timers.as_mut()?;
        timers.requeue_stale_deadlines();
        timers.requeue_stale_checkpoints();
        [timers.deadlines.first_due(), timers.checkpoints.first_due()].into_iter().flatten().min()
    }

    /// Returns the remaining time of a lease, or `None` if it is unknown or this member does not
    /// lead (see [`Lessor::term`]).
    pub fn remaining(&self, id: LeaseId, now: Millis) -> Option<Remaining> {
        let lease = self.timers.as_ref()?.leases.get(&id)?;
        let remaining_s = (lease.deadline.since(now) / 1_000) as i64;
        Some(Remaining { granted_s: lease.ttl_s, remaining_s })
    }

    /// Returns the deadlines of up to `limit` leases after `after`, ordered by id, or `None` if
    /// this member does not lead.
    pub fn deadlines(&self, after: Option<LeaseId>, limit: usize) -> Option<Vec<(Millis, LeaseId)>> {
        let leases = leases_after(&self.timers.as_ref()?.leases, after);
        Some(leases.take(limit).map(|(id, lease)| (lease.deadline, *id)).collect())
    }

    /// Returns all leases, the earliest deadline first, or `None` if this member does not lead.
    pub fn ids_by_deadline(&self) -> Option<Vec<LeaseId>> {
        let mut deadlines = self.deadlines(None, usize::MAX)?;
        deadlines.sort_unstable();
        Some(deadlines.into_iter().map(|(_, id)| id).collect())
    }
}

fn leases_after<V>(
    leases: &BTreeMap<LeaseId, V>,
    after: Option<LeaseId>,
) -> impl Iterator<Item = (&LeaseId, &V)> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    leases.range((from, Bound::Unbounded))
}
