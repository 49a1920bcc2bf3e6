//! Subcommands for locks and sessions.

pub mod break_lock;
pub mod job;
pub mod kill;
pub mod lock;
pub mod queue;
pub mod sem;
