//! Subcommands for inspection and policies, which cover locks, elections and services alike.

mod denials;
pub mod history;
pub mod ls;
pub mod policy;
pub mod queries;
pub mod retire;
pub mod show;
pub mod ui;
pub mod watch;
pub mod why;
