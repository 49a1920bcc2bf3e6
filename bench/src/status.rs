//! Queries the members' own status (`Maintenance.Status`): the leader, and the end of the Raft log.

use std::time::Duration;

use tenure_proto::etcdserverpb::{RangeRequest, StatusRequest, StatusResponse};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::paths::RANGE;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns one member's status. Each call uses a new connection, because members may restart
/// between calls.
pub(crate) async fn fetch(endpoint: &Endpoint) -> Result<StatusResponse, Failure> {
    let request = async {
        let mut status = Connection::open(endpoint).await?.method(STATUS);
        decode(status.call(&StatusRequest::default()).await?)
    };
    let timed_out = || Failure::timed_out(format!("{endpoint}: no status within {RESPONSE_TIMEOUT:?}"));
    timeout(RESPONSE_TIMEOUT, request).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Checks that the member knows a leader and serves a linearizable read.
pub(crate) async fn check_ready(endpoint: &Endpoint) -> Result<(), Failure> {
    if fetch(endpoint).await?.leader == 0 {
        return Err(Failure::wrong_response("the member has no leader yet"));
    }
    let read = RangeRequest { key: "\0".into(), ..Default::default() };
    Connection::open(endpoint).await?.method(RANGE).call(&read).await.map(drop)
}

/// Returns the leader's index in `endpoints`. If several members claim leadership, as can happen
/// during a partition, picks the member with the highest term.
pub(crate) async fn find_leader(endpoints: &[Endpoint]) -> Result<usize, Failure> {
    let mut leaders = Vec::new();
    for (number, endpoint) in endpoints.iter().enumerate() {
        let Ok(status) = fetch(endpoint).await else { continue };
        // A leader ID of 0 means that the member knows no leader.
        let is_leader =
            status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader);
        if is_leader {
            leaders.push((status.raft_term, number));
        }
    }

    // A former leader may not know yet that it was replaced, so the highest term decides.
    match leaders.into_iter().max() {
        Some((_, number)) => Ok(number),
        None => Err(Failure::wrong_response("the cluster has no leader")),
    }
}

/// The highest Raft indexes that any member reports.
pub(crate) struct LogEnd {
    pub(crate) index: u64,
    pub(crate) applied_index: u64,
}

/// Queries all members for the end of the log. Fails only if none responds.
pub(crate) async fn log_end(endpoints: &[Endpoint]) -> Result<LogEnd, Failure> {
    let mut highest = None;
    for endpoint in endpoints {
        let Ok(status) = fetch(endpoint).await else { continue };
        let end = highest.get_or_insert(LogEnd { index: 0, applied_index: 0 });
        end.index = end.index.max(status.raft_index);
        end.applied_index = end.applied_index.max(status.raft_applied_index);
    }

    highest.ok_or_else(|| Failure::timed_out("no member reported its Raft index"))
}
