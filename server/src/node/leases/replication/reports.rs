//! Asks the other voters, after this member was elected, until when they know leases to last.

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
use super::{LEASES_AT_ONCE, from_wire};
use crate::peers::{Lane, Peers};
use crate::raft::Consensus;

/// Delay before a member is asked again. Its vote may not be on its disk yet.
const PAUSE: Duration = Duration::from_millis(20);

/// Records of one member, ordered by lease ID, as times of this member's clock.
type VoterReport = Vec<(LeaseId, Millis)>;

/// Asks all other voters and waits for one election timeout, or longer until the answers and this
/// member form a majority. Then it shortens the leases' deadlines to what that majority knows.
/// Returns early if this leadership ends. `followed` is the log index up to which this member had
/// followed the log when it began to count.
pub async fn collect_reports(
    counting: &SharedLessor,
    consensus: &Consensus,
    peers: &Peers,
    term: u64,
    followed: u64,
) {
    let own = peers.own().0;
    let voters = consensus.voters();
    if !voters.contains(&own) {
        return;
    }
    let majority = voters.len() / 2 + 1;
    let asked = voters.iter().filter(|voter| **voter != own);
    let mut asked: FuturesUnordered<_> =
        asked.map(|voter| ask_until_answered(counting, peers, *voter, term, followed)).collect();
    let mut leadership = consensus.leadership();
    let mut patience = pin!(tokio::time::sleep(peers.answer_timeout()));
    let mut answers = Vec::new();
    let mut late = false;
    while !late || answers.len() + 1 < majority {
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| !now.here || now.term != term) => return,
            answer = asked.next() => match answer {
                Some(known) => answers.push(known),
                None => break,
            },
            () = &mut patience, if !late => late = true,
        }
    }
    tracing::debug!(term, members = answers.len() + 1, of = voters.len(), "recalled how long leases last");
    let said = QuorumReport { others: answers, majority };
    let mut after = None;
    loop {
        after = counting.lessor.lock().apply_report(term, &said, after, LEASES_AT_ONCE, counting.now());
        counting.nearer.notify_one();
        if after.is_none() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

async fn ask_until_answered(
    counting: &SharedLessor,
    peers: &Peers,
    member: u64,
    term: u64,
    followed: u64,
) -> VoterReport {
    loop {
        match tokio::time::timeout(2 * peers.answer_timeout(), ask(counting, peers, member, term, followed))
            .await
        {
            Ok(Ok(known)) => return known,
            Ok(Err(status)) => {
                tracing::debug!(member = %MemberId(member), %status, "a member does not say yet how long leases last");
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn ask(
    counting: &SharedLessor,
    peers: &Peers,
    member: u64,
    term: u64,
    followed: u64,
) -> Result<VoterReport, Status> {
    let unknown = || Status::unavailable("its address is not known");
    let channel = peers.channel(member, Lane::Forwarding).ok_or_else(unknown)?;
    let request = peers.address(member, RecallRequest { term, applied: followed });
    let mut parts = WitnessClient::new(channel).recall(request).await?.into_inner();
    let mut known = VoterReport::new();
    while let Some(part) = parts.message().await? {
        // The member computed the remaining time before it sent the response, so the delay can only
        // make the deadline later, never earlier.
        let now = counting.now();
        known.extend(part.leases.iter().map(from_wire).map(|it| (it.id, now.plus(it.left_ms))));
    }
    if !known.is_sorted_by(|(one, _), (next, _)| one < next) {
        return Err(Status::invalid_argument("leases are not in the order of their ids"));
    }
    Ok(known)
}
