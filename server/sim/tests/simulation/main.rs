//! Tests clusters on a simulated network, clock and disk.

#![allow(clippy::unwrap_used)]

mod applications;
mod distance;
mod former_leader;
#[cfg(tokio_unstable)]
mod repetition;
mod replacement;
mod seeds;
