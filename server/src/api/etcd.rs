//! The services of etcd's v3 API, which respond as etcd does.

pub mod auth;
pub mod cluster;
pub mod election;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
mod queue_entry;
mod reserved;
pub mod watch;
