//! Test support for all crates: real servers on loopback, the etcd binaries, an HTTP client, waiting
//! for conditions, the recorder and checker of histories, and the test suites that run against more
//! than one implementation.

#![allow(clippy::unwrap_used)]

mod certificates;
mod cluster;
mod earlier;
pub mod http;
mod peers;
mod ports;
mod program;
mod server;
mod wait;

pub mod commands;
pub mod conformance;
pub mod history;
pub mod script;

pub use certificates::CertificateAuthority;
pub use cluster::Cluster;
pub use earlier::{earlier_level, earlier_program};
pub use http::{get, post};
pub use peers::{Etcd, NEW, NEWEST, OLD, cfssl_dir};
pub use ports::{free_port, free_ports};
pub use program::{Finished, Program, write_script};
pub use server::{Launch, Server};
pub use wait::{Deadline, eventually};

/// Returns the seed of a randomised test: `TENURE_SEED` if it is set, otherwise a random one. Tests
/// print the seed before they use it, so that a run can be repeated.
pub fn seed() -> u64 {
    match std::env::var("TENURE_SEED") {
        Ok(text) => text.parse().expect("TENURE_SEED must be a whole number"),
        Err(_) => rand::random(),
    }
}

/// Returns the size of a test, such as its number of cases: `quick` for everyday runs, and `full` if
/// `TENURE_FULL` is set, as in CI, or `TENURE_LONG`.
pub fn size<T>(quick: T, full: T) -> T {
    if long() || std::env::var_os("TENURE_FULL").is_some() { full } else { quick }
}

/// Returns true if `TENURE_LONG` requests the long form of a test.
pub fn long() -> bool {
    std::env::var_os("TENURE_LONG").is_some()
}
