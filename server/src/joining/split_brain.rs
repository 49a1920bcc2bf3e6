//! Keeps a recovered member from serving beside the cluster that it replaces. Clients know both
//! under the same addresses, so each cluster would grant the same locks.
//!
//! The check sees only the members that `--initial-cluster` leads to, and only if they respond. It
//! catches a recovery that was meant to repair one member. It cannot prove that a cluster is down.

use std::sync::Arc;
use std::time::Duration;

use tenure_data::bootstrap::Bootstrap;
use tenure_data::ids::ClusterId;
use tenure_data::urls::Url;

use super::{
    Error, comma_separated, describe_all, find_local_id, founded_clusters, local_urls, newest_cluster,
    same_addresses, url_strings,
};
use crate::transport::net::Net;

/// Fails if a running cluster has a member at this member's peer URLs, and a quorum that would
/// outlast the recovery. `recovered` has the peer URLs of the recovered cluster's members. Those
/// members are about to leave the old cluster, so they do not count towards its quorum.
pub async fn check_old_cluster_is_down(
    bootstrap: &Bootstrap,
    recovered: &[Vec<Url>],
    net: &Arc<dyn Net>,
    timeout: Duration,
) -> Result<(), Error> {
    let stays_behind = |urls: &Vec<String>| {
        !same_addresses(local_urls(bootstrap), urls)
            && !recovered.iter().any(|member_urls| same_addresses(member_urls, urls))
    };

    let configured = bootstrap.members.values().map(|urls| url_strings(urls));
    let configured: Vec<Vec<String>> = configured.filter(stays_behind).collect();
    let responses = describe_all(&configured, net, timeout).await;
    let Some(cluster) = newest_cluster(&responses) else { return Ok(()) };
    let Ok(member) = find_local_id(bootstrap, cluster) else { return Ok(()) };

    // The flags may be out of date, so ask the voters that the cluster itself lists.
    let voters: Vec<_> = cluster.members.iter().filter(|member| !member.is_learner).collect();
    let remaining: Vec<Vec<String>> =
        voters.iter().map(|voter| voter.peer_urls.clone()).filter(stays_behind).collect();
    let responses = describe_all(&remaining, net, timeout).await;
    let running = founded_clusters(&responses).filter(|response| response.cluster == cluster.cluster).count();
    if running <= voters.len() / 2 {
        return Ok(());
    }

    let urls = comma_separated(remaining.into_iter().flatten());
    Err(Error::OldClusterRunning { cluster: ClusterId(cluster.cluster), member, urls })
}
