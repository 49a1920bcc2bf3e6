//! Slots: the times that identify the runs of a job. The server applies their rules.

use std::time::Duration;

use crate::connection::clock::whole_seconds;

/// The [`Error::reason`](crate::Error::reason) if a slot is too far ahead of the server's clock.
pub const SLOT_IN_FUTURE: &str = "SLOT_IN_FUTURE";
/// The [`Error::reason`](crate::Error::reason) if a slot is so far behind the recorded one that one of
/// them must be a mistake.
pub const SLOT_IN_PAST: &str = "SLOT_IN_PAST";

/// Returns the start of the period that contains `unix_s`, in Unix seconds. Periods are counted from
/// the Unix epoch, so days start at midnight UTC, and weeks on Thursday.
/// Unlike [`Once::triggered_at`](crate::Once::triggered_at), this makes no allowance for an early time.
pub fn slot_at(unix_s: i64, period: Duration) -> i64 {
    unix_s.saturating_sub(unix_s.rem_euclid(whole_seconds(period).max(1)))
}
