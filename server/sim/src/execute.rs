//! Sends one request to a member's handles, and converts the response for the journal.
//! Distinguishes errors that mean "not done" from those with an unknown result.

use tenure_harness::history::{Header, LEASE_NOT_FOUND, Outcome, Request, Response};
use tenure_proto::etcdserverpb::CompactionRequest;
use tenure_proto::etcdserverpb::request_op::Request as KvRequest;
use tenure_proto::etcdserverpb::response_op::Response as KvResponse;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command};
use tenure_state::{LeaseId, Refusal, Response as StateResponse, Revision};
use tenured::node::{Error, Read};
use tenured::raft::Unavailable;

use crate::member::MemberHandles;

/// Author of internal reads.
const NO_AUTHOR: Option<&Author> = None;

/// Sends a request to a member. An error becomes [`Outcome::Refused`] if the request certainly had
/// no effect, and [`Outcome::Unknown`] otherwise. Headers have no term.
pub async fn run(handles: &MemberHandles, request: Request) -> Outcome {
    match send(handles, request).await {
        Ok((revision, response)) => Outcome::Done(Header { revision: revision.0, term: 0 }, response),
        Err(Error::Refused(Refusal::LeaseNotFound)) => Outcome::Refused(LEASE_NOT_FOUND.to_owned()),
        Err(Error::Refused(refusal)) => Outcome::Refused(format!("{refusal:?}")),
        Err(Error::Unavailable(reason @ (Unavailable::NoLeader | Unavailable::Busy))) => {
            Outcome::Refused(format!("{reason:?}"))
        }
        Err(Error::Unavailable(reason)) => Outcome::Unknown(format!("{reason:?}")),
        Err(Error::Fatal(fatal)) => Outcome::Unknown(fatal.0),
        Err(
            error @ (Error::TooLarge
            | Error::Budget(_)
            | Error::Membership(_)
            | Error::NotLeader
            | Error::BadTransferee
            | Error::TransferFailed),
        ) => Outcome::Refused(format!("{error:?}")),
    }
}

/// Executes a request on a member. Returns the revision for the header, and the response.
async fn send(handles: &MemberHandles, request: Request) -> Result<(Revision, Response), Error> {
    let MemberHandles { writer, leases, .. } = handles;

    Ok(match request {
        Request::Put { .. } | Request::Delete { .. } | Request::Get { .. } | Request::Txn { .. } => {
            send_kv(handles, request.kv_message()).await?
        }
        Request::Compact { revision } => {
            let compact = CompactionRequest { revision, physical: false };
            let written = writer.write(command(Operation::Compact(compact))).await?;
            (written.revision, Response::Compacted)
        }
        Request::Grant { lease, ttl_s } => {
            let (lease, ttl_s, revision) = leases.grant(Some(Author::default()), lease, ttl_s).await?;
            (revision, Response::Granted { lease: lease.0, ttl_s })
        }
        Request::Renew { lease } => {
            // A missing result is reported like an expired lease.
            let ttl_s = renew(handles, LeaseId(lease)).await?.unwrap_or(-1);
            let revision = handles.view.machine().revision();
            (revision, Response::Renewed { ttl_s })
        }
        Request::Revoke { lease } => {
            let revision = leases.revoke(Some(Author::default()), LeaseId(lease)).await?;
            (revision, Response::Revoked)
        }
        Request::TimeToLive { lease } => {
            let with_keys = false;
            let (remaining, revision) = leases.time_to_live(NO_AUTHOR, LeaseId(lease), with_keys).await?;
            (revision, Response::TimeToLive { exists: remaining.is_some() })
        }
    })
}

async fn send_kv(handles: &MemberHandles, request: KvRequest) -> Result<(Revision, Response), Error> {
    let operation = match request {
        KvRequest::RequestRange(range) => {
            let (result, revision) = handles.reader.range(NO_AUTHOR, &range).await?;
            return Ok((revision, Response::Got(result.kvs.first().cloned())));
        }
        KvRequest::RequestPut(put) => Operation::Put(put),
        KvRequest::RequestDeleteRange(delete) => Operation::DeleteRange(delete),
        KvRequest::RequestTxn(txn) => Operation::Txn(txn),
    };

    let written = handles.writer.write(command(operation)).await?;
    let Read { response, revision, .. } = handles.reader.complete(None, written).await?;
    let response = match response {
        StateResponse::DeleteRange(deletion) => KvResponse::ResponseDeleteRange(deletion).into(),
        StateResponse::Txn(txn) => KvResponse::ResponseTxn(txn).into(),
        // The check of responses rejects this for any request but a put.
        _ => Response::Put,
    };
    Ok((revision, response))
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
