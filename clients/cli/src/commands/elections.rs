//! Subcommands for elections.

pub mod elect;
pub mod transfer;
