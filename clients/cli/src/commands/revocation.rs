//! Tells the operator how long successors may wait after `break`, `kill` or `transfer`.

use tenure_client::Client;
use tenure_client::proto::tenure::v1::GetSessionRequest;

use crate::duration;
use crate::output::warn;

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
