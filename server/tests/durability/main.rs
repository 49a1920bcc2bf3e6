//! Tests that acknowledged writes survive crashes, power cuts and disk failures.

#![allow(clippy::unwrap_used)]

mod disk_failure;
mod kill;
mod power_cut;
