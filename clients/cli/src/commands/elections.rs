//! Subcommands for elections.

pub mod elect;
mod rank_command;
pub mod transfer;
