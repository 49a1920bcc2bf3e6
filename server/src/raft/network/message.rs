//! Converts between openraft's messages and ours. Messages from peers are checked for everything
//! that openraft takes for granted, and an invalid one is refused with an error. Payloads are
//! passed on without copying.

use std::io;

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use tenure_disk::wal as disk;
use tenure_proto::internal::{
    AppendRequest, AppendResponse, BallotRequest, BallotResponse, EntryRun, RaftVote, TransferRequest,
    TransferResponse, append_response::Outcome,
};

use crate::raft::codec::{self, decode_log_id, encode_log_id};
use crate::raft::types::{CommittedLeaderId, LogId, TypeConfig, Vote};

pub fn encode_vote(vote: &Vote) -> RaftVote {
    let disk::Vote { term, node, committed } = codec::to_disk_vote(vote);
    RaftVote { term, node, committed }
}

pub fn decode_vote(encoded: Option<RaftVote>) -> io::Result<Vote> {
    let RaftVote { term, node, committed } = encoded.ok_or_else(|| malformed("the vote is missing"))?;
    Ok(codec::from_disk_vote(disk::Vote { term, node, committed }))
}

/// Decodes the vote of a leader. Only an elected leader may send entries.
pub fn decode_leader_vote(encoded: Option<RaftVote>) -> io::Result<Vote> {
    let vote = decode_vote(encoded)?;
    if vote.committed { Ok(vote) } else { Err(malformed("the sender is not an elected leader")) }
}

/// Encodes an append request, grouping consecutive entries from the same leader into runs.
pub fn encode_append_request(request: AppendEntriesRequest<TypeConfig>) -> AppendRequest {
    debug_assert!(request.entries.is_sorted_by(|a, b| a.log_id.index + 1 == b.log_id.index));
    let mut runs: Vec<EntryRun> = Vec::with_capacity(1);
    let entry_count = request.entries.len();
    for entry in &request.entries {
        let id = codec::to_disk_id(&entry.log_id);
        let payload = codec::encode_entry(entry);
        match runs.last_mut().filter(|run| run.term == id.term && run.node == id.node) {
            Some(run) => run.payloads.push(payload),
            None => {
                let mut payloads = Vec::with_capacity(entry_count);
                payloads.push(payload);
                runs.push(EntryRun { term: id.term, node: id.node, first: id.index, payloads });
            }
        }
    }

    AppendRequest {
        vote: Some(encode_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(encode_log_id),
        runs,
        committed: request.leader_commit.as_ref().map(encode_log_id),
        silent: false,
        round_trip_us: None,
    }
}

/// Encodes an append request that is not the first on its stream. A request without entries is
/// marked `silent`, so that the follower responds only if it rejects the request.
pub fn encode_next_append_request(request: AppendEntriesRequest<TypeConfig>) -> AppendRequest {
    let silent = request.entries.is_empty();
    AppendRequest { silent, ..encode_append_request(request) }
}

/// Decodes an append request. Fails if the entries are not consecutive, or if the request refers to
/// a leader newer than the sender.
pub fn decode_append_request(message: AppendRequest) -> io::Result<AppendEntriesRequest<TypeConfig>> {
    let vote = decode_leader_vote(message.vote)?;
    let previous = message.previous.as_ref().map(decode_log_id);
    // The entries must follow `previous` without a gap, and their leader IDs must not decrease.
    let mut next = match previous {
        Some(previous) => next_index(previous.index)?,
        None => 0,
    };

    let mut last_leader = previous.map(|id| *id.committed_leader_id());
    let mut entries = Vec::with_capacity(message.runs.iter().map(|run| run.payloads.len()).sum());
    for run in message.runs {
        let leader = CommittedLeaderId::new(run.term, run.node);
        if run.first != next || last_leader.is_some_and(|last| leader < last) {
            return Err(malformed("the entries are not consecutive"));
        }
        last_leader = Some(leader);

        for payload in run.payloads {
            let id = disk::LogId { term: run.term, node: run.node, index: next };
            entries.push(codec::decode_entry(id, payload)?);
            next = next_index(next)?;
        }
    }

    let committed = message.committed.as_ref().map(decode_log_id);
    let sender = CommittedLeaderId::new(vote.leader_id.term, vote.leader_id.node_id);
    if last_leader.is_some_and(|last_leader| last_leader > sender)
        || committed.is_some_and(|id: LogId| *id.committed_leader_id() > sender)
    {
        return Err(malformed("the request refers to entries from a leader newer than its sender"));
    }

    Ok(AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: committed })
}

fn next_index(index: u64) -> io::Result<u64> {
    index.checked_add(1).ok_or_else(|| malformed("the log index overflows"))
}

pub fn encode_append_response(result: &AppendResult<TypeConfig>) -> AppendResponse {
    let outcome = match result {
        Ok(Some(id)) => Outcome::Durable(encode_log_id(id)),
        Ok(None) => Outcome::Nothing(true),
        Err(AppendError::Conflict { log_id, hint: _ }) => Outcome::Conflict(encode_log_id(log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::Later(encode_vote(vote)),
    };
    AppendResponse { outcome: Some(outcome), disks: None }
}

pub fn decode_append_response(message: AppendResponse) -> io::Result<AppendResult<TypeConfig>> {
    match message.outcome {
        Some(Outcome::Durable(id)) => Ok(Ok(Some(decode_log_id(&id)))),
        Some(Outcome::Nothing(_)) => Ok(Ok(None)),
        Some(Outcome::Conflict(id)) => {
            Ok(Err(AppendError::Conflict { log_id: decode_log_id(&id), hint: None }))
        }
        Some(Outcome::Later(encoded)) => Ok(Err(AppendError::HigherVote(decode_vote(Some(encoded))?))),
        None => Err(malformed("unknown append outcome")),
    }
}

pub fn encode_ballot_request(request: &VoteRequest<TypeConfig>, is_pre_vote: bool) -> BallotRequest {
    BallotRequest {
        vote: Some(encode_vote(&request.vote)),
        last: request.last_log_id.as_ref().map(encode_log_id),
        pre: is_pre_vote,
        transfer: request.leadership_transfer_from.is_some(),
    }
}

pub fn decode_ballot_request(message: BallotRequest) -> io::Result<VoteRequest<TypeConfig>> {
    Ok(VoteRequest::new(decode_vote(message.vote)?, message.last.as_ref().map(decode_log_id)))
}

pub fn encode_ballot_response(response: &VoteResponse<TypeConfig>) -> BallotResponse {
    BallotResponse {
        vote: Some(encode_vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(encode_log_id),
    }
}

pub fn decode_ballot_response(message: BallotResponse) -> io::Result<VoteResponse<TypeConfig>> {
    Ok(VoteResponse::new(
        decode_vote(message.vote)?,
        message.last.as_ref().map(decode_log_id),
        message.granted,
    ))
}

pub fn encode_transfer_request(request: &TransferLeaderRequest<TypeConfig>) -> TransferRequest {
    TransferRequest {
        from: Some(encode_vote(request.from_leader())),
        to: *request.to_node_id(),
        last: request.last_log_id().map(encode_log_id),
    }
}

pub fn decode_transfer_request(message: TransferRequest) -> io::Result<TransferLeaderRequest<TypeConfig>> {
    let from = decode_leader_vote(message.from)?;
    Ok(TransferLeaderRequest::new(from, message.to, message.last.as_ref().map(decode_log_id)))
}

pub fn encode_transfer_response(response: &TransferLeaderResponse<TypeConfig>) -> TransferResponse {
    let (vote, last) = match response {
        Ok(()) => return TransferResponse { accepted: true, vote: None, last: None },
        Err(TransferLeaderError::VoteChanged { actual, .. }) => (Some(encode_vote(actual)), None),
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => (None, actual.as_ref().map(encode_log_id)),
    };
    TransferResponse { accepted: false, vote, last }
}

/// Decodes a leadership transfer response. `request` supplies the `expected` fields of openraft's
/// errors, since the response does not carry them.
pub fn decode_transfer_response(
    message: TransferResponse,
    request: &TransferLeaderRequest<TypeConfig>,
) -> io::Result<TransferLeaderResponse<TypeConfig>> {
    if message.accepted {
        return Ok(Ok(()));
    }

    // A refusal carries a vote only if the vote has changed.
    let error = match message.vote {
        Some(encoded) => TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: decode_vote(Some(encoded))?,
        },
        None => TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: message.last.as_ref().map(decode_log_id),
        },
    };
    Ok(Err(error))
}

fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid message from a peer: {reason}"))
}
