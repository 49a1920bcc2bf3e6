//! Tests that acknowledged writes survive crashes, power cuts, disk failures, damage and upgrades.

mod damage;
mod disk_failure;
mod kill;
#[cfg(target_os = "linux")]
mod power_cut;
mod released;
