//! Tests the `tenure` binary against real servers.

#![allow(clippy::unwrap_used)]

mod backups;
mod cluster;
mod cutover;
mod descendants;
mod etcd_client;
mod exit_codes;
mod fixture;
mod holding;
mod migrate;
mod operating;
mod own_ca;
mod recovery;
mod secured;
mod snapshot;
mod subcommands;
mod text;
mod undo;
