//! The subcommand `end-protection`, which confirms that a service's silent instances are lost.

use clap::Args;
use tenure_client::proto::tenure::v1::EndProtectionRequest;

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{escape, print_line};

const EXAMPLES: &str = "\
When many instances go silent at once, mass-loss protection keeps them in rotation until one is
alive, or enough for the service's --max-loss-percent. This marks them as lost now. An instance
returns with its next heartbeat. With authentication, it needs the role tenure:operator and the
permission to write the service.

Examples:
  tenure why web
  tenure end-protection web";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct EndProtection {
    /// Name of the service
    service: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl EndProtection {
    pub async fn run(self) -> Result<(), Failure> {
        let name = escape(&self.service);
        let request = EndProtectionRequest { service: self.service };
        let response = self.endpoints.client()?.admin().end_protection(request).await?;

        // An unprotected service is not an error, so that scripts can repeat the subcommand.
        if response.ended {
            print_line(&format!("ended the protection of service {name}; its silent instances are lost"))
        } else {
            print_line(&format!("nothing was changed: service {name} is not protected, or does not exist"))
        }
    }
}
