//! Tests that saturate the machine or depend on real time. Each one holds [`MACHINE`].

#![allow(clippy::unwrap_used)]

#[cfg(target_os = "linux")]
mod blocked_store;
mod keepalives_overload;
mod leases;
mod preload;
mod restarts;
#[cfg(target_os = "linux")]
mod slow_sessions;
mod slow_snapshots;
mod slow_watcher;

use tokio::sync::RwLock;

/// Tests that generate load take the write lock. Tests that mostly wait share the read lock.
static MACHINE: RwLock<()> = RwLock::const_new(());
