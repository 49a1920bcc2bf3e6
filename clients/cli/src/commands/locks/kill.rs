//! The subcommand `kill`, which ends a session and revokes all its grants.

use clap::Args;
use tenure_client::proto::tenure::v1::KillSessionRequest;

use crate::commands::revocation::announce_wait;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::labels;
use crate::output::print_line;

#[derive(Args)]
pub struct Kill {
    /// Session ID in hexadecimal, as shown by `tenure ls sessions`
    #[arg(value_parser = crate::arguments::parse_id)]
    session: i64,
    /// Reason to report to observers of the session's grants
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Start successors immediately, without waiting for the owner to stop or for lock delays
    #[arg(long)]
    skip_delay: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Kill {
    pub async fn run(self) -> Result<(), Failure> {
        let session = self.session;
        let reason = self.reason;
        let request =
            KillSessionRequest { session, reason, by: labels::operator(), skip_delay: self.skip_delay };
        let response = self.endpoints.client()?.admin().kill_session(request).await?;

        announce_wait(response.max_wait_s);
        if response.killed {
            print_line("killed")
        } else {
            Err(Failure::failed(format!("session {session:x} not found")))
        }
    }
}
