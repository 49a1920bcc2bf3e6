//! Tests the `tenure` binary against real servers.

#![allow(clippy::unwrap_used)]

mod client_of_etcd;
mod cluster;
mod descendants;
mod exit_codes;
mod fixture;
mod holding;
mod migrate;
mod operating;
mod recovery;
mod secured;
mod snapshot;
mod text;
mod verbs;
