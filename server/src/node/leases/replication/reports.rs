//! Collects the lease deadlines that the other voters have recorded, after this member was elected.

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tenure_data::ids::MemberId;
use tenure_grpc::internal::witness_client::WitnessClient;
use tenure_proto::internal::RecallRequest;
use tenure_state::{LeaseId, Millis, QuorumReport};
use tonic::Status;

use super::super::SharedLessor;
use super::{LEASES_PER_MESSAGE, from_wire};
use crate::peers::{Peers, Purpose};
use crate::raft::Consensus;

/// Delay before a member is asked again. Its vote may not be on its disk yet.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Records of one member, ordered by lease ID, as times of this member's clock.
type VoterReport = Vec<(LeaseId, Millis)>;

/// Fetches the lease deadlines stored on the other voters, and shortens the new leader's lease
/// timers accordingly.
///
/// Waits up to one election timeout for all voters, and after that only for a majority. Returns
/// early if leadership is lost. `applied_index` is the index at which the timers were started.
pub async fn collect_reports(
    shared_lessor: &SharedLessor,
    consensus: &Consensus,
    peers: &Peers,
    term: u64,
    applied_index: u64,
) {
    let local_id = peers.local_id().0;
    let voters = consensus.voters();
    if !voters.contains(&local_id) {
        return;
    }

    let majority = tenure_proto::majority(voters.len());
    let others = voters.iter().filter(|voter| **voter != local_id);
    let mut requests: FuturesUnordered<_> = others
        .map(|voter| fetch_report_with_retry(shared_lessor, peers, *voter, term, applied_index))
        .collect();

    let mut leadership = consensus.leadership();
    let mut timeout = pin!(tokio::time::sleep(peers.response_timeout()));
    let mut reports = Vec::new();
    let mut timed_out = false;

    // Wait for all voters, or after the timeout for a majority, which includes this member.
    while !timed_out || reports.len() + 1 < majority {
        tokio::select! {
            biased;
            _ = leadership.wait_for(|state| !state.is_leader || state.term != term) => return,
            response = requests.next() => match response {
                Some(report) => reports.push(report),
                None => break,
            },
            () = &mut timeout, if !timed_out => timed_out = true,
        }
    }
    tracing::debug!(
        term,
        members = reports.len() + 1,
        of = voters.len(),
        "collected lease deadlines from the voters"
    );

    debug_assert!(reports.len() + 1 >= majority);
    let quorum_report = QuorumReport { others: reports, majority };
    apply_in_batches(shared_lessor, term, &quorum_report).await;
}

/// Shortens the lease timers of `term` to the reported deadlines. Works in batches, so that the
/// lessor is never locked for long.
async fn apply_in_batches(shared_lessor: &SharedLessor, term: u64, quorum_report: &QuorumReport) {
    let mut after = None;
    loop {
        after = shared_lessor.lessor.lock().apply_report(
            term,
            quorum_report,
            after,
            LEASES_PER_MESSAGE,
            shared_lessor.now(),
        );
        shared_lessor.deadline_changed.notify_one();
        if after.is_none() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Fetches a voter's report, retrying until it succeeds or the future is dropped.
async fn fetch_report_with_retry(
    shared_lessor: &SharedLessor,
    peers: &Peers,
    member: u64,
    term: u64,
    applied_index: u64,
) -> VoterReport {
    loop {
        let fetch = fetch_report(shared_lessor, peers, member, term, applied_index);
        // The voter may itself wait for one timeout, until it has applied `applied_index`.
        match tokio::time::timeout(2 * peers.response_timeout(), fetch).await {
            Ok(Ok(report)) => return report,
            Ok(Err(status)) => {
                tracing::debug!(member = %MemberId(member), %status, "cannot fetch lease deadlines from a member; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Fetches the lease deadlines stored on `member`, and converts them to the local clock.
async fn fetch_report(
    shared_lessor: &SharedLessor,
    peers: &Peers,
    member: u64,
    term: u64,
    applied_index: u64,
) -> Result<VoterReport, Status> {
    let unknown = || Status::unavailable("the peer's address is unknown");
    let channel = peers.channel(member, Purpose::Forwarding).ok_or_else(unknown)?;
    let request = peers.request_to(member, RecallRequest { term, applied: applied_index });
    let mut responses = WitnessClient::new(channel).recall(request).await?.into_inner();

    let mut report = VoterReport::new();
    while let Some(response) = responses.message().await? {
        // The member computed the remaining time before it sent the response, so the delay can only
        // make the deadline later, never earlier.
        let now = shared_lessor.now();
        report.extend(response.leases.iter().map(from_wire).map(|lease| (lease.id, now.plus(lease.left_ms))));
    }

    if !report.is_sorted_by(|(previous, _), (next, _)| previous < next) {
        return Err(Status::invalid_argument("the reported leases are not sorted by ID"));
    }
    Ok(report)
}
