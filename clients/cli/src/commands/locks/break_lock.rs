//! The subcommand `break`, which revokes one grant of a lock.

use clap::Args;
use tenure_client::proto::tenure::v1::BreakLockRequest;

use crate::commands::revocation::announce_wait;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::labels;
use crate::output::print_line;

const EXAMPLES: &str = "\
Revokes only the grant with this fencing token, so a newer holder is never revoked by accident.
`tenure show NAME` prints the token. The holder is notified, and its guarded writes fail. The next
holder waits for the revoked holder to stop, for at most one session TTL. There is no such wait if
the revoked holder uses an older client. If the holder is known to be dead, pass --skip-delay,
which also works in a second call.

Examples:
  tenure break jobs/nightly --token 812 --reason 'the host is dead'";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Break {
    /// Name of the lock
    name: String,
    /// Fencing token of the grant to revoke
    #[arg(long, value_name = "TOKEN")]
    token: i64,
    /// Reason to report to the holder and to observers
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Revoke the grant only if it belongs to this session, in hexadecimal
    #[arg(long, value_name = "SESSION", value_parser = crate::arguments::parse_id, requires = "owner")]
    session: Option<i64>,
    /// Revoke the grant only if it has this owner ID
    #[arg(long, value_name = "ID", requires = "session")]
    owner: Option<String>,
    /// Grant the lock immediately, without waiting for the holder to stop or for the lock delay
    #[arg(long)]
    skip_delay: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Break {
    /// Revokes the grant with the given fencing token. Fails if that grant has already ended.
    pub async fn run(self) -> Result<(), Failure> {
        let request = BreakLockRequest {
            name: self.name.clone(),
            token: self.token,
            reason: self.reason,
            by: labels::operator(),
            skip_delay: self.skip_delay,
            session_id: self.session.unwrap_or_default(),
            owner_id: self.owner.unwrap_or_default(),
        };
        let response = self.endpoints.client()?.admin().break_lock(request).await?;

        announce_wait(response.max_wait_s);
        if response.broken {
            print_line("broken")
        } else {
            let text = format!("lock {} is no longer held with token {}", self.name, self.token);
            Err(Failure::failed(text))
        }
    }
}
