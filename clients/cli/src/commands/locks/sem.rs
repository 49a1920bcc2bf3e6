//! The subcommand `sem`, which runs a command while holding permits of a lock.

use clap::Args;
use tenure_recipes::Reason;

use super::lock::AcquireArgs;
use super::lock::once::OnceArgs;
use crate::failure::Failure;

const EXAMPLES: &str = "\
Like `tenure lock`, but acquires permits of a counting semaphore. See `tenure lock --help` for the
environment variables and exit codes.

Examples:
  tenure sem gpus --capacity 4 -- ./train.sh
  tenure sem gpus --capacity 4 --permits 2 --wait 1h -- ./train-large.sh";
const CAPACITY_REMEDY: &str = "pass --capacity, or set it with `tenure policy lock NAME --capacity N`";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Sem {
    /// Name of the semaphore
    name: String,
    /// Total number of permits; must be the same for all callers [default: the current capacity]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    capacity: u32,
    /// Number of permits to acquire
    #[arg(long, value_name = "N", default_value_t = 1)]
    permits: u32,
    #[command(flatten)]
    args: AcquireArgs,
}

impl Sem {
    pub async fn run(self) -> Result<u8, Failure> {
        let permits = self.permits;
        let capacity = self.capacity;
        let result =
            self.args.run(&self.name, &OnceArgs::default(), |lock| lock.permits(permits, capacity)).await;

        result.map_err(|failure| match failure.cause() {
            Some(error) if capacity == 0 && error.reason() == Reason::CapacityMismatch.name() => {
                let text = format!("{failure}; {CAPACITY_REMEDY}");
                failure.with_message(text)
            }
            _ => failure,
        })
    }
}
