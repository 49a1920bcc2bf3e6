//! The subcommand `break`, which revokes one grant of a lock, or one term of an election.

use clap::Args;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::depose_response::Outcome;
use tenure_client::proto::tenure::v1::{BreakLockRequest, DeposeRequest};

use crate::commands::inspection::queries::inspect_election;
use crate::commands::revocation::{announce_wait, warn_of_vacancy};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::labels;
use crate::output::print_line;

const EXAMPLES: &str = "\
Revokes only the grant with this fencing token, so a newer holder is never revoked by accident.
`tenure show NAME` prints the token. The holder is notified, and its guarded writes fail. The next
holder waits for the revoked holder to stop, for at most one session TTL. If the holder is known to be
dead, pass --skip-delay, which also works in a second call.

With the token of a term, it deposes the leader of an election in the same way. Without a token,
--skip-delay ends a lock delay that is in progress, such as one after a recovery.

Examples:
  tenure break jobs/nightly --token 3178926500001 --reason 'the host is dead'
  tenure break db/main --token 3178926500042 --reason 'the primary hangs'
  tenure break export --skip-delay";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Break {
    /// Name of the lock or election
    name: String,
    /// Fencing token of the grant or term to revoke
    #[arg(long, value_name = "TOKEN", required_unless_present = "skip_delay", value_parser = clap::value_parser!(i64).range(1..))]
    token: Option<i64>,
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
    /// Revokes the grant or term with the given fencing token. Fails if it has already ended.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let Some(token) = self.token else { return skip_delay(&client, self.name).await };

        let request = BreakLockRequest {
            name: self.name.clone(),
            token,
            reason: self.reason.clone(),
            by: labels::operator(),
            skip_delay: self.skip_delay,
            session_id: self.session.unwrap_or_default(),
            owner_id: self.owner.clone().unwrap_or_default(),
        };
        let response = match client.admin().break_lock(request).await.map_err(Failure::from) {
            Ok(response) => response,
            // The user may have the permission only for the election of this name.
            Err(denial) if denial.is_denied() => {
                let state = inspect_election(&client, &self.name).await?;
                return if state.term.is_some() { self.depose(&client, token).await } else { Err(denial) };
            }
            Err(failure) => return Err(failure),
        };

        announce_wait(response.max_wait_s);
        if response.broken { print_line("broken") } else { self.depose(&client, token).await }
    }

    /// Deposes the leader, if the name is that of an election and the token that of its last term.
    async fn depose(self, client: &Client, token: i64) -> Result<(), Failure> {
        let name = &self.name;
        let state = inspect_election(client, name).await?;
        let Some(term) = state.term else {
            return Err(Failure::failed(format!("lock {name} is no longer held with token {token}")));
        };

        let leader = term.leader.unwrap_or_default();
        let is_selected = self.session.is_none_or(|session| session == leader.session_id)
            && self.owner.as_ref().is_none_or(|owner| *owner == leader.id);
        if term.token == token && is_selected {
            warn_of_vacancy(client, name, &state.failover_obstacle).await;

            let by = format!("by {}", labels::operator());
            let note = if self.reason.is_empty() { by } else { format!("{} ({by})", self.reason) };
            let request = DeposeRequest { name: name.clone(), token, note, skip_delay: self.skip_delay };
            let response = client.admin().depose(request).await?;

            announce_wait(response.max_wait_s);
            if response.outcome() == Outcome::Deposed {
                return print_line("deposed");
            }
        }

        let holder = if is_selected { "" } else { " of this session and owner" };
        Err(Failure::failed(format!(
            "{name} has no running term and no grant{holder} with token {token}; see `tenure show {name}`"
        )))
    }
}

/// Ends the lock delays of the lock and of the election with this name. Fails if there is none.
async fn skip_delay(client: &Client, name: String) -> Result<(), Failure> {
    let lock = BreakLockRequest { name: name.clone(), skip_delay: true, ..BreakLockRequest::default() };
    let election = DeposeRequest { name: name.clone(), skip_delay: true, ..DeposeRequest::default() };
    let had_lock_delay = client.admin().break_lock(lock).await?.broken;
    let had_election_delay = client.admin().depose(election).await?.outcome() == Outcome::DelaySkipped;

    if had_lock_delay || had_election_delay {
        return print_line("skipped the lock delay");
    }
    Err(Failure::failed(format!(
        "{name} has no lock delay in progress; to revoke a grant, add the --token that `tenure show {name}` prints"
    )))
}
