//! Subcommands for elections.

pub mod elect;
pub mod forward;
pub mod host_leaders;
mod leader_check;
mod rank_command;
pub mod transfer;
