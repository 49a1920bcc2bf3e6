//! Tests clusters of real processes: replication, forwarding, founding, membership changes, lost
//! data, leader priorities, upgrades and rollbacks.

mod cold_upgrade;
mod corruption_check;
mod forwarding;
mod founding;
mod held_level;
mod history;
mod keepalives;
mod lost_data;
mod members;
mod mixed_versions;
mod new_cluster;
mod peer_port;
mod priority;
mod replication;
mod rpcs;
mod stand_in;
pub mod support;
mod tokens;
mod upgrade;
mod wildcards;
