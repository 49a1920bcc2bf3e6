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

use crate::journal::{Ask, Held, Told};
use crate::member::Desk;

pub async fn run(handles: &Desk, request: Ask) -> Told {
    match ask_member(handles, request).await {
        Ok(reply) => reply,
        Err(Error::Refused(refusal)) => Told::Refused(format!("{refusal:?}")),
        Err(Error::Unavailable(reason @ (Unavailable::NoLeader | Unavailable::Busy))) => {
            Told::Refused(format!("{reason:?}"))
        }
        Err(Error::Unavailable(reason)) => Told::Unknown(format!("{reason:?}")),
        Err(Error::Fatal(fatal)) => Told::Unknown(fatal.0),
        Err(
            error @ (Error::TooLarge
            | Error::Budget(_)
            | Error::Membership(_)
            | Error::NotLeader
            | Error::BadTransferee
            | Error::TransferFailed),
        ) => Told::Refused(format!("{error:?}")),
    }
}

async fn ask_member(handles: &Desk, request: Ask) -> Result<Told, Error> {
    let Desk { writer, reader, leases, .. } = handles;

    Ok(match request {
        Ask::Put { key, value, lease } => {
            let put = PutRequest { key, value, lease, ..PutRequest::default() };
            Told::Put { at: writer.write(command(Operation::Put(put))).await?.revision.0 }
        }
        Ask::Get { key, serializable } => {
            let range = RangeRequest { key, serializable, ..RangeRequest::default() };
            let (result, revision) = reader.range(None, &range).await?;
            Told::Got { at: revision.0, held: result.kvs.first().map(held) }
        }
        Ask::Swap { key, at: revision, value } => {
            swapped(writer.write(command(Operation::Txn(swap(key, revision, value)))).await?)
        }
        Ask::Delete { key } => {
            let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
            let Written { response, revision, .. } =
                writer.write(command(Operation::DeleteRange(delete))).await?;
            let count = if let Response::DeleteRange(result) = response { result.deleted } else { -1 };
            Told::Deleted { at: revision.0, count }
        }
        Ask::Compact { at: revision } => {
            let compact = CompactionRequest { revision, physical: false };
            writer.write(command(Operation::Compact(compact))).await?;
            Told::Compacted
        }
        Ask::Grant { ttl_s } => {
            let (lease, ttl_s, revision) = leases.grant(Some(Author::default()), 0, ttl_s).await?;
            Told::Granted { at: revision.0, lease: lease.0, ttl_s }
        }
        Ask::Renew { lease } => {
            let ids = [LeaseId(lease)];
            let known = leases.renew(&ids).await?.known.first().map(|(_, ttl_s)| *ttl_s);
            let ttl_s = match known {
                Some(ttl_s) => Some(ttl_s),
                None => leases.renew_patiently(&ids).await?.first().copied(),
            };
            Told::Renewed { ttl_s: ttl_s.unwrap_or(-1) }
        }
        Ask::Revoke { lease } => {
            Told::Revoked { at: leases.revoke(Some(Author::default()), LeaseId(lease)).await?.0 }
        }
        Ask::Left { lease } => {
            let (remaining, revision) = leases.time_to_live(None, LeaseId(lease), false).await?;
            Told::Left { at: revision.0, granted_s: remaining.map(|remaining| remaining.granted_s) }
        }
    })
}

fn command(operation: Operation) -> Command {
    Command { operation: Some(operation), ..Command::default() }
}

fn swap(key: Bytes, revision: i64, value: Bytes) -> TxnRequest {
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

fn swapped(written: Written) -> Told {
    let Written { response, revision, .. } = written;
    let Response::Txn(txn) = response else {
        return Told::Unknown(format!("unexpected response to a transaction: {response:?}"));
    };

    let first = txn.responses.into_iter().next().and_then(|response| response.response);
    let entry = match first {
        Some(Outcome::ResponseRange(range)) => range.kvs.first().map(held),
        _ => None,
    };
    Told::Swapped { at: revision.0, done: txn.succeeded, held: entry }
}

pub fn held(kv: &KeyValue) -> Held {
    Held { at: kv.mod_revision, value: kv.value.clone(), lease: kv.lease }
}
