//! The subcommand `kill`, which ends a session and revokes all its grants.

use std::collections::BTreeSet;

use clap::Args;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::{GetSessionRequest, KillSessionRequest};
use tenure_recipes::session::Grants;

use crate::commands::inspection::queries::inspect_election;
use crate::commands::revocation::{announce_wait, warn_of_vacancy};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::labels;
use crate::output::{escape, print_line, warn};

/// Maximum number of locks, and of elections, that are named.
const NAMED_MAX: usize = 8;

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
        let client = self.endpoints.client()?;
        announce_grants(&client, session).await;

        // The request has no condition, because a client that keeps acquiring locks would never meet one.
        let request = KillSessionRequest {
            session,
            reason: self.reason,
            by: labels::operator(),
            skip_delay: self.skip_delay,
            condition: None,
        };
        let response = client.admin().kill_session(request).await?;

        announce_wait(response.max_wait_s);
        if response.killed {
            print_line("killed")
        } else {
            Err(Failure::failed(format!("session {session:x} not found")))
        }
    }
}

/// Names what a session holds, and warns of elections that nobody would take over. Omits what cannot be
/// read, which must not keep a session from being killed.
async fn announce_grants(client: &Client, session: i64) {
    let Ok(found) = client.admin().session(GetSessionRequest { session }).await else { return };
    let Grants { locks, elections } = Grants::among(&found.belongings);

    for (verb, names) in [("holds", &locks), ("leads", &elections)] {
        if !names.is_empty() {
            warn(&format!("session {session:x} {verb} {}", escape(&list(names))));
        }
    }
    for name in elections.iter().take(NAMED_MAX) {
        if let Ok(state) = inspect_election(client, name).await {
            warn_of_vacancy(client, name, &state.failover_obstacle).await;
        }
    }
}

fn list(names: &BTreeSet<String>) -> String {
    let named: Vec<&str> = names.iter().take(NAMED_MAX).map(String::as_str).collect();
    let rest = names.len() - named.len();
    if rest == 0 { named.join(", ") } else { format!("{} and {rest} more", named.join(", ")) }
}
