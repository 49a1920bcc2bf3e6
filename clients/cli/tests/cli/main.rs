//! Tests the `tenure` binary against real servers.

#![allow(clippy::unwrap_used)]

mod backups;
mod candidates;
mod chart_setup;
mod clients_after_restore;
mod cluster;
mod cutover;
mod day_two;
#[cfg(target_os = "linux")]
mod descendants;
mod doctor;
mod elections;
mod etcd_client;
mod exit_codes;
mod fixture;
mod forwarding;
mod hints;
mod history;
mod holding;
mod incidents;
mod instances;
mod limited_user;
mod links;
mod log_dump;
mod members;
mod migrate;
mod moves;
mod older_patroni;
mod once;
mod operating;
mod other_clusters;
mod own_ca;
mod passwords;
mod recovery;
mod render;
mod renewal;
mod rollback;
mod runaway;
mod schedules;
mod secured;
mod snapshot;
mod stopping;
mod subcommands;
mod text;
mod tls;
mod traffic;
mod undo;
mod waiting;
