//! Locks, elections, jobs and the registry, as applications use them. Their state machines are in
//! the crate `tenure-recipes` and run on the server.
//!
//! ```text
//! lock  election  observer  rank       code that runs while a lock or a term is held
//! deadlock                             nested acquisitions that would wait for their caller
//! once                                 jobs that start at most once per slot, and their runners
//! registry  check  resolver  balance   service registration, health checks and discovery
//! machine                              the host that a registration names
//! ```

pub(crate) mod balance;
pub(crate) mod check;
pub(crate) mod deadlock;
pub(crate) mod election;
pub(crate) mod lock;
mod machine;
pub(crate) mod observer;
pub(crate) mod once;
mod questions;
pub(crate) mod rank;
pub(crate) mod registry;
pub(crate) mod resolver;
pub(crate) mod term;
