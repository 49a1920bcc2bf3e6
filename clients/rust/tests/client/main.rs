//! Tests the Rust client against real servers.

#![allow(clippy::unwrap_used)]

mod answers;
mod conformance;
mod contract;
mod fixture;
mod holding;
mod keys;
mod recipes;
mod sessions;
