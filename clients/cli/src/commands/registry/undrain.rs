//! The subcommand `undrain`, which resumes routing traffic to a drained instance.

use clap::Args;
use tenure_client::proto::tenure::v1::set_instance_request::Change;

use super::instance::update_instance;
use crate::connection::Endpoints;
use crate::failure::Failure;

#[derive(Args)]
pub struct Undrain {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Undrain {
    pub async fn run(self) -> Result<(), Failure> {
        let force = false;
        update_instance(&self.endpoints, self.service, self.id, Change::Undrain(true), force).await
    }
}
