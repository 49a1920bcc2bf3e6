//! The subcommand `maintenance`, which starts or ends the maintenance of an instance.

use clap::{Args, ValueEnum};
use tenure_client::proto::tenure::v1::set_instance_request::Change;

use super::instance::update_instance;
use crate::connection::Endpoints;
use crate::failure::Failure;

const EXAMPLES: &str = "\
An instance in maintenance receives no traffic, also after a restart, until the maintenance is ended.

Examples:
  tenure maintenance web web-7 on
  tenure maintenance web web-7 off";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Maintenance {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    /// Start or end the maintenance
    #[arg(value_enum, default_value_t = Switch::On)]
    state: Switch,
    /// Start the maintenance even if fewer instances would remain than the service's policy requires
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Switch {
    On,
    Off,
}

impl Maintenance {
    pub async fn run(self) -> Result<(), Failure> {
        let change = Change::Maintenance(self.state == Switch::On);
        update_instance(&self.endpoints, self.service, self.id, change, self.force).await
    }
}
