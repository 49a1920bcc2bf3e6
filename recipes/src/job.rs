//! Jobs that start at most once per slot, although several hosts are triggered. The holder of the
//! job's lock records the slot before it starts the job, and later callers skip a recorded slot.
//!
//! The lock must be a single exclusive one. A plain holder of it neither reads nor writes the
//! record.

mod calls;
mod due;
mod period;
mod retire;
mod slot;

pub use calls::{Latest, Start, check, finish, inspect, note_skip, start};
pub use due::{JITTER_DIVISOR, is_overdue, late_unix_ms, missed, overdue_unix_ms};
pub use period::{Zone, format_time};
pub use retire::retire;
pub use slot::{Claim, Runner, Slot};
