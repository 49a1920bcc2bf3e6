//! Subcommands for elections.

pub mod elect;
pub mod history;
pub mod transfer;
