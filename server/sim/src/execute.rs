//! Sends one request to a member's handles, and converts the response for the journal.
//! Distinguishes errors that mean "not done" from those with an unknown result.

use bytes::Bytes;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request as TxnOperation;
use tenure_proto::etcdserverpb::response_op::Response as Outcome;
use tenure_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command};
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{LeaseId, Response};
use tenured::node::{Error, Written};
use tenured::raft::Unavailable;

use crate::journal::{ClientRequest, KeyState, Reply};
use crate::member::MemberHandles;

/// Author of internal reads.
const NO_AUTHOR: Option<&Author> = None;

/// Sends a request to a member. An error becomes [`Reply::Refused`] if the request certainly had no
/// effect, and [`Reply::Unknown`] otherwise.
pub async fn run(handles: &MemberHandles, request: ClientRequest) -> Reply {
    match send(handles, request).await {
        Ok(reply) => reply,
        Err(Error::Refused(refusal)) => Reply::Refused(format!("{refusal:?}")),
        Err(Error::Unavailable(reason @ (Unavailable::NoLeader | Unavailable::Busy))) => {
            Reply::Refused(format!("{reason:?}"))
        }
        Err(Error::Unavailable(reason)) => Reply::Unknown(format!("{reason:?}")),
        Err(Error::Fatal(fatal)) => Reply::Unknown(fatal.0),
        Err(
            error @ (Error::TooLarge
            | Error::Budget(_)
            | Error::Membership(_)
            | Error::NotLeader
            | Error::BadTransferee
            | Error::TransferFailed),
        ) => Reply::Refused(format!("{error:?}")),
    }
}

/// Executes a request on a member, and converts its response to the journal's form.
async fn send(handles: &MemberHandles, request: ClientRequest) -> Result<Reply, Error> {
    let MemberHandles { writer, reader, leases, .. } = handles;

    Ok(match request {
        ClientRequest::Put { key, value, lease } => {
            let put = PutRequest { key, value, lease, ..PutRequest::default() };
            let written = writer.write(command(Operation::Put(put))).await?;
            Reply::Put { revision: written.revision.0 }
        }
        ClientRequest::Get { key, serializable } => {
            let range = RangeRequest { key, serializable, ..RangeRequest::default() };
            let (result, revision) = reader.range(NO_AUTHOR, &range).await?;
            Reply::Got { revision: revision.0, entry: result.kvs.first().map(key_state) }
        }
        ClientRequest::Swap { key, revision, value } => {
            let txn = swap_txn(key, revision, value);
            let written = writer.write(command(Operation::Txn(txn))).await?;
            swap_reply(written)
        }
        ClientRequest::Delete { key } => {
            let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
            let Written { response, revision, .. } =
                writer.write(command(Operation::DeleteRange(delete))).await?;
            // The impossible count -1 stands for a response of the wrong type.
            let count = if let Response::DeleteRange(result) = response { result.deleted } else { -1 };
            Reply::Deleted { revision: revision.0, count }
        }
        ClientRequest::Compact { revision } => {
            let compact = CompactionRequest { revision, physical: false };
            writer.write(command(Operation::Compact(compact))).await?;
            Reply::Compacted
        }
        ClientRequest::Grant { ttl_s } => {
            // With the id 0, the member chooses the id.
            let (lease, ttl_s, revision) = leases.grant(Some(Author::default()), 0, ttl_s).await?;
            Reply::Granted { revision: revision.0, lease: lease.0, ttl_s }
        }
        ClientRequest::Renew { lease } => {
            // A missing result is reported like an expired lease.
            let ttl_s = renew(handles, LeaseId(lease)).await?.unwrap_or(-1);
            Reply::Renewed { ttl_s }
        }
        ClientRequest::Revoke { lease } => {
            let revision = leases.revoke(Some(Author::default()), LeaseId(lease)).await?;
            Reply::Revoked { revision: revision.0 }
        }
        ClientRequest::TimeToLive { lease } => {
            let with_keys = false;
            let (remaining, revision) = leases.time_to_live(NO_AUTHOR, LeaseId(lease), with_keys).await?;
            Reply::TimeToLive {
                revision: revision.0,
                granted_s: remaining.map(|remaining| remaining.granted_s),
            }
        }
    })
}

/// Renews a lease and returns its TTL in seconds. Waits if the renewal cannot complete immediately.
async fn renew(handles: &MemberHandles, lease: LeaseId) -> Result<Option<i64>, Error> {
    let ids = [lease];
    let immediate_ttl_s = handles.leases.renew(&ids).await?.completed.first().map(|(_, ttl_s)| *ttl_s);
    if immediate_ttl_s.is_some() {
        return Ok(immediate_ttl_s);
    }
    Ok(handles.leases.renew_waiting(&ids).await?.first().copied())
}

fn command(operation: Operation) -> Command {
    Command { operation: Some(operation), ..Command::default() }
}

/// Returns a transaction that puts the key if it was last modified at `revision`, or else reads it.
fn swap_txn(key: Bytes, revision: i64, value: Bytes) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };
    let get = RangeRequest { key, ..RangeRequest::default() };

    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(TxnOperation::RequestPut(put)) }],
        failure: vec![RequestOp { request: Some(TxnOperation::RequestRange(get)) }],
    }
}

/// Converts the response to a compare-and-swap transaction into a journal reply.
fn swap_reply(written: Written) -> Reply {
    let Written { response, revision, .. } = written;
    let Response::Txn(txn) = response else {
        return Reply::Unknown(format!("unexpected response to a transaction: {response:?}"));
    };

    let first = txn.responses.into_iter().next().and_then(|response| response.response);
    let entry = match first {
        Some(Outcome::ResponseRange(range)) => range.kvs.first().map(key_state),
        _ => None,
    };
    Reply::Swapped { revision: revision.0, succeeded: txn.succeeded, entry }
}

pub fn key_state(kv: &KeyValue) -> KeyState {
    KeyState { revision: kv.mod_revision, value: kv.value.clone(), lease: kv.lease }
}
