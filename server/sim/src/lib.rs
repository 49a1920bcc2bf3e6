//! Simulates a cluster that runs the server's own code, and applications that run the Rust library.
//! Each process has its own runtime. This crate controls their network, clocks and disks from one
//! thread and one seed. A second thread only reads a store ahead when a member starts, and the
//! simulation waits for it. Faults follow from the seed, and invariants are checked throughout. A
//! seed that violates an invariant does so every time.
//!
//! Three things outside the seed must not influence a run: the system's time and random numbers,
//! which some libraries read (see `system.rs`), and the order in which a runtime drops its tasks.
//!
//! Existing simulation libraries were not suitable. They drop segments that TCP would send again,
//! and let all clocks run at the same rate. They also do more than is needed here, which is
//! `network.rs`.
//!
//! The server must not know about the simulation. It uses a `Net`, a `Clock`, a disk and a store as
//! always.

mod applications;
mod clients;
mod cluster;
mod distance;
mod execute;
mod executor;
mod faults;
mod former_leader;
#[cfg(test)]
mod gray_failures;
mod history;
mod invariants;
mod journal;
#[cfg(test)]
mod lost_disks;
mod member;
mod network;
#[cfg(test)]
mod other_clusters;
mod panics;
#[cfg(test)]
mod peer_secret;
mod replacement;
mod system;
mod watcher;
mod world;

pub use cluster::Observations;
pub use distance::run_with_latency;
pub use former_leader::{Reads, read_at_former_leaders};
pub use replacement::{replace_killed_leader, run_with_resets};
pub use world::{Plan, Planted, RunReport, Violation, simulate};
