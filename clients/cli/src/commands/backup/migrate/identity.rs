//! Checks that clients can tell the target from the source.

use tenure_client::Client;
use tenure_data::ids::ClusterId;

use super::source::Source;
use crate::failure::Failure;

/// Fails if the source and the target have one cluster ID.
pub async fn check(source: &Source, target: &Client) -> Result<(), Failure> {
    let Source::Live(source) = source else { return Ok(()) };
    match (cluster_id(source).await, cluster_id(target).await) {
        (Some(source_id), Some(target_id)) if source_id == target_id => Err(Failure::failed(format!(
            "--from and --to are members of the same cluster, {target_id}; set --to to a member of the target \
             cluster. If two clusters have that ID, start the target's members empty, which gives it a new one"
        ))),
        _ => Ok(()),
    }
}

async fn cluster_id(client: &Client) -> Option<ClusterId> {
    let mut statuses = client.status().await.into_iter();
    statuses.find_map(|member| member.status.ok()?.header).map(|header| ClusterId(header.cluster_id))
}
