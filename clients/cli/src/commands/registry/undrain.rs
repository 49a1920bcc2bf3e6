//! The subcommand `undrain`, which resumes routing traffic to a drained instance or a host.

use clap::Args;

use super::selection::Selection;
use crate::connection::Endpoints;
use crate::failure::Failure;

#[derive(Args)]
pub struct Undrain {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Undrain {
    pub async fn run(self) -> Result<(), Failure> {
        self.selection.undrain(&self.endpoints).await
    }
}
