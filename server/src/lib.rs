//! Tenure's server as a library. The binary in `main.rs` only connects these modules.

pub mod api;
pub mod budget;
pub mod checks;
pub mod config;
pub mod credentials;
mod dns;
mod gateway;
pub mod joining;
pub mod methods;
pub mod metrics;
pub mod node;
pub mod peers;
mod planted;
pub mod problems;
pub mod process;
pub mod raft;
mod retry;
pub mod runtime;
pub mod scrape;
pub mod serve;
pub mod transport;
