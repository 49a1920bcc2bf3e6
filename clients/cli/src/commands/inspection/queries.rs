//! Reads a lock or election in full, for the subcommands that describe one.

use tenure_client::Client;
use tenure_client::proto::tenure::v1::*;

use crate::failure::Failure;
use crate::labels;
use crate::output::warn;

/// Maximum number of holders, and of waiters, that a member lists.
const LISTED_MAX: i64 = 1_000;

pub async fn inspect_lock(client: &Client, name: &str) -> Result<InspectLockResponse, Failure> {
    let request = InspectLockRequest { name: name.to_owned(), limit: LISTED_MAX };
    Ok(client.admin().inspect_lock(request).await?)
}

/// Warns if a list from [`inspect_lock`] has reached its limit, and lacks some of the `total`.
pub fn warn_if_cut(kind: &str, listed: usize, total: i64) {
    if listed as i64 == LISTED_MAX && total > LISTED_MAX {
        warn(&format!("only {LISTED_MAX} of the {total} {kind} are listed"));
    }
}

pub async fn inspect_election(client: &Client, name: &str) -> Result<ElectionLeaderResponse, Failure> {
    let request = ElectionLeaderRequest { name: name.to_owned(), detail: true };
    Ok(client.admin().election(request).await?)
}

/// Returns the leader's `host:pid`, if its labels provide them. A revoked leader counts for as long
/// as the election waits for it to stop.
pub fn leader_process(state: &ElectionLeaderResponse) -> Option<String> {
    let may_be_running = !state.vacant || state.pause() == election_leader_response::Pause::Revocation;
    let leader = state.term.as_ref()?.leader.as_ref()?;
    (may_be_running && leader.labels.contains_key("pid"))
        .then(|| labels::display_name(&leader.labels, &leader.id))
}
