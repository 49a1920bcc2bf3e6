//! Finds out how much of the log a member must have applied to know of all revocations of some
//! leases.

use tenure_grpc::internal::witness_client::WitnessClient;
use tenure_proto::internal::LastRevocationRequest;
use tenure_state::LeaseId;

use crate::node::read_index::ReadIndex;
use crate::peers::{Peers, Purpose};
use crate::raft::{Consensus, Unavailable};

/// Returns an upper bound on the index of the last committed entry that revokes one of the given
/// leases, or a lock or election grant held under one. Fails if this member is not the leader.
pub async fn last_revocation_as_leader(
    consensus: &Consensus,
    read_index: &ReadIndex,
    ids: &[LeaseId],
) -> Result<u64, Unavailable> {
    let committed = read_index.index_as_leader().await?;
    let last = ids.iter().map(|id| consensus.revocations().last(*id)).max();
    Ok(last.unwrap_or(0).min(committed))
}

/// Calls [`last_revocation_as_leader`] on the member `leader`. Any failure is reported as
/// `NoLeader`.
pub async fn last_revocation_at(peers: &Peers, leader: u64, ids: &[LeaseId]) -> Result<u64, Unavailable> {
    let channel = peers.channel(leader, Purpose::Forwarding).ok_or(Unavailable::NoLeader)?;
    let request = LastRevocationRequest { leases: ids.iter().map(|id| id.0).collect() };

    let response = WitnessClient::new(channel).last_revocation(peers.request_to(leader, request)).await;
    Ok(response.map_err(|_| Unavailable::NoLeader)?.into_inner().index)
}
