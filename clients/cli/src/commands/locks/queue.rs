//! The subcommand `queue`, which lists the waiters of a lock.

use clap::Args;

use crate::commands::inspection::queries::{inspect_lock, warn_if_cut};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{Output, locks};

const EXAMPLES: &str = "\
Examples:
  tenure queue jobs/nightly";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Queue {
    /// The lock's name
    name: String,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Queue {
    pub async fn run(self) -> Result<(), Failure> {
        let state = inspect_lock(&self.endpoints.client()?, &self.name).await?;
        locks::queue(&state.waiters).print(self.output.format)?;
        warn_if_cut("waiters", state.waiters.len(), state.lock.map_or(0, |lock| lock.waiter_count));
        Ok(())
    }
}
