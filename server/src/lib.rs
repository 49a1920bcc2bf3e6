//! Tenure's server as a library. The binary in `main.rs` only connects these modules.

pub mod api;
pub mod background;
pub mod budget;
pub mod bulk;
mod checks;
pub mod clock;
pub mod config;
pub mod credentials;
mod dns;
mod gateway;
pub mod ids;
pub mod joining;
pub mod logging;
pub mod metrics;
pub mod node;
pub mod offload;
mod on_demand;
pub mod open_files;
pub mod peers;
mod planted;
pub mod raft;
pub mod readiness;
pub mod scrape;
pub mod serve;
pub mod simulation;
pub mod supervisor;
pub mod transport;
