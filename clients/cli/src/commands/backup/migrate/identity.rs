//! Checks that clients can tell the target from the source.

use tenure_client::Client;
use tenure_data::ids::{ClusterId, MemberId};

use super::source::{Source, with_retries};
use crate::failure::Failure;
use crate::output::warn;

/// Number of a file's member IDs among which the founding members are searched.
const MEMBERS_MAX: usize = 14;

/// Fails if the source and the target are one cluster. Warns if they are two with the same ID,
/// because clients then expect the target to continue the source's Raft term.
pub async fn check(source: &Source, target: &Client) -> Result<(), Failure> {
    let Some(target_id) = cluster_id(target).await else { return Ok(()) };
    match source {
        Source::Live(source) if cluster_id(source).await == Some(target_id) => {
            require_distinct_clusters(source, target).await?;
        }
        Source::File(file) if has_founders(&file.members, target_id) => {}
        Source::Live(_) | Source::File(_) => return Ok(()),
    }

    warn(&format!(
        "the target has the source's cluster ID {target_id}, but not its Raft term; clients that remember \
         the term, such as Patroni, refuse the target until they are restarted. To avoid this, start the \
         target's members empty with another --initial-cluster-token, and migrate again"
    ));
    Ok(())
}

async fn cluster_id(client: &Client) -> Option<ClusterId> {
    let mut statuses = client.status().await.into_iter();
    statuses.find_map(|member| member.status.ok()?.header).map(|header| ClusterId(header.cluster_id))
}

/// Returns whether some of `members` founded a cluster with the ID `cluster`. A snapshot has no
/// cluster ID, and does not say which members were added later.
fn has_founders(members: &[MemberId], cluster: ClusterId) -> bool {
    let mut subsets = vec![Vec::new()];
    for member in members.iter().take(MEMBERS_MAX) {
        let extended: Vec<_> = subsets.iter().map(|subset| [&subset[..], &[*member]].concat()).collect();
        subsets.extend(extended);
    }
    subsets.iter().any(|founders| ClusterId::from_members(founders) == cluster)
}

/// Fails if both clients reach the same cluster through different addresses. Grants and revokes a
/// lease at the target to find out, because clusters founded with the same flags have the same ID.
async fn require_distinct_clusters(source: &Client, target: &Client) -> Result<(), Failure> {
    let target_leases = target.leases();
    let source_leases = source.leases();
    let probe_ttl_s = 60;
    let (probe, _) = with_retries(|| target_leases.grant(probe_ttl_s)).await?;
    let is_shared = with_retries(|| source_leases.time_to_live(probe)).await?.is_some();
    with_retries(|| target_leases.revoke(probe)).await?;

    if is_shared {
        return Err(Failure::failed(
            "--from and --to are members of the same cluster; set --to to a member of the target cluster",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_are_found_among_later_members() {
        let cluster = ClusterId::from_members(&[1, 2, 3].map(MemberId));
        assert!(has_founders(&[3, 9, 1, 8, 2].map(MemberId), cluster));
        assert!(!has_founders(&[3, 9, 1, 8].map(MemberId), cluster));
    }
}
