//! Operations on all acquisitions of a session, whether of locks or of elections: reporting
//! them, ending them for their owner, and revoking them when the session is killed.

mod end;
mod forfeit;
mod inventory;
mod report;

pub use end::{IDS_MAX, acknowledge_all, barriers, end, kill};
pub use forfeit::forfeit;
pub use inventory::LeaseKeys;
pub use report::{Reports, follow, report};
