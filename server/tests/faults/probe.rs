//! Queries the state of the cluster: whether its members serve, and which one leads. These requests
//! are not recorded.

use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use tenure_grpc::etcdserverpb::{kv_client::KvClient, maintenance_client::MaintenanceClient};
use tenure_harness::history::check::{Finding, Guarantee};
use tenure_harness::history::grpc::connect;
use tenure_proto::etcdserverpb::{RangeRequest, StatusRequest, StatusResponse};
use tokio::time::timeout;

use crate::cluster::{Cluster, Member};

/// Time limit for every member to serve again after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
/// Time limit for a single request to a running member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until every member answers a linearizable read, and returns the highest revision.
pub async fn wait_until_all_serve(cluster: &mut Cluster) -> Result<i64, Finding> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let mut highest = 0;
    for (number, member) in cluster.members.iter_mut().enumerate() {
        let revision = wait_until_serving(member, deadline).await.map_err(|reason| Finding {
            guarantee: Guarantee::Recovery,
            message: format!("member {number} {reason} after all faults had ended"),
        })?;
        highest = highest.max(revision);
    }
    Ok(highest)
}

/// Waits until a member that was started serves. Returns false if it does not.
pub async fn recovers(member: &mut Member) -> bool {
    wait_until_serving(member, Instant::now() + RECOVERY_TIMEOUT).await.is_ok()
}

async fn wait_until_serving(member: &mut Member, deadline: Instant) -> Result<i64, String> {
    loop {
        if let Some(revision) = read(&member.server.endpoint()).await {
            return Ok(revision);
        }

        if !member.server.is_running() {
            if !member.may_exit {
                return Err("exited unexpectedly".to_owned());
            }
            member.spawn();
        }

        if Instant::now() > deadline {
            return Err(format!("did not serve within {RECOVERY_TIMEOUT:?}"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn read(endpoint: &str) -> Option<i64> {
    let mut client = KvClient::new(connect(endpoint).await?);
    let request = RangeRequest { key: Bytes::from_static(b"nothing"), ..RangeRequest::default() };
    let result = timeout(RESPONSE_TIMEOUT, client.range(request)).await;
    Some(result.ok()?.ok()?.into_inner().header?.revision)
}

async fn status(endpoint: &str) -> Option<StatusResponse> {
    let mut client = MaintenanceClient::new(connect(endpoint).await?);
    let result = timeout(RESPONSE_TIMEOUT, client.status(StatusRequest {})).await;
    Some(result.ok()?.ok()?.into_inner())
}

/// Returns the number of the leader, according to the member with the highest term.
pub async fn leader(endpoints: &[String]) -> Option<usize> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() < deadline {
        let mut statuses = Vec::new();
        for endpoint in endpoints {
            statuses.push(status(endpoint).await);
        }

        let newest = statuses.iter().flatten().max_by_key(|status| status.raft_term);
        let leader = newest.map_or(0, |status| status.leader);
        let is_leader = |status: &Option<StatusResponse>| {
            let header = status.as_ref().and_then(|status| status.header.as_ref());
            header.is_some_and(|header| header.member_id == leader && leader != 0)
        };
        if let Some(number) = statuses.iter().position(is_leader) {
            return Some(number);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    None
}
