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

    /// Creates the timer from the remaining time in the log, as if that had been written now.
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

    /// Replaces a provisional deadline by `base_deadline`, the latest time that a majority knows.
    /// `leader_since` is the start of this member's leadership.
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

            // Leave the holder time to find the new leader, and allow for replicated times being
            // rounded up to a second.
            let reconnected_by = leader_since.plus(extension_ms).max(now);
            self.checkpoint_at_s =
                self.checkpoint_at_s.min((base_deadline.since(reconnected_by) / 1_000) as i64);
        }
    }

    /// Sets the deadline to `base_deadline`, but gives the holder some time to find the new leader.
    fn set_deadline(&mut self, base_deadline: Millis, leader_since: Millis, extension_ms: u64) {
        self.base_deadline = base_deadline;
        self.deadline = base_deadline.max(leader_since).plus(extension_ms);
    }

    /// Records that the lease may be renewed at any moment.
    pub fn renewal_announced(&mut self, now: Millis) {
        self.provisional = false;
        self.announced_deadline = now.plus(to_ms(self.ttl_s));
    }

    /// Restarts the timer with the full TTL. Never shortens a deadline that a change of leader
    /// extended; the queue relies on this.
    pub fn restart(&mut self, now: Millis, limits: &LessorLimits) {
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

    /// Returns the remaining time to replicate, in seconds rounded up; `None` if the full TTL or
    /// nothing is left.
    pub fn checkpoint(&mut self, now: Millis, limits: &LessorLimits) -> Option<i64> {
        let remaining_s = self.base_deadline.since(now).div_ceil(1_000) as i64;
        self.checkpoint_at_s = next_checkpoint_s(self.ttl_s, remaining_s, limits);

        let is_needed = 0 < remaining_s && remaining_s < self.ttl_s;
        self.checkpointed |= is_needed;
        self.checkpoint_pending |= is_needed;
        is_needed.then_some(remaining_s)
    }
}

/// Returns the remaining time at which the first checkpoint is due. Clients renew after a third of
/// the TTL, and some check only twice per second. If a lease was not renewed within two fifths, and
/// a second more than a third, its holder has probably gone. Long leases have a checkpoint at each
/// interval, even if they are renewed.
fn first_checkpoint_s(ttl_s: i64, limits: &LessorLimits) -> i64 {
    let Some(interval_s) = limits.checkpoint_interval_s() else { return 0 };
    let two_fifths = ttl_s.saturating_mul(2) / 5;
    let third_and_one = ttl_s.saturating_add(2) / 3 + 1;
    ttl_s.saturating_sub(two_fifths.max(third_and_one).min(interval_s)).max(0)
}

/// Returns the remaining time of the next checkpoint: when half of the rest or the interval has
/// passed, but not below an eighth of the TTL. An abandoned lease causes at most three checkpoints,
/// and one more per interval that it lasts.
fn next_checkpoint_s(ttl_s: i64, remaining_s: i64, limits: &LessorLimits) -> i64 {
    let Some(interval_s) = limits.checkpoint_interval_s() else { return 0 };
    let next_s = (remaining_s / 2).max(remaining_s.saturating_sub(interval_s));
    if next_s > ttl_s / 8 { next_s } else { 0 }
}

/// Converts seconds to milliseconds. The machine accepts neither negative TTLs nor any near the end
/// of the range.
pub(super) fn to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
