//! Tests sessions, locks, elections and the registry on a server in memory.

#![allow(clippy::unwrap_used)]

mod election;
mod etcd;
mod harness;
mod job;
mod lock;
mod registry;
mod scripts;
mod session;
mod support;
