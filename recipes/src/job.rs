//! Jobs that start at most once per slot, although several hosts could run them. The holder of the
//! job's lock records the slot before it starts the job, and later callers skip a recorded slot.
//!
//! The lock must be a single exclusive one. A plain holder of it neither reads nor writes the
//! record.
//!
//! | file                    | content                                                         |
//! |-------------------------|-----------------------------------------------------------------|
//! | `calendar`, `period`    | the times of a crontab expression, and of a period              |
//! | `agenda`                | the rules of a stored schedule: what is due, missed or paused   |
//! | `slot`, `due`           | the rules for the triggers of an outside scheduler              |
//! | `stored`                | the keys of a job, and their conditional write                  |
//! | `calls`                 | the start and the result of a run                               |
//! | `runners`               | the processes that wait for a job, and their turns              |
//! | `control`, `retire`     | the status of a schedule, and the actions of operators          |

mod agenda;
mod calendar;
mod calls;
mod control;
mod due;
mod period;
mod retire;
pub mod runners;
mod slot;
mod stored;

pub use agenda::{Agenda, Cluster, describe_gap};
pub use calendar::Calendar;
pub use calls::{Checked, Latest, Start, check, finish, inspect, note_skip, start, start_offered};
pub use control::{list, pause, status, trigger};
pub use due::{
    JITTER_DIVISOR, has_displaced_usual_run, is_overdue, is_unwatched, late_unix_ms, missed, overdue_unix_ms,
};
pub use period::{Zone, format_time};
pub use retire::retire;
pub use slot::{Claim, Runner, Slot};
