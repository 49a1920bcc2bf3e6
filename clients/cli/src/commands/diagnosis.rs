//! Subcommands for diagnosis.

pub mod doctor;
pub mod log;
