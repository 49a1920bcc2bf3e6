//! Subcommands for elections.

pub mod elect;
mod leader_check;
mod rank_command;
pub mod transfer;
