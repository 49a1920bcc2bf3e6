//! Subcommands for backup and migration.

pub mod migrate;
pub mod snapshot;
