//! The leader's timer for one lease: its deadline, and when to replicate its remaining time.

use super::{LessorLimits, Millis};
use crate::lease::Lease;

#[derive(Debug)]
pub(super) struct Countdown {
    pub ttl_s: i64,
    pub epoch: u64,
    pub deadline: Millis,
    /// Deadline without the time added by a change of leader. Only this is replicated, so that such
    /// additions do not accumulate.
    pub base_deadline: Millis,
    /// The lease was found to have expired. Only its removal or the end of the leadership changes
    /// this.
    pub expiring: bool,
    /// The log may contain a remaining time shorter than the TTL, from which the next leader would
    /// count.
    pub checkpointed: bool,
    /// A checkpoint for this epoch was handed out, and may be in the log.
    pub checkpoint_pending: bool,
    /// The deadline is provisional, counted from this member's election, until a majority has
    /// reported.
    pub provisional: bool,
    /// End of the lease if the renewal in progress is confirmed.
    pub announced_deadline: Millis,
    /// The next checkpoint is due when this many seconds are left; 0: none.
    pub checkpoint_at_s: i64,
    /// Key in the queue of deadlines; `None` while the removal is being decided.
    pub queued: Option<Millis>,
    pub checkpoint_queued: Option<Millis>,
}

impl Countdown {
    pub fn granted(ttl_s: i64, epoch: u64, now: Millis, limits: &LessorLimits) -> Countdown {
        let deadline = now.plus(to_ms(ttl_s));
        Countdown {
            ttl_s,
            epoch,
            deadline,
            base_deadline: deadline,
            expiring: false,
            checkpointed: false,
            checkpoint_pending: false,
            provisional: false,
            announced_deadline: Millis(0),
            checkpoint_at_s: first_checkpoint_s(ttl_s, limits),
            queued: None,
            checkpoint_queued: None,
        }
    }

    /// Creates a new leader's timer for an existing lease. The timer runs from `now` for the last
    /// checkpointed TTL plus `extension_ms`.
    pub fn from_log(lease: &Lease, now: Millis, extension_ms: u64, limits: &LessorLimits) -> Countdown {
        let remaining_s = lease.logged_remaining_s();
        let mut countdown = Countdown::granted(lease.ttl_s, lease.epoch, now, limits);
        countdown.checkpointed = remaining_s < lease.ttl_s;
        if countdown.checkpointed {
            countdown.checkpoint_at_s = next_checkpoint_s(lease.ttl_s, remaining_s, limits);
        }

        countdown.set_deadline(now.plus(to_ms(remaining_s)), now, extension_ms);
        countdown
    }

    /// Finalizes a provisional deadline, shortening it to `base_deadline` (reported by a quorum) if
    /// that is earlier. `leader_since` is the time at which this member became the leader.
    pub fn apply_report(
        &mut self,
        base_deadline: Millis,
        leader_since: Millis,
        extension_ms: u64,
        now: Millis,
    ) {
        self.provisional = false;
        if base_deadline < self.base_deadline {
            self.set_deadline(base_deadline, leader_since, extension_ms);

            // Postpone the next checkpoint until the holder has had time to reconnect. Round down,
            // because checkpoints round the remaining time up.
            let reconnected_by = leader_since.plus(extension_ms).max(now);
            self.checkpoint_at_s =
                self.checkpoint_at_s.min((base_deadline.since(reconnected_by) / 1_000) as i64);
        }
    }

    /// Sets the deadline to `extension_ms` after the later of `base_deadline` and `leader_since`,
    /// so that the holder has time to find the new leader.
    fn set_deadline(&mut self, base_deadline: Millis, leader_since: Millis, extension_ms: u64) {
        self.base_deadline = base_deadline;
        self.deadline = base_deadline.max(leader_since).plus(extension_ms);
    }

    /// Records the deadline that a pending renewal will set, and keeps a quorum report from
    /// shortening the lease.
    pub fn renewal_announced(&mut self, now: Millis) {
        self.provisional = false;
        self.announced_deadline = now.plus(to_ms(self.ttl_s));
    }

    /// Restarts the timer with the full TTL. The deadline never moves earlier, because the expiry
    /// queue is updated lazily and would fire too late.
    pub fn restart(&mut self, now: Millis, limits: &LessorLimits) {
        debug_assert!(!self.expiring, "removal excludes renewal");
        debug_assert!(!self.checkpointed, "the next leader would count from the checkpoint");
        let end = now.plus(to_ms(self.ttl_s));
        self.deadline = self.deadline.max(end);
        self.base_deadline = self.base_deadline.max(end);
        self.checkpoint_at_s = first_checkpoint_s(self.ttl_s, limits);
    }

    /// Returns when the next checkpoint is due, or `None` if the lease needs no further one.
    pub fn checkpoint_due(&self) -> Option<Millis> {
        let due = || Millis(self.base_deadline.0.saturating_sub(to_ms(self.checkpoint_at_s)));
        (self.checkpoint_at_s > 0 && !self.expiring).then(due)
    }

    /// Takes a checkpoint and schedules the next one. Returns the remaining seconds to replicate,
    /// rounded up, or `None` if the lease has expired or still has its full TTL.
    pub fn checkpoint(&mut self, now: Millis, limits: &LessorLimits) -> Option<i64> {
        debug_assert!(!self.expiring && self.base_deadline <= self.deadline);
        let remaining_s = self.base_deadline.since(now).div_ceil(1_000) as i64;
        self.checkpoint_at_s = next_checkpoint_s(self.ttl_s, remaining_s, limits);

        let is_needed = 0 < remaining_s && remaining_s < self.ttl_s;
        self.checkpointed |= is_needed;
        self.checkpoint_pending |= is_needed;
        is_needed.then_some(remaining_s)
    }
}

/// Returns the remaining TTL, in seconds, at which a lease gets its first checkpoint, or 0 for
/// never.
///
/// Clients renew after a third of the TTL, and may be slightly late. To avoid checkpointing their
/// leases, this waits for two fifths of the TTL or for a third plus one second, whichever is
/// longer, but at most for the checkpoint interval.
fn first_checkpoint_s(ttl_s: i64, limits: &LessorLimits) -> i64 {
    let Some(interval_s) = limits.checkpoint_interval_s(ttl_s) else { return 0 };
    let two_fifths = ttl_s.saturating_mul(2) / 5;
    let third_plus_one = ttl_s.saturating_add(2) / 3 + 1;
    let elapsed_s = two_fifths.max(third_plus_one).min(interval_s);
    ttl_s.saturating_sub(elapsed_s).max(0)
}

/// Returns the remaining TTL, in seconds, at which the next checkpoint is due, or 0 for never.
///
/// A checkpoint is due after half of `remaining_s` or after the checkpoint interval, whichever is
/// shorter. The last eighth of the TTL has no checkpoints, to bound their number.
fn next_checkpoint_s(ttl_s: i64, remaining_s: i64, limits: &LessorLimits) -> i64 {
    let Some(interval_s) = limits.checkpoint_interval_s(ttl_s) else { return 0 };
    let next_s = (remaining_s / 2).max(remaining_s.saturating_sub(interval_s));
    if next_s > ttl_s / 8 { next_s } else { 0 }
}

/// Converts seconds to milliseconds, saturating at 0 and `u64::MAX`.
pub(super) fn to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
