//! Tells the operator whether there are successors after `break`, `kill` or `transfer`, and how long
//! they may wait.

use tenure_client::Client;
use tenure_client::proto::tenure::v1::GetSessionRequest;

use crate::duration;
use crate::output::{escape, problems, warn};

/// Warns that the end of its term may leave an election without a leader. `obstacle` is the election's
/// `failover_obstacle`.
pub async fn warn_of_vacancy(client: &Client, name: &str, obstacle: &str) {
    if !obstacle.is_empty() {
        return warn(&escape(&format!("election {name} cannot fail over: {obstacle}")));
    }

    // Ignore a failure to read the warnings, which must not keep a term from being ended.
    let problems = problems::of_name(client, name).await.unwrap_or_default();
    for problem in problems.iter().filter(|problem| problem.code == "election-degraded") {
        warn(&escape(&problem.message));
    }
}

/// Prints how long the next holder may have to wait for the revoked holder to stop.
pub fn announce_wait(max_wait_s: i64) {
    if max_wait_s > 0 {
        let wait = duration::format_seconds(max_wait_s);
        warn(&format!(
            "successors wait up to {wait} for the holder to stop, and then until any lock delay expires"
        ));
    }
}

/// Prints how long the successor may have to wait for the former leader to confirm that it has
/// stopped: the TTL of the leader's session. Prints nothing if the session cannot be read.
pub async fn announce_confirmation_wait(client: &Client, session: i64) {
    if let Ok(response) = client.admin().session(GetSessionRequest { session }).await {
        announce_wait(response.session.map_or(0, |session| session.ttl));
    }
}
