//! Tests clusters on a simulated network, clock and disk.

#![allow(clippy::unwrap_used)]

mod applications;
mod distance;
mod former_leader;
mod replacement;
mod seeds;
