//! The subcommand `drain`, which stops routing new traffic to an instance or a host.

use std::time::Duration;

use clap::Args;
use tenure_client::whole_seconds;

use super::selection::Selection;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;

const EXAMPLES: &str = "\
The instance stays drained after the deadline and after a restart, until `tenure undrain`.

With --host, drains the instances that are registered there now. If a service's policy refuses one,
the others are still drained, and the exit code is 1. With --keep, the host itself stays drained,
even while it has no instances. Unless a service is named, that needs the role tenure:operator and the
permission to write all services.

Examples:
  tenure drain web web-7 --deadline 2m --reason 'new kernel'
  tenure undrain web web-7
  tenure drain --host node-7 --keep --reason 'new disk'
  tenure undrain --host node-7";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Drain {
    #[command(flatten)]
    selection: Selection,
    /// Also drain the instances that register on the host later, until `tenure undrain --host`
    #[arg(long, requires = "host", conflicts_with = "id")]
    keep: bool,
    /// Grace period for in-flight requests
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    deadline: Duration,
    /// Reason to display with the instance
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Drain even if fewer instances would remain than the service's policy requires
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Drain {
    pub async fn run(self) -> Result<(), Failure> {
        let drain = tenure_client::proto::tenure::v1::Drain {
            deadline_s: whole_seconds(self.deadline).max(1),
            reason: self.reason,
            persistent: true,
            ..Default::default()
        };
        self.selection.drain(&self.endpoints, drain, self.keep, self.force).await
    }
}
