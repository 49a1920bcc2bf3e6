//! Tests replication, forwarding, membership changes and upgrades on clusters of real processes.

#![allow(clippy::unwrap_used)]

mod corruption_check;
mod forwarding;
mod keepalives;
mod members;
mod new_cluster;
mod replication;
mod upgrade;
