//! The subcommand `queue`, which lists the waiters of a lock.

use clap::Args;

use crate::commands::inspection::show::{inspect_lock, queue_json, queue_table};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{Format, print_json, print_line};

const EXAMPLES: &str = "\
Examples:
  tenure queue jobs/nightly";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Queue {
    /// The lock's name
    name: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Queue {
    pub async fn run(self) -> Result<(), Failure> {
        let state = inspect_lock(&self.endpoints.client()?, &self.name).await?;
        match self.output {
            Format::Json => print_json(&queue_json(&state.waiters)),
            Format::Table => print_line(&queue_table(&state.waiters)),
        }
    }
}
