//! The subcommand `deregister`, which removes an instance from the registry.

use clap::Args;
use tenure_client::proto::tenure::v1::DeregisterRequest;

use super::instance::not_found;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{instances, print_line};

const EXAMPLES: &str = "\
Removes an instance immediately, and discards its drain, maintenance and weight. If it runs under `tenure register`, its command receives SIGTERM.

Examples:
  tenure deregister db 10.0.0.9:5432";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Deregister {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Deregister {
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;

        // An unknown ID is not an error, so that scripts can repeat the subcommand.
        if !instances::may_exist(&client, &self.service, &self.id).await? {
            return print_line(&format!("nothing was removed: {}", not_found(&self.service, &self.id)));
        }

        let text = format!("deregistered instance {} of service {}", self.id, self.service);
        // Incarnation 0 matches any incarnation, and also discards the ID's saved overrides.
        let request =
            DeregisterRequest { service: self.service, id: self.id, incarnation: 0, ..Default::default() };
        client.admin().deregister(request).await?;
        print_line(&text)
    }
}
