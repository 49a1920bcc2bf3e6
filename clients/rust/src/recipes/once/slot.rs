//! Slots: the times that identify the runs of a job, and the rule that decides whether one is due.

use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tonic::Code;

use super::record::{Run, RunState};
use crate::connection::clock::{seconds, unix_ms, whole_seconds};
use crate::connection::error::Error;

/// The [`Error::reason`] if a slot is too far ahead of the server's clock.
pub const SLOT_IN_FUTURE: &str = "SLOT_IN_FUTURE";

/// Time in seconds by which a slot may be ahead of the server's clock, unless the period is longer.
const AHEAD_LIMIT_MIN_S: i64 = 300;

/// Returns the start of the period that contains `unix_s`, in Unix seconds. Periods are counted from
/// the Unix epoch, so days start at midnight UTC, and weeks on Thursday.
pub fn slot_at(unix_s: i64, period: Duration) -> i64 {
    unix_s.saturating_sub(unix_s.rem_euclid(whole_seconds(period).max(1)))
}

/// The slot that one caller wants to run.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    /// Unix seconds.
    pub start: i64,
    /// 0 if the slot has no end.
    pub period_s: i64,
    pub retry: bool,
}

impl Slot {
    /// Returns whether `run` rules out a start in this slot.
    pub fn is_done_by(self, run: &Run) -> bool {
        let may_repeat = self.retry && run.state != RunState::Succeeded;
        run.slot > self.start || (run.slot == self.start && !may_repeat)
    }

    /// Returns the time until the slot ends by the wall clock, or `None` if it has no end.
    pub fn remaining(self) -> Option<Duration> {
        let end = seconds(self.start.saturating_add(self.period_s));
        let now = Duration::from_millis(u64::try_from(unix_ms()).unwrap_or_default());
        (self.period_s > 0).then(|| end.saturating_sub(now))
    }

    /// Fails if the slot is so far ahead of the server's clock that its record would block later
    /// runs.
    pub fn check_clock(self, server_unix_ms: i64) -> Result<(), Error> {
        let server_s = server_unix_ms / 1_000;
        let limit_s = self.period_s.max(AHEAD_LIMIT_MIN_S);
        if self.start.saturating_sub(server_s) <= limit_s {
            return Ok(());
        }

        let advice = match self.period_s {
            0 => "check the slot and the clocks, or set the job's period to raise the limit",
            _ => "check the clocks of this machine and the server",
        };
        let text = format!(
            "slot {} is more than {limit_s}s ahead of the server's clock ({}) and would block later runs; \
             {advice}",
            format_time(self.start),
            format_time(server_s)
        );
        Err(Error::Refused { code: Code::FailedPrecondition, reason: SLOT_IN_FUTURE.into(), text })
    }
}

/// Formats a time as in RFC 3339, or as a number if its year does not have four digits.
fn format_time(unix_s: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(unix_s).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| unix_s.to_string())
}
