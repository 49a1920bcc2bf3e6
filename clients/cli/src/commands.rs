//! The subcommands, with one folder per heading of `tenure --help` and one file per subcommand. A
//! file has the name of its subcommand, except `break_lock.rs` for `break` and `local_cluster.rs`
//! for `cluster`. `chart_setup.rs` is internal, and under no heading.

pub mod backup;
pub mod chart_setup;
pub mod cluster;
pub mod diagnosis;
pub mod elections;
pub mod inspection;
pub mod keys;
pub mod locks;
pub mod registry;
mod revocation;
pub mod security;

use clap::Args;

use crate::connection::Endpoints;
use crate::output::Output;

/// The flags of a subcommand that only reads and prints.
#[derive(Args)]
pub struct Query {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}
