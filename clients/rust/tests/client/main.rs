//! Tests the Rust client against real servers.

#![allow(clippy::unwrap_used)]

mod choice;
mod closing;
mod conformance;
mod connection;
mod contract;
mod fixture;
mod holding;
mod keys;
mod lost_responses;
mod multiplexer;
mod notations;
mod once;
mod rollback;
mod sessions;
mod two_clusters;
