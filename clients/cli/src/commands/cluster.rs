//! Subcommands for the cluster and its members.

pub mod alarm;
pub mod compact;
pub mod defrag;
pub mod endpoint;
pub mod init;
pub mod local_cluster;
pub mod member;
pub mod move_leader;
